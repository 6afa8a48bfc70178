"""Shows keys and values as JSON, each decoded with the schema that it was written with."""

from __future__ import annotations

import importlib
import json
import math
import time
from collections.abc import Callable
from datetime import datetime
from typing import Any, Final, NamedTuple

from wire.schemas.errors import DecodeError, FormatError, RegistryError, SchemaError
from wire.schemas.registry import HEADER_BYTES, Registry, Schema, schema_id_of

MAX_SCHEMAS: Final = 1_000
MAX_JSON_BYTES: Final = 8 << 20
FAILURE_CACHE_S: Final = 10.0
"""Without this, every record would wait for a registry that is down."""

Decode = Callable[[bytes], Any]


class Decoded(NamedTuple):
    """A key or value that names a schema. It has either `json` or an `error`."""

    schema_id: int
    format: str | None = None
    json: str | None = None
    error: str | None = None


class _Failure(NamedTuple):
    message: str
    expires_at: float


class JsonView:
    """Fetches and caches the writers' schemas. Blocks while it asks the registry. Not thread-safe."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._schemas: dict[int, tuple[str, Decode] | _Failure] = {}
        self._outage = _Failure("", -math.inf)

    def decode(self, data: bytes | None) -> Decoded | None:
        """Return None if the data names no schema. Small binary integers look like the id 0, which is never used."""
        if data is None or not (schema_id := schema_id_of(data)):
            return None
        schema = self._schemas.get(schema_id)
        if schema is None or (isinstance(schema, _Failure) and schema.expires_at <= time.monotonic()):
            if len(self._schemas) >= MAX_SCHEMAS:
                del self._schemas[next(iter(self._schemas))]
            schema = self._schemas[schema_id] = self._load(schema_id)
        if isinstance(schema, _Failure):
            return Decoded(schema_id, error=schema.message)
        format_, decode = schema
        try:
            text = json.dumps(_jsonable(decode(data[HEADER_BYTES:])), ensure_ascii=False)
            if len(text.encode()) > MAX_JSON_BYTES:
                raise DecodeError(f"the value takes more than {MAX_JSON_BYTES:,} bytes as JSON")
        except (DecodeError, ValueError, RecursionError, MemoryError) as error:
            return Decoded(schema_id, format_, error=str(error) or type(error).__name__)
        return Decoded(schema_id, format_, text)

    def _load(self, schema_id: int) -> tuple[str, Decode] | _Failure:
        if self._outage.expires_at > time.monotonic():
            return self._outage
        try:
            schema = self._registry.by_id(schema_id)
            return schema.format, writer_decoder(schema)
        except FormatError as error:
            failure = _Failure(str(error), time.monotonic() + FAILURE_CACHE_S)
            if isinstance(error, RegistryError):
                self._outage = failure
            return failure


def writer_decoder(schema: Schema) -> Decode:
    """Return the function that decodes the payloads of a schema of any format. Raises FormatError."""
    if schema.format == "json":
        return json.loads
    if schema.format not in ("avro", "protobuf"):
        raise SchemaError(f"the schema format {schema.format} is not supported")
    try:
        module = importlib.import_module(f"wire.schemas.{schema.format}")
    except ImportError as error:
        raise FormatError(
            f"to decode {schema.format}, install the extra sealog[schemas] ({error})"
        ) from error
    decode: Decode = module.decoder(schema)
    return decode


def _jsonable(value: Any) -> Any:
    """Turn what JSON lacks into text: bytes, times, decimals, UUIDs, NaN and the infinities."""
    match value:
        case None | str() | int():
            return value
        case float() if math.isfinite(value):
            return value
        case dict():
            return {name: _jsonable(item) for name, item in value.items()}
        case list():
            return [_jsonable(item) for item in value]
        case bytes():
            return f"0x{value.hex()}"
        case datetime():
            return value.isoformat()
    return str(value)
