"""Protobuf messages as Spark rows. protoc compiles the registry's .proto files, and Google's runtime decodes."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Callable
from decimal import Decimal
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

from google.protobuf import descriptor_pb2, descriptor_pool, message, message_factory
from google.protobuf.descriptor import FieldDescriptor as Field
from google.type import date_pb2
from pyspark.sql import types as T

from pyspark_sealog.errors import DecodeError, SchemaError, SealogError
from pyspark_sealog.formats.registry import Schema

Mapped = tuple[T.DataType, Callable[[Any], Any]]
"""A Spark type, and the function that converts the runtime's values for it."""

_MAIN_FILE: Final = "registered-schema.proto"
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
        files = _compile(schema)
        pool = descriptor_pool.DescriptorPool()
        for file in files:
            pool.Add(file)
        names = _message_names(files[-1])
        self._name = name or names.get((0,))
        if self._name not in names.values():
            raise SchemaError(
                f"the Protobuf schema has no message {name or ''}; it has {sorted(names.values())}"
            )
        descriptor = pool.FindMessageTypeByName(self._name)
        self._class = message_factory.GetMessageClass(descriptor)
        self.spark_type, self._convert = _map_message(descriptor, ())

    def decoder(self, writer: Schema) -> Callable[[bytes], Any]:
        """Return the function that decodes payloads of the `writer` schema."""
        names = _message_names(_compile(writer)[-1])

        def decode(payload: bytes) -> Any:
            path, start = _message_path(payload)
            # Most messages also parse as any other type, so only the name shows a mix-up.
            if names.get(path) != self._name:
                raise DecodeError(f"the message is of type {names.get(path, list(path))}, not {self._name}")
            try:
                return self._convert(self._class.FromString(payload[start:]))
            except (message.DecodeError, ValueError) as error:
                raise DecodeError(f"invalid Protobuf data: {error}") from error

        return decode


def _message_path(payload: bytes) -> tuple[tuple[int, ...], int]:
    """Parse Confluent's message indexes: a count and that many indexes, as zigzag varints. A count of 0 means [0].

    Returns:
        The indexes, and the position of the message.
    """
    numbers: list[int] = []
    value = shift = 0
    for position, byte in enumerate(payload[:256], start=1):
        value |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            numbers.append((value >> 1) ^ -(value & 1))
            value = shift = 0
            if len(numbers) == numbers[0] + 1:
                return tuple(numbers[1:]) or (0,), position
    raise DecodeError("invalid Protobuf data: the message indexes are incomplete")


def _message_names(file: Any) -> dict[tuple[int, ...], str]:
    """Return the full name of each message in a FileDescriptorProto, by its message indexes."""
    names: dict[tuple[int, ...], str] = {}

    def visit(messages: Any, path: tuple[int, ...], prefix: str) -> None:
        # Confluent counts the messages of the .proto text, which lacks the generated entries of map fields.
        for index, one in enumerate(one for one in messages if not one.options.map_entry):
            names[*path, index] = prefix + one.name
            visit(one.nested_type, (*path, index), f"{prefix}{one.name}.")

    visit(file.message_type, (), f"{file.package}." if file.package else "")
    return names


@lru_cache(maxsize=256)
def _compile(schema: Schema) -> list[Any]:
    """Return the FileDescriptorProtos of the schema's imports, followed by its own."""
    with tempfile.TemporaryDirectory() as folder:
        sources, output = Path(folder).resolve() / "sources", Path(folder) / "descriptors"
        for name, text in (*schema.references, (_MAIN_FILE, schema.text)):
            path = (sources / name).resolve()
            if sources not in path.parents:
                raise SchemaError(f"the Protobuf schema has a reference with the invalid name {name!r}")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text, encoding="utf-8")
        # As in Confluent's registry, google/protobuf and google/type can be imported without a reference.
        includes = [f"-I{sources}", f"-Igoogle/type={Path(date_pb2.__file__).parent}"]
        command = [
            sys.executable,
            "-m",
            "grpc_tools.protoc",
            *includes,
            "--include_imports",
            f"-o{output}",
            _MAIN_FILE,
        ]
        result = subprocess.run(command, capture_output=True, text=True, cwd=folder)
        if result.returncode == 0:
            return list(descriptor_pb2.FileDescriptorSet.FromString(output.read_bytes()).file)
    if ".proto:" in result.stderr:
        raise SchemaError(f"invalid Protobuf schema: {result.stderr.strip()}")
    raise SealogError(
        f"protoc (package grpcio-tools) failed with exit code {result.returncode}: {result.stderr}"
    )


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
