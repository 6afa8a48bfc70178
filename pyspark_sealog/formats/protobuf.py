"""Protobuf messages as Spark rows."""

from __future__ import annotations

from collections.abc import Callable
from decimal import Decimal
from typing import Any, Final

from google.protobuf import message
from google.protobuf.descriptor import FieldDescriptor as Field
from pyspark.sql import types as T

from wire.schemas.errors import DecodeError, SchemaError
from wire.schemas.protobuf import MessageTypes, message_path
from wire.schemas.registry import Schema

Mapped = tuple[T.DataType, Callable[[Any], Any]]
"""A Spark type, and the function that converts the runtime's values for it."""

_SCALARS: Final[dict[int, Mapped]] = {
    Field.CPPTYPE_BOOL: (T.BooleanType(), bool),
    Field.CPPTYPE_INT32: (T.IntegerType(), int),
    Field.CPPTYPE_INT64: (T.LongType(), int),
    Field.CPPTYPE_UINT32: (T.LongType(), int),
    Field.CPPTYPE_UINT64: (T.DecimalType(20, 0), Decimal),
    Field.CPPTYPE_FLOAT: (T.FloatType(), float),
    Field.CPPTYPE_DOUBLE: (T.DoubleType(), float),
}


class ProtobufReader:
    """Reads any version of one message type as its version in `schema`. Fields are matched by number.

    Args:
        schema: The reader schema.
        name: The full name of the message type, or None for the schema's first.

    Raises:
        SchemaError: The schema does not compile, or has no such message.
    """

    def __init__(self, schema: Schema, name: str | None) -> None:
        types = MessageTypes(schema)
        names = types.names
        self._name = name or names.get((0,), "")
        if self._name not in names.values():
            raise SchemaError(
                f"the Protobuf schema has no message {name or ''}; it has {sorted(names.values())}"
            )
        self._class = types.message_class(self._name)
        self.spark_type, self._convert = _map_message(self._class.DESCRIPTOR, ())

    def decoder(self, writer: Schema) -> Callable[[bytes], Any]:
        """Return the function that decodes payloads of the `writer` schema."""
        names = MessageTypes(writer).names

        def decode(payload: bytes) -> Any:
            path, start = message_path(payload)
            # Most messages also parse as any other type, so only the name shows a mix-up.
            if names.get(path) != self._name:
                raise DecodeError(f"the message is of type {names.get(path, list(path))}, not {self._name}")
            try:
                return self._convert(self._class.FromString(payload[start:]))
            except (message.DecodeError, ValueError) as error:
                raise DecodeError(f"invalid Protobuf data: {error}") from error

        return decode


def _map_message(descriptor: Any, parents: tuple[str, ...]) -> Mapped:
    if descriptor.full_name == "google.protobuf.Timestamp":
        return T.TimestampType(), lambda value: value.ToMicroseconds()
    if descriptor.full_name in parents or not descriptor.fields:
        # Spark has no recursive types and Parquet has no empty structs, so these messages stay serialized.
        return T.BinaryType(), lambda value: value.SerializeToString()
    fields = {field.name: _map_field(field, (*parents, descriptor.full_name)) for field in descriptor.fields}
    struct = T.StructType([T.StructField(name, type_) for name, (type_, _) in fields.items()])
    return struct, lambda value: {name: get(value) for name, (_, get) in fields.items()}


def _map_field(field: Any, parents: tuple[str, ...]) -> Mapped:
    """The returned function takes the message that contains the field."""
    name = field.name
    if field.message_type is not None and field.message_type.GetOptions().map_entry:
        (key_type, key), (type_, convert) = (_map_value(one, parents) for one in field.message_type.fields)
        return T.MapType(key_type, type_), lambda parent: [
            (key(k), convert(v)) for k, v in getattr(parent, name).items()
        ]
    type_, convert = _map_value(field, parents)
    if field.is_repeated:
        return T.ArrayType(type_), lambda parent: [convert(item) for item in getattr(parent, name)]
    if field.has_presence and not field.has_default_value:
        return type_, lambda parent: convert(getattr(parent, name)) if parent.HasField(name) else None
    return type_, lambda parent: convert(getattr(parent, name))


def _map_value(field: Any, parents: tuple[str, ...]) -> Mapped:
    if field.message_type is not None:
        return _map_message(field.message_type, parents)
    if field.enum_type is not None:
        symbols = {value.number: value.name for value in reversed(field.enum_type.values)}
        return T.StringType(), lambda number: symbols.get(number, str(number))
    if field.cpp_type == Field.CPPTYPE_STRING:
        return T.BinaryType() if field.type == Field.TYPE_BYTES else T.StringType(), lambda value: value
    return _SCALARS[field.cpp_type]
