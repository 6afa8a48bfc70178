"""Decodes Protobuf payloads with the message type that they were written as."""

from __future__ import annotations

from decimal import Decimal
from typing import Any, Final

from google.protobuf import message, message_factory
from google.protobuf.descriptor import FieldDescriptor
from msgspec.structs import replace

from pyspark_sealog.formats.shapes import Field, Shape, array_of, record_of
from pyspark_sealog.formats.values import Convert, Mapped, WriterSchema, mapped_map
from pyspark_sealog.formats.widening import default_of
from wire.schemas.errors import DecodeError, SchemaError
from wire.schemas.protobuf import MessageTypes, message_path
from wire.schemas.registry import Schema

_SCALARS: Final[dict[int, Mapped]] = {
    FieldDescriptor.CPPTYPE_BOOL: Mapped(Shape("boolean")),
    FieldDescriptor.CPPTYPE_INT32: Mapped(Shape("int")),
    FieldDescriptor.CPPTYPE_INT64: Mapped(Shape("long")),
    FieldDescriptor.CPPTYPE_UINT32: Mapped(Shape("long")),
    FieldDescriptor.CPPTYPE_UINT64: Mapped(Shape("decimal", precision=20), Decimal),
    FieldDescriptor.CPPTYPE_FLOAT: Mapped(Shape("float")),
    FieldDescriptor.CPPTYPE_DOUBLE: Mapped(Shape("double")),
    FieldDescriptor.CPPTYPE_STRING: Mapped(Shape("string")),
}


class ProtobufFile:
    """The messages of one registered schema. Raises SchemaError if it does not compile.

    Attributes:
        names: Their full names, in the order of the file.
    """

    def __init__(self, schema: Schema) -> None:
        self._types = MessageTypes(schema)
        self._messages: dict[str, WriterSchema] = {}
        self.names = list(self._types.names.values())

    def split(self, payload: bytes) -> tuple[WriterSchema, bytes]:
        """Return the message type that a payload's indexes name, and the message. Raises DecodeError."""
        path, start = message_path(payload)
        if path not in self._types.names:
            raise DecodeError(f"invalid Protobuf data: the schema has no message at the indexes {list(path)}")
        return self.message(self._types.names[path]), payload[start:]

    def split_as(self, reader: WriterSchema, payload: bytes) -> tuple[WriterSchema, bytes]:
        """Like `split`, but parse any version of the reader's message as the reader's, by Protobuf's own rules."""
        writer, data = self.split(payload)
        return reader if writer.shape.name == reader.shape.name else writer, data

    def message(self, name: str) -> WriterSchema:
        """Raises SchemaError if the file has no message with this full name."""
        if name not in self._messages:
            if name not in self.names:
                raise SchemaError(f"the Protobuf schema has no message {name}; it has {self.names}")
            self._messages[name] = _writer_schema(self._types.message_class(name))
        return self._messages[name]


def _writer_schema(class_: Any) -> WriterSchema:
    mapped = _map_message(class_.DESCRIPTOR, ())

    def decode(payload: bytes) -> Any:
        try:
            return mapped.apply(class_.FromString(payload))
        except message.DecodeError as error:
            raise DecodeError(f"invalid Protobuf data: {error}") from error

    # Only the outermost name is part of the encoding. The types of fields can be renamed freely.
    return WriterSchema(replace(mapped.shape, name=class_.DESCRIPTOR.full_name, is_message=True), decode)


def _map_message(descriptor: Any, parents: tuple[str, ...]) -> Mapped:
    if descriptor.full_name == "google.protobuf.Timestamp":
        return Mapped(Shape("timestamp"), lambda value: value.seconds * 1_000_000 + value.nanos // 1000)
    if descriptor.full_name in parents:  # Spark has no recursive types.
        return Mapped(Shape("bytes"), lambda value: value.SerializeToString(deterministic=True))
    empty = message_factory.GetMessageClass(descriptor)()
    fields, getters = [], {}
    for field in descriptor.fields:
        shape, get = _map_field(field, (*parents, descriptor.full_name))
        fields.append(Field(field.name, shape, field.number, default=default_of(get(empty), shape)))
        getters[field.name] = get
    return Mapped(record_of(fields), lambda value: {name: get(value) for name, get in getters.items()})


def _map_field(field: Any, parents: tuple[str, ...]) -> tuple[Shape, Convert]:
    """The returned function takes the message that contains the field."""
    name = field.name
    if field.message_type is not None and field.message_type.GetOptions().map_entry:
        mapped = mapped_map(*(_map_value(one, parents) for one in field.message_type.fields))
    else:
        mapped = _map_value(field, parents)
        if field.is_repeated:
            return array_of(mapped.shape), lambda parent: list(map(mapped.apply, getattr(parent, name)))
    if field.has_presence and (field.containing_oneof is not None or not field.has_default_value):
        return (
            mapped.shape,
            lambda parent: mapped.apply(getattr(parent, name)) if parent.HasField(name) else None,
        )
    return mapped.shape, lambda parent: mapped.apply(getattr(parent, name))


def _map_value(field: Any, parents: tuple[str, ...]) -> Mapped:
    if field.message_type is not None:
        return _map_message(field.message_type, parents)
    if field.enum_type is not None:
        symbols = {value.number: value.name for value in reversed(field.enum_type.values)}
        shape = Shape("enum", symbols=tuple(sorted((name, number) for number, name in symbols.items())))
        return Mapped(shape, lambda number: symbols.get(number, str(number)))
    return Mapped(Shape("bytes")) if field.type == FieldDescriptor.TYPE_BYTES else _SCALARS[field.cpp_type]
