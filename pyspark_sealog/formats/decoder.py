"""Decodes a column of keys or values in Confluent's wire format: a zero byte, a 4-byte schema id, and the payload."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, Final, Protocol

import pyarrow as pa
from pyspark.sql.types import DataType

from wire.schemas.errors import DecodeError, SchemaError
from wire.schemas.registry import HEADER_BYTES, Registry, Schema, schema_id_of
from wire.schemas.settings import RegistrySettings

_CONVERSION_ERRORS: Final = (pa.ArrowException, ValueError, TypeError, OverflowError)

Decode = Callable[[bytes], Any]
"""Turns a payload into a value that Arrow can convert. Raises DecodeError."""


class Reader(Protocol):
    """A reader schema: the one shape to which records of all schema versions are converted."""

    spark_type: DataType

    def decoder(self, writer: Schema) -> Decode:
        """Return the function for payloads of the `writer` schema. Raises SchemaError if that is invalid."""


@lru_cache(maxsize=64)
def _reader(schema: Schema, message: str | None) -> Reader:
    # The libraries are imported on demand, because every planning step of Spark imports this module.
    if schema.format == "avro":
        from pyspark_sealog.formats.avro import AvroReader

        return AvroReader(schema)
    from pyspark_sealog.formats.protobuf import ProtobufReader

    return ProtobufReader(schema, message)


class ColumnDecoder:
    """Fetches the reader schema on the driver, and the writer schemas in each task that meets them.

    Args:
        settings: How to reach the registry.
        format_: `avro` or `protobuf`.
        subject: The subject of the reader schema.
        version: Its version, or "latest".
        message: The full name of a Protobuf message, or None for the schema's first.

    Raises:
        RegistryError: The registry is unreachable or refuses a request.
        SchemaError: The subject does not exist, has another format, or has no Spark type.
    """

    def __init__(
        self, settings: RegistrySettings, format_: str, subject: str, version: str, message: str | None
    ) -> None:
        self._registry = Registry(settings)
        self._schema = self._registry.by_subject(subject, version)
        if self._schema.format != format_:
            raise SchemaError(f"subject {subject} has the format {self._schema.format}, not {format_}")
        self._message = message
        self.spark_type = _reader(self._schema, message).spark_type
        self._by_id: dict[int, Decode | str] = {}
        """The decoder for each schema id, or why there is none."""

    def decode(self, records: Sequence[bytes | None]) -> tuple[list[Any], dict[int, str]]:
        """Return one value per record, and an error message by row. Tombstones and invalid records give None.

        Raises:
            RegistryError: The registry is unreachable or refuses a request.
        """
        values: list[Any] = [None] * len(records)
        failures: dict[int, str] = {}
        for row, record in enumerate(records):
            if record is not None:
                try:
                    values[row] = self._decoder(record)(record[HEADER_BYTES:])
                except DecodeError as error:
                    failures[row] = str(error)
        return values, failures

    def _decoder(self, record: bytes) -> Decode:
        schema_id = schema_id_of(record)
        if schema_id is None:
            raise DecodeError("the data does not start with a zero byte and a schema id")
        if schema_id not in self._by_id:
            try:
                writer = self._registry.by_id(schema_id)
                if writer.format != self._schema.format:
                    raise SchemaError(f"schema id {schema_id} has the format {writer.format}")
                self._by_id[schema_id] = _reader(self._schema, self._message).decoder(writer)
            except SchemaError as error:
                self._by_id[schema_id] = str(error)
        decoder = self._by_id[schema_id]
        if isinstance(decoder, str):
            raise DecodeError(decoder)
        return decoder


def to_array(values: list[Any], type_: pa.DataType, failures: dict[int, str]) -> pa.Array:
    """Convert decoded values to Arrow. A value that does not fit the type becomes null and is added to `failures`."""
    try:
        return pa.array(values, type_)
    except _CONVERSION_ERRORS:
        for row, value in enumerate(values):
            try:
                pa.array([value], type_)
            except _CONVERSION_ERRORS as error:
                failures[row] = f"the data does not fit the column's type: {error}"
        return pa.array([None if row in failures else value for row, value in enumerate(values)], type_)
