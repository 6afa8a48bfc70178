"""Loads Protobuf schemas and decodes their payloads. protoc compiles the registry's .proto files."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

from google.protobuf import descriptor_pb2, descriptor_pool, json_format, message, message_factory
from google.type import date_pb2

from wire.schemas.errors import DecodeError, FormatError, SchemaError
from wire.schemas.registry import Schema

_MAIN_FILE: Final = "registered-schema.proto"


class MessageTypes:
    """The messages of a schema. Raises SchemaError if it does not compile.

    Attributes:
        names: The full name of each message, by its message indexes.
    """

    def __init__(self, schema: Schema) -> None:
        files = _compile(schema)
        self.pool = descriptor_pool.DescriptorPool()
        for file in files:
            self.pool.Add(file)
        self.names = _message_names(files[-1])

    def message_class(self, name: str) -> Any:
        """The generated class for one of `names`."""
        return message_factory.GetMessageClass(self.pool.FindMessageTypeByName(name))


def decoder(writer: Schema) -> Callable[[bytes], Any]:
    """Return the function that decodes a payload into Protobuf's JSON mapping. That raises DecodeError."""
    types = MessageTypes(writer)

    def decode(payload: bytes) -> Any:
        path, start = message_path(payload)
        if path not in types.names:
            raise DecodeError(f"invalid Protobuf data: the schema has no message at the indexes {list(path)}")
        try:
            return json_format.MessageToDict(
                types.message_class(types.names[path]).FromString(payload[start:]),
                always_print_fields_with_no_presence=True,
                preserving_proto_field_name=True,
                descriptor_pool=types.pool,
            )
        except (message.DecodeError, json_format.Error, TypeError, ValueError) as error:
            raise DecodeError(f"invalid Protobuf data: {error}") from error

    return decode


def message_path(payload: bytes) -> tuple[tuple[int, ...], int]:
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
    raise FormatError(
        f"protoc (package grpcio-tools) failed with exit code {result.returncode}: {result.stderr}"
    )
