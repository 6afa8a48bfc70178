"""Loads Avro schemas and decodes their payloads, with fastavro."""

from __future__ import annotations

import io
import json
from collections.abc import Callable
from typing import Any

import fastavro
from fastavro.schema import SchemaParseException, UnknownType

from wire.schemas.errors import DecodeError, SchemaError
from wire.schemas.registry import Schema


def parse(schema: Schema) -> tuple[Any, dict[str, Any]]:
    """Return the parsed schema and the definitions of all named types. Raises SchemaError."""
    named: dict[str, Any] = {}
    try:
        for _, text in schema.references:
            fastavro.parse_schema(json.loads(text), named)
        return fastavro.parse_schema(json.loads(schema.text), named), named
    except (SchemaParseException, UnknownType, ValueError, KeyError, TypeError) as error:
        raise SchemaError(f"invalid Avro schema: {error}") from error


def decoder(writer: Schema) -> Callable[[bytes], Any]:
    """Return the function that decodes a payload as it was written, into Python values. That raises DecodeError."""
    schema, _ = parse(writer)
    if schema == "bytes":
        return bytes  # Confluent's serializers write this one schema without a length.

    def decode(payload: bytes) -> Any:
        stream = io.BytesIO(payload)
        try:
            value = fastavro.schemaless_reader(stream, schema, None)
        except Exception as error:  # fastavro has no exception type for damaged input, and raises many.
            raise DecodeError(f"invalid Avro data: {type(error).__name__}: {error}") from error
        if unread := len(payload) - stream.tell():
            raise DecodeError(f"invalid Avro data: {unread} byte(s) follow the value")
        return value

    return decode
