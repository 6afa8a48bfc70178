"""Decodes a column of keys or values: each record with its writer's schema, and then all of them into one shape.

A DecodeError concerns one record, and is reported by row. Every other FormatError is raised.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa

from pyspark_sealog.formats.shapes import Shape, arrow_type
from pyspark_sealog.formats.values import VALUE_ERRORS, WriterSchema
from pyspark_sealog.formats.widening import widen
from wire.schemas.errors import DecodeError, SchemaError, UnknownSchemaError
from wire.schemas.registry import HEADER_BYTES, Registry, Schema, schema_id_of
from wire.schemas.settings import RegistrySettings

if TYPE_CHECKING:
    from pyspark_sealog.formats.protobuf import ProtobufFile

Split = Callable[[bytes], tuple[WriterSchema, bytes]]
"""Returns the schema and the payload of a record."""
Failures = dict[int, str]
"""Why a record is invalid, by row."""


class Written(NamedTuple):
    """The valid records of one writer schema: their row numbers, in ascending order, and their values."""

    shape: Shape
    rows: list[int]
    values: pa.Array


def decode_as_written(records: Sequence[bytes | None], split: Split, failures: Failures) -> list[Written]:
    """Decode all records but the tombstones, and add the invalid ones to `failures`."""
    by_schema: dict[WriterSchema, dict[int, Any]] = defaultdict(dict)
    for row, record in enumerate(records):
        if record is not None:
            try:
                schema, payload = split(record)
                by_schema[schema][row] = schema.decode(payload)
            except (DecodeError, *VALUE_ERRORS) as error:
                failures[row] = str(error)
    return [
        Written(schema.shape, *piece)
        for schema, values in by_schema.items()
        for piece in _convert(
            partial(pa.array, type=arrow_type(schema.shape)), list(values), list(values.values()), failures
        )
    ]


def assemble(groups: Iterable[Written], shape: Shape, count: int, failures: Failures) -> pa.Array:
    """Return a column of `count` rows. A row is null if no group has it, or if its value does not fit `shape`."""
    pieces = [
        piece
        for group in groups
        for piece in _convert(
            partial(widen, source=group.shape, target=shape), group.rows, group.values, failures
        )
    ]
    if len(pieces) == 1 and len(pieces[0][0]) == count:
        return pieces[0][1]
    rows = [row for of_piece, _ in pieces for row in of_piece]
    indices = np.full(count, len(rows))
    indices[rows] = np.arange(len(rows))
    return pa.concat_arrays([*(values for _, values in pieces), pa.nulls(1, arrow_type(shape))]).take(indices)


def _convert(
    function: Callable[[Any], pa.Array], rows: list[int], values: Any, failures: Failures
) -> list[tuple[list[int], pa.Array]]:
    """Apply a function to all values at once, and bisect them to find the ones that it refuses."""
    try:
        return [(rows, function(values))]
    except VALUE_ERRORS as error:
        if len(rows) == 1:
            failures[rows[0]] = f"the data does not fit the column's type: {error}"
            return []
    halves = slice(len(rows) // 2), slice(len(rows) // 2, None)
    return [piece for half in halves for piece in _convert(function, rows[half], values[half], failures)]


class RegisteredSchemas:
    """Finds the schemas of records in Confluent's wire format: a zero byte, a 4-byte schema id, and the payload.

    Args:
        settings: How to reach the registry.
        format_: `avro` or `protobuf`.
        rejected: The ids whose records count as invalid.

    Attributes:
        unknown: The ids that records have named and the registry does not have.

    Raises:
        RegistryError: From any method, if the registry is unreachable or refuses a request.
        SchemaError: From any method, if a schema has another format, is invalid, or has no Spark type.
    """

    def __init__(self, settings: RegistrySettings, format_: str, rejected: Collection[int] = ()) -> None:
        self._registry = Registry(settings)
        self._format = format_
        self._rejected = rejected
        self._by_header: dict[bytes, Split] = {}
        self._reader_message: tuple[Schema, str] | None = None
        self.unknown: set[int] = set()

    def split(self, record: bytes) -> tuple[WriterSchema, bytes]:
        """See `Split`. Raises DecodeError."""
        header = record[:HEADER_BYTES]
        if header not in self._by_header:
            self._by_header[header] = self._load(schema_id_of(header))
        return self._by_header[header](record[HEADER_BYTES:])

    def _load(self, schema_id: int | None) -> Split:
        if schema_id is None or schema_id < 0:
            raise DecodeError("the data does not start with a zero byte and a schema id")
        if schema_id in self._rejected:
            raise DecodeError(f"schema id {schema_id} is rejected")
        if schema_id not in self.unknown:
            try:
                return self._splitter(self._checked(self._registry.by_id(schema_id), "it"))
            except UnknownSchemaError:
                self.unknown.add(schema_id)
            except SchemaError as error:
                raise SchemaError(f"cannot use schema id {schema_id}: {error}") from error
        raise DecodeError(f"schema id {schema_id} is not in the schema registry")

    def _splitter(self, schema: Schema) -> Split:
        if schema.format == "avro":
            only = _avro_schema(schema)
            return lambda payload: (only, payload)
        if self._reader_message is None:
            return _protobuf_file(schema).split
        reader, name = self._reader_message
        return partial(_protobuf_file(schema).split_as, _protobuf_file(reader).message(name))

    def read_as(self, subject: str, version: str, message: str | None) -> Shape:
        """Make a subject's version, which is a number or "latest", the reader schema, and return its shape.

        Without `message`, a Protobuf schema stands for the first message of the subject's version 1 if it still has
        that, because later versions may put helper messages above it. Otherwise it stands for its own first message.
        """
        schema = self._checked(self._registry.by_subject(subject, version), f"subject {subject}")
        if self._format == "avro":
            return _avro_schema(schema).shape
        file = _protobuf_file(schema)
        candidates = file.names
        if message is None and len(file.names) > 1:
            with suppress(SchemaError):  # Version 1 may have been deleted.
                candidates = _protobuf_file(self._registry.by_subject(subject, "1")).names[:1] + file.names
        message = message or next((name for name in candidates if name in file.names), "")
        self._reader_message = schema, message
        return file.message(message).shape

    def _checked(self, schema: Schema, what: str) -> Schema:
        if schema.format != self._format:
            raise SchemaError(f"{what} has the format {schema.format}, not {self._format}")
        return schema


@lru_cache(maxsize=256)
def _avro_schema(schema: Schema) -> WriterSchema:
    # The libraries are imported on demand, because every planning step of Spark imports this module.
    from pyspark_sealog.formats.avro import writer_schema

    return writer_schema(schema)


@lru_cache(maxsize=256)
def _protobuf_file(schema: Schema) -> ProtobufFile:
    from pyspark_sealog.formats.protobuf import ProtobufFile

    return ProtobufFile(schema)
