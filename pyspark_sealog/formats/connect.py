"""Decodes what Kafka Connect's JsonConverter writes with `schemas.enable=true`: {"schema": ..., "payload": ...}."""

from __future__ import annotations

import base64
import zlib
from collections.abc import Collection
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final

import msgspec

from pyspark_sealog.formats.shapes import NULL, Default, Field, Shape, record_of
from pyspark_sealog.formats.values import (
    LOGICAL_TYPES,
    UNBOUNDED_PRECISION,
    VALUE_ERRORS,
    Mapped,
    WriterSchema,
    mapped_array,
    mapped_decimal,
    mapped_map,
    mapped_struct,
)
from pyspark_sealog.formats.widening import default_of
from wire.schemas.errors import DecodeError


class _Envelope(msgspec.Struct, forbid_unknown_fields=True):
    schema: msgspec.Raw
    payload: msgspec.Raw


class _Schema(msgspec.Struct):
    type: str
    name: str | None = None
    field: str = ""
    fields: tuple[_Schema, ...] = ()
    items: _Schema | None = None
    keys: _Schema | None = None
    values: _Schema | None = None
    parameters: dict[str, str] = msgspec.field(default_factory=dict)
    default: Any = None


def _expect(kind: str, *types: type) -> Mapped:
    """Check a value's JSON type, because Arrow would round a fraction or split a string into an array."""

    def check(value: Any) -> Any:
        if type(value) not in types:
            raise DecodeError(f"the payload has {value!r:.40} where its schema says {kind}")
        return value

    return Mapped(Shape(kind), check)


def _binary(value: Any) -> Any:
    """With `decimal.format=NUMERIC`, a decimal's schema says bytes although its value is a number."""
    return base64.b64decode(value, validate=True) if isinstance(value, str) else value


_ENVELOPES: Final = msgspec.json.Decoder(_Envelope)
_SCHEMAS: Final = msgspec.json.Decoder(_Schema, float_hook=Decimal)
_PAYLOADS: Final = msgspec.json.Decoder(float_hook=Decimal)
_SCALARS: Final = {
    "boolean": _expect("boolean", bool),
    "int8": _expect("int", int),
    "int16": _expect("int", int),
    "int32": _expect("int", int),
    "int64": _expect("long", int),
    "float": Mapped(Shape("float"), float),
    "double": Mapped(Shape("double"), float),
    "string": _expect("string", str),
    "bytes": Mapped(Shape("bytes"), _binary),
}


def schema_id_of(record: bytes) -> int:
    """Return a checksum of a valid record's schema, by which a user can name it."""
    return zlib.crc32(bytes(_ENVELOPES.decode(record).schema))


def split(record: bytes, rejected: Collection[int] = ()) -> tuple[WriterSchema, bytes]:
    """Return the schema that a record carries, and its payload. Raises DecodeError."""
    try:
        if rejected and (schema_id := schema_id_of(record)) in rejected:
            raise DecodeError(f"schema id {schema_id} is rejected")
        envelope = _ENVELOPES.decode(record)
        return _writer_schema(bytes(envelope.schema)), bytes(envelope.payload)
    except (msgspec.DecodeError, RecursionError) as error:
        raise DecodeError(f"not Kafka Connect's JSON with a schema and a payload: {error}") from error


@lru_cache(maxsize=256)
def _writer_schema(text: bytes) -> WriterSchema:
    mapped = _expect(NULL.kind) if text == b"null" else _map(_SCHEMAS.decode(text))
    return WriterSchema(mapped.shape, lambda payload: mapped.apply(_PAYLOADS.decode(payload)))


def _map(schema: _Schema) -> Mapped:
    stored = _map_stored(schema)
    if (schema.type, schema.name) == ("bytes", "org.apache.kafka.connect.data.Decimal"):
        precision = int(schema.parameters.get("connect.decimal.precision", UNBOUNDED_PRECISION))
        return stored.then(mapped_decimal(precision, int(schema.parameters.get("scale", 0))))
    logical = LOGICAL_TYPES.get((stored.shape.kind, schema.name))
    return stored if logical is None else stored.then(logical)


def _map_stored(schema: _Schema) -> Mapped:
    if schema.type == "struct" and all(one.field for one in schema.fields):
        fields = {one.field: _map(one) for one in schema.fields}
        defaults = {one.field: _default(one.default, fields[one.field]) for one in schema.fields}
        shape = record_of(Field(name, one.shape, default=defaults[name]) for name, one in fields.items())
        return _expect("record", dict).then(mapped_struct(shape, fields))
    if schema.type == "array" and schema.items:
        return _expect("array", list).then(mapped_array(_map(schema.items)))
    if schema.type == "map" and schema.keys and schema.values:
        return _expect("map", dict, list).then(mapped_map(_map(schema.keys), _map(schema.values)))
    if schema.type not in _SCALARS:
        raise DecodeError(f"the record's schema has an unknown or incomplete type {schema.type!r}")
    return _SCALARS[schema.type]


def _default(given: Any, mapped: Mapped) -> Default | None:
    try:
        return default_of(mapped.apply(given), mapped.shape)
    except (DecodeError, *VALUE_ERRORS):
        return None  # A default that does not match its type leaves the payload valid.
