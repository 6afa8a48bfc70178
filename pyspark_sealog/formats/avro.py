"""Avro records as Spark rows. fastavro decodes them and applies Avro's schema resolution rules."""

from __future__ import annotations

import io
from collections.abc import Callable
from typing import Any, Final

import fastavro
from fastavro.read import LOGICAL_READERS
from pyspark.sql import types as T

from wire.schemas.avro import parse
from wire.schemas.errors import DecodeError, SchemaError
from wire.schemas.registry import Schema

Mapped = tuple[T.DataType, Callable[[Any], Any]]
"""A Spark type, and the function that converts fastavro's non-null values for it."""

_MAX_DECIMAL_PRECISION: Final = 38
_PRIMITIVES: Final[dict[str, Mapped]] = {
    "null": (T.NullType(), lambda _: None),
    "boolean": (T.BooleanType(), bool),
    "int": (T.IntegerType(), int),
    "long": (T.LongType(), int),
    "float": (T.FloatType(), float),
    "double": (T.DoubleType(), float),
    "string": (T.StringType(), str),
    "enum": (T.StringType(), str),
    "bytes": (T.BinaryType(), lambda value: _bytes(value)),
    "fixed": (T.BinaryType(), lambda value: _bytes(value)),
}
_LOGICAL_TYPES: Final[dict[str, T.DataType]] = {
    "int-date": T.DateType(),
    "long-timestamp-millis": T.TimestampType(),
    "long-timestamp-micros": T.TimestampType(),
    "long-local-timestamp-millis": T.TimestampNTZType(),
    "long-local-timestamp-micros": T.TimestampNTZType(),
    # Delta Lake and Iceberg's Spark runtime have no time of day, so these are ISO 8601 text.
    "int-time-millis": T.StringType(),
    "long-time-micros": T.StringType(),
}


class AvroReader:
    """Reads records of any compatible schema as `schema`.

    Raises:
        SchemaError: The schema is invalid or recursive.
    """

    def __init__(self, schema: Schema) -> None:
        self._schema, self._named = parse(schema)
        self.spark_type, self._convert = self._map(self._schema, ())

    def decoder(self, writer: Schema) -> Callable[[bytes], Any]:
        """Return the function that decodes payloads of the `writer` schema."""
        writer_schema, _ = parse(writer)
        if writer_schema == self._schema == "bytes":
            return bytes  # Confluent's serializers write this one schema without a length.
        reader_schema = None if writer_schema == self._schema else self._schema

        def decode(payload: bytes) -> Any:
            try:
                return self._convert(
                    fastavro.schemaless_reader(
                        io.BytesIO(payload), writer_schema, reader_schema, return_record_name=True
                    )
                )
            except Exception as error:  # fastavro has no exception type for damaged input, and raises many.
                raise DecodeError(f"invalid Avro data: {type(error).__name__}: {error}") from error

        return decode

    def _map(self, schema: Any, parents: tuple[str, ...]) -> Mapped:
        """Like `_map_value`, but the function also accepts null and the (name, record) pairs of unions."""
        if isinstance(schema, list):
            return self._map_union([branch for branch in schema if branch != "null"], parents)
        type_, convert = self._map_value(self._definition(schema), parents)
        return (
            type_,
            lambda value: None if value is None else convert(value[1] if type(value) is tuple else value),
        )

    def _definition(self, schema: Any) -> dict[str, Any]:
        definition: dict[str, Any] = (
            self._named.get(schema, {"type": schema}) if isinstance(schema, str) else schema
        )
        return definition

    def _map_value(self, schema: dict[str, Any], parents: tuple[str, ...]) -> Mapped:
        match schema["type"]:
            case "record" | "error":
                if schema["name"] in parents:
                    raise SchemaError(
                        f"Avro record {schema['name']} contains itself, which no Spark type can"
                    )
                fields = {
                    one["name"]: self._map(one["type"], (*parents, schema["name"]))
                    for one in schema["fields"]
                }
                struct = T.StructType([T.StructField(name, type_) for name, (type_, _) in fields.items()])
                return struct, lambda record: {
                    name: convert(record.get(name)) for name, (_, convert) in fields.items()
                }
            case "array":
                type_, convert = self._map(schema["items"], parents)
                return T.ArrayType(type_), lambda items: [convert(item) for item in items]
            case "map":
                type_, convert = self._map(schema["values"], parents)
                return T.MapType(T.StringType(), type_), lambda items: [
                    (k, convert(v)) for k, v in items.items()
                ]
        return _map_logical(schema) or _PRIMITIVES[schema["type"]]

    def _map_union(self, branches: list[Any], parents: tuple[str, ...]) -> Mapped:
        """A union of several types becomes a struct with the fields member0, member1..., as in Spark's from_avro."""
        if len(branches) <= 1:
            return self._map(branches[0] if branches else "null", parents)
        members = [self._map(branch, parents) for branch in branches]
        definitions = [self._definition(branch) for branch in branches]
        # An integer is also a valid float, so try the types that keep the most information first.
        order = sorted(
            range(len(branches)), key=lambda i: {"double": 1, "float": 2}.get(definitions[i]["type"], 0)
        )

        def matches(value: Any, definition: dict[str, Any]) -> bool:
            if type(value) is tuple:
                return bool(value[0] == definition.get("name"))
            if definition["type"] in ("record", "error"):
                return isinstance(value, dict) and set(value) == {one["name"] for one in definition["fields"]}
            if definition["type"] in ("array", "map"):
                return isinstance(value, list if definition["type"] == "array" else dict)
            return fastavro.validate(value, definition, raise_errors=False)

        def convert(value: Any) -> Any:
            if value is None:
                return None
            # A map with exactly the keys of a record is a map, because a record from a union comes with its name.
            found = [index for index in order if matches(value, definitions[index])]
            index = next((i for i in found if definitions[i]["type"] == "map"), found[0])
            return {f"member{index}": members[index][1](value)}

        return T.StructType(
            [T.StructField(f"member{i}", type_) for i, (type_, _) in enumerate(members)]
        ), convert


def _map_logical(schema: dict[str, Any]) -> Mapped | None:
    name = f"{schema['type']}-{schema.get('logicalType')}"
    type_ = _LOGICAL_TYPES.get(name)
    if name in ("bytes-decimal", "fixed-decimal"):
        fits = schema["precision"] <= _MAX_DECIMAL_PRECISION
        type_ = T.DecimalType(schema["precision"], schema.get("scale", 0)) if fits else T.StringType()
    if type_ is None:
        return None
    as_text = isinstance(type_, T.StringType)

    def convert(value: Any) -> Any:
        # fastavro leaves defaults, and values that were written without the logical type, in their raw form.
        if isinstance(value, int | str | bytes):
            value = LOGICAL_READERS[name](value if isinstance(value, int) else _bytes(value), schema, None)
        return str(value) if as_text else value

    return type_, convert


def _bytes(value: bytes | str) -> bytes:
    """Defaults of binary fields are JSON strings with one character per byte."""
    return value.encode("latin-1") if isinstance(value, str) else value
