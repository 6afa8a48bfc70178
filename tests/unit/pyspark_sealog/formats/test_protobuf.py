"""`valueFormat=protobuf`: types, schema evolution, references and message indexes. Payloads are encoded by hand."""

from datetime import UTC, datetime
from decimal import Decimal

import pytest

from pyspark_sealog.formats.protobuf import ProtobufFile
from pyspark_sealog.formats.shapes import spark_type
from tests.support.schema_registry import framed, register
from tests.unit.pyspark_sealog.formats.decoding import column, new_builder
from wire.schemas.errors import SchemaError
from wire.schemas.registry import Schema

HEADER = 'syntax = "proto3"; package shop; '
FIRST_MESSAGE = b"\0"


def test_types_map_to_spark_types() -> None:
    schema = Schema(
        "protobuf",
        HEADER
        + """import "google/protobuf/timestamp.proto"; import "google/type/date.proto";
        enum Color { RED = 0; }
        message All {
            uint64 big = 1; optional int32 absent = 2; string implicit = 3; repeated Color colors = 4;
            map<string, bytes> named = 5; google.protobuf.Timestamp at = 6; All next = 7; google.type.Date day = 8;
        }""",
    )
    writer = ProtobufFile(schema).message("shop.All")
    assert spark_type(writer.shape).simpleString() == (
        "struct<big:decimal(20,0),absent:int,implicit:string,colors:array<string>,named:map<string,binary>,"
        "at:timestamp,next:binary,day:struct<year:int,month:int,day:int>>"
    )
    payload = (
        b"\x08"
        + b"\xff" * 9
        + b"\x01"
        + b"\x22\x02\x00\x05"
        + b"\x2a\x06\x0a\x01k\x12\x01v"
        + b"\x3a\x02\x08\x01"
    )
    assert writer.decode(payload) == {
        "big": Decimal(2**64 - 1),
        "absent": None,
        "implicit": "",
        "colors": ["RED", "5"],
        "named": [("k", b"v")],
        "at": None,
        "next": b"\x08\x01",
        "day": None,
    }


def test_fields_of_all_versions_are_matched_by_number(url: str, topic: str) -> None:
    old = register(url, f"{topic}-value", HEADER + "message Order { int32 id = 1; string note = 2; }")
    text = """import "google/protobuf/timestamp.proto";
        message Order { int64 number = 1; google.protobuf.Timestamp at = 3; }"""
    new = register(url, f"{topic}-value", HEADER + text)
    records = (
        framed(old, FIRST_MESSAGE + b"\x08\x07\x12\x01x"),
        framed(new, FIRST_MESSAGE + b"\x1a\x02\x08\x01"),
    )
    assert column(new_builder(url, topic, valueFormat="protobuf"), "value", *records) == [
        {"number": 7, "at": None},
        {"number": 0, "at": datetime.fromtimestamp(1, UTC)},
    ]


def test_a_field_may_change_to_any_type_with_the_same_encoding(url: str, topic: str) -> None:
    old = register(url, f"{topic}-value", HEADER + "message Order { int32 state = 1; string tags = 2; }")
    text = "enum State { NEW = 0; PAID = 1; } message Order { State state = 1; repeated string tags = 2; }"
    register(url, f"{topic}-value", HEADER + text)
    record = framed(old, FIRST_MESSAGE + b"\x08\x01\x12\x01x")
    assert column(new_builder(url, topic, valueFormat="protobuf"), "value", record) == [
        {"state": "PAID", "tags": ["x"]}
    ]


def test_a_helper_message_that_is_put_first_does_not_change_the_column(url: str, topic: str) -> None:
    order = "message Order { int32 id = 1; }"
    old = register(url, f"{topic}-value", HEADER + order)
    new = register(url, f"{topic}-value", HEADER + "message Helper { string s = 1; } " + order)
    records = framed(old, FIRST_MESSAGE + b"\x08\x01"), framed(new, b"\x02\x02\x08\x02")
    assert column(new_builder(url, topic, valueFormat="protobuf"), "value", *records) == [
        {"id": 1},
        {"id": 2},
    ]


def test_message_indexes_select_a_nested_message_that_uses_a_reference(url: str, topic: str) -> None:
    register(url, f"{topic}-geo", HEADER + "message Address { string city = 1; }")
    text = 'import "geo.proto"; message A { int32 n = 1; } message B { message Order { Address to = 1; } }'
    schema_id = register(url, f"{topic}-value", HEADER + text, [("geo.proto", f"{topic}-geo")])
    builder = new_builder(
        url, topic, valueFormat="protobuf", valueMessage="shop.B.Order", decodeMode="permissive"
    )
    path = b"\x04\x02\x00"
    assert column(builder, "value", framed(schema_id, path + b"\x0a\x03\x0a\x01x")) == [{"to": {"city": "x"}}]
    invalid = {
        FIRST_MESSAGE + b"\x08\x01": "is of type shop.A, not shop.B.Order",
        b"\x04\x02": "the message indexes are incomplete",
        path + b"\x0a\x09": "invalid Protobuf data",
    }
    errors = column(builder, "error", *(framed(schema_id, payload) for payload in invalid))
    for error, expected in zip(errors, invalid.values(), strict=True):
        assert expected in error


@pytest.mark.parametrize(
    ("schema", "message"),
    [
        (Schema("protobuf", HEADER + "message A { Missing m = 1; }"), '"Missing" is not defined'),
        (Schema("protobuf", HEADER, (("../outside.proto", ""),)), "invalid name"),
        (Schema("protobuf", HEADER), "has no message"),
    ],
)
def test_an_invalid_schema_is_refused(schema: Schema, message: str) -> None:
    with pytest.raises(SchemaError, match=message):
        ProtobufFile(schema).message("shop.A")
