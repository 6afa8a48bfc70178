"""`valueFormat=avro`: types, schema evolution, references and invalid records."""

from datetime import UTC, date, datetime, time
from decimal import Decimal

import pytest

from tests.support.schema_registry import avro_record, framed, record_schema, register
from tests.unit.pyspark_sealog.formats.decoding import column, new_builder
from wire.schemas.errors import DecodeError, SchemaError

MILLIS = {"type": "long", "logicalType": "timestamp-millis"}
MONEY = {"type": "bytes", "logicalType": "decimal", "precision": 6, "scale": 2}


def test_types_map_to_spark_types(url: str, topic: str) -> None:
    schema = record_schema(
        "All",
        at=MILLIS,
        day={"type": "int", "logicalType": "date"},
        clock={"type": "int", "logicalType": "time-millis"},
        price=MONEY,
        color={"type": "enum", "name": "Color", "symbols": ["RED"]},
        hash={"type": "fixed", "name": "Hash", "size": 2},
        points={"type": "array", "items": record_schema("Point", x="float")},
        named={"type": "map", "values": ["null", "Point"]},
    )
    same = {"at": datetime(2024, 1, 2, 3, tzinfo=UTC), "day": date(2024, 1, 2), "price": Decimal("12.34")}
    same |= {"color": "RED", "hash": b"ab", "points": [{"x": 1.5}]}
    value = same | {"clock": time(3, 4), "named": {"a": {"x": 2.0}, "b": None}}
    record = avro_record(register(url, f"{topic}-value", schema), schema, value)
    builder = new_builder(url, topic, valueFormat="avro")
    assert builder.schema["value"].dataType.simpleString() == (
        "struct<at:timestamp,day:date,clock:string,price:decimal(6,2),color:string,hash:binary,"
        "points:array<struct<x:float>>,named:map<string,struct<x:float>>>"
    )
    expected = same | {"clock": "03:04:00", "named": [("a", {"x": 2.0}), ("b", None)]}
    assert column(builder, "value", record, None) == [expected, None]


def test_each_branch_of_a_union_is_named_by_its_type(url: str, topic: str) -> None:
    schema = record_schema(
        "R", u=["null", "double", "long", record_schema("A", n="int"), record_schema("B", n="int")]
    )
    schema_id = register(url, f"{topic}-value", schema)
    values = [0.5, ("long", 2**60 + 1), ("A", {"n": 1}), ("B", {"n": 2})]
    records = [avro_record(schema_id, schema, {"u": value}) for value in values]
    rows = column(new_builder(url, topic, valueFormat="avro"), "value", *records)
    assert [{name: value for name, value in row["u"].items() if value is not None} for row in rows] == [
        {"double": 0.5},
        {"long": 2**60 + 1},
        {"A": {"n": 1}},
        {"B": {"n": 2}},
    ]


def test_records_of_all_versions_are_read_as_the_chosen_version(url: str, topic: str) -> None:
    old = record_schema("Order", id="int", note=("string", ""))
    new = record_schema(
        "Order", id="long", at=(MILLIS, 1_000), price=(MONEY, "\u0001"), raw=("bytes", "\u00ff")
    )
    old_record = avro_record(register(url, f"{topic}-key", old), old, {"id": 1, "note": "x"})
    register(url, f"{topic}-key", new)
    defaults = {"at": datetime.fromtimestamp(1, UTC), "price": Decimal("0.01"), "raw": b"\xff"}
    assert column(new_builder(url, topic, keyFormat="avro"), "key", old_record) == [{"id": 1, **defaults}]
    pinned = new_builder(url, topic, keyFormat="avro", keySchemaVersion="1")
    assert column(pinned, "key", old_record) == [{"id": 1, "note": "x"}]


def test_a_version_that_is_registered_during_a_query_is_read(url: str, topic: str) -> None:
    register(url, f"{topic}-value", record_schema("Order", id="int"))
    builder = new_builder(url, topic, valueFormat="avro")
    new = record_schema("Order", note=("string", ""), id="int")
    record = avro_record(register(url, f"{topic}-value", new), new, {"note": "x", "id": 7})
    assert column(builder, "value", record) == [{"id": 7}]


def test_old_branches_are_promoted_and_a_new_required_field_is_null(url: str, topic: str) -> None:
    old = record_schema("Order", a=["int", "long"], b="int")
    schema_id = register(url, f"{topic}-value", old)
    nested = (record_schema("Inner", raw=("bytes", "x"), u=["int", "string"]), {"u": 5})
    register(url, f"{topic}-value", record_schema("Order", a="long", b=["string", "long"], c="int", d=nested))
    records = [avro_record(schema_id, old, {"a": a, "b": 2}) for a in (1, 2**40)]
    rest = {"b": {"string": None, "long": 2}, "c": None, "d": {"raw": b"x", "u": {"int": 5, "string": None}}}
    rows = column(new_builder(url, topic, valueFormat="avro"), "value", *records)
    assert rows == [{"a": 1, **rest}, {"a": 2**40, **rest}]


def test_references_are_resolved_in_old_and_new_versions(url: str, topic: str) -> None:
    address = record_schema("geo.Address", city="string")
    register(url, f"{topic}-address", address)
    references = [("geo.Address", f"{topic}-address")]
    schema_id = register(url, f"{topic}-value", record_schema("Order", to="geo.Address"), references)
    register(url, f"{topic}-value", record_schema("Order", to="geo.Address", n=("int", 1)), references)
    record = avro_record(schema_id, record_schema("Order", to=address), {"to": {"city": "Oslo"}})
    assert column(new_builder(url, topic, valueFormat="avro"), "value", record) == [
        {"to": {"city": "Oslo"}, "n": 1}
    ]


def test_invalid_records_fail_the_task_or_are_reported_with_their_bytes(url: str, topic: str) -> None:
    schema, other = record_schema("Order", price=MONEY), record_schema("Other", name="string")
    schema_id = register(url, f"{topic}-value", schema)
    valid = avro_record(schema_id, schema, {"price": Decimal("1.00")})
    invalid = {
        b"": "does not start with a zero byte",
        b'{"price": 1}': "does not start with a zero byte",
        framed(999_999, b""): "schema id 999999 is not in the schema registry",
        valid[:-1]: "invalid Avro data",
        avro_record(register(url, f"{topic}-other", other), other, {"name": "x"}): "of type Other, not Order",
        framed(schema_id, b"\x08\x7f\xff\xff\xff"): "does not fit the column's type",
    }
    builder = new_builder(url, topic, valueFormat="avro", decodeMode="permissive")
    assert column(builder, "value", valid, *invalid) == [{"price": Decimal("1.00")}] + [None] * len(invalid)
    assert column(builder, "rawValue", *invalid) == list(invalid)
    for error, expected in zip(column(builder, "error", *invalid), invalid.values(), strict=True):
        assert expected in error
    with pytest.raises(DecodeError, match=r"t-0, offset 1: value: .*decodeMode=permissive"):
        column(new_builder(url, topic, valueFormat="avro"), "value", valid, b"")


def test_an_unusable_subject_is_reported_before_the_query_runs(url: str, topic: str) -> None:
    with pytest.raises(SchemaError, match=f"subject {topic}-value is not in the schema registry"):
        new_builder(url, topic, valueFormat="avro")
    register(url, f"{topic}-value", record_schema("Node", next=["null", "Node"]))
    with pytest.raises(SchemaError, match="Node contains itself"):
        new_builder(url, topic, valueFormat="avro")
    with pytest.raises(SchemaError, match="has the format avro, not protobuf"):
        new_builder(url, topic, valueFormat="protobuf")
