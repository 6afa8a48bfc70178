"""Every valid record becomes the row that was written, only invalid ones get an error, and keys compare by value."""

import json
import re
from decimal import Decimal
from random import Random
from typing import Any

import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from hypothesis import example, given, settings
from hypothesis import strategies as st

from pyspark_sealog.errors import TableError
from tests.support.campaigns import campaign_size
from tests.support.schema_registry import framed, record_schema, register, stub_registry
from tests.unit.pyspark_sealog.tables.generated_avro import assert_same, history
from tests.unit.pyspark_sealog.tables.model import ModelTable
from tests.unit.pyspark_sealog.tables.schema_changes import CHANGES, CREDIT, DEBIT, MILLIS, encoded, format_of
from wire.schemas.protobuf import MessageTypes
from wire.schemas.registry import Schema

NO_REGISTRY = "http://127.0.0.1:1"


@settings(max_examples=campaign_size("SEALOG_SCHEMA_CHAINS", 100, soak=1_000))
@given(seed=st.integers(0, 2**32), batch_size=st.sampled_from([1, 3, 5, 12]), shuffled=st.booleans())
@example(seed=81, batch_size=3, shuffled=True)  # One batch takes two steps of evolution.
def test_generated_values_survive_generated_schema_changes(
    seed: int, batch_size: int, shuffled: bool
) -> None:
    with stub_registry() as registry:
        records, table = history(Random(seed), registry.url, "t-value"), ModelTable(registry.url, "avro")
        if shuffled:  # Old producers go on writing after new ones have started.
            Random(seed).shuffle(records)
        for start in range(0, len(records), batch_size):
            table.append([data for data, _ in records[start : start + batch_size]])
    assert_same([value for _, value in records], table.rows())


@pytest.mark.parametrize("change", CHANGES)
def test_a_schema_change_gives_the_same_rows_in_one_batch_and_in_two(
    change: str, url: str, topic: str
) -> None:
    steps = CHANGES[change]
    records = [step.value(url, f"{topic}-value") for step in steps]
    for batches in ([records], [[record] for record in records]):
        table = ModelTable(url, format_of(steps))
        for batch in batches:
            table.append(batch)
        assert table.rows() == [step.row for step in steps]


def test_a_union_of_references_has_a_column_for_each_event_type(url: str, topic: str) -> None:
    references = [(schema["name"], f"{topic}-{schema['name']}") for schema in (CREDIT, DEBIT)]
    for schema, (_, subject) in zip((CREDIT, DEBIT), references, strict=True):
        register(url, subject, schema)
    schema_id = register(url, f"{topic}-value", ["bank.Credit", "bank.Debit"], references)
    table = ModelTable(url, "avro")
    table.append([framed(schema_id, b"\2\2"), framed(schema_id, b"\0\4")])
    assert table.rows() == [{"Debit": {"n": 1}}, {"Credit": {"n": 2}}]


@pytest.mark.parametrize(
    ("schema", "written", "stored"),
    [
        (
            record_schema("Row", x=[CREDIT, DEBIT]),
            {"x": ("bank.Debit", {"n": 1})},
            {"x": {"Debit": {"n": 1}}},
        ),
        ("string", "é", "é"),
        ("bytes", b"\2ab", b"\2ab"),
    ],
)
def test_confluents_avro_serializer(schema: Any, written: Any, stored: Any, url: str, topic: str) -> None:
    with SchemaRegistryClient({"url": url}) as client:
        record = AvroSerializer(client, json.dumps(schema))(
            written, SerializationContext(topic, MessageField.VALUE)
        )
    assert ModelTable(url, "avro").decode([record]).values == [stored]


def test_confluents_protobuf_serializer() -> None:
    text = (
        'syntax = "proto3"; message A {} message B { message Order { sint64 id = 1; map<int32, A> m = 2; } }'
    )
    order = MessageTypes(Schema("protobuf", text)).message_class("B.Order")
    with stub_registry() as registry, SchemaRegistryClient({"url": registry.url}) as client:
        context = SerializationContext("t", MessageField.VALUE)
        record = ProtobufSerializer(order, client)(order(id=-7, m={1: {}}), context)
        registry.schemas[-1]["schema"] = text  # Real registries turn the serializer's descriptor into text.
        assert ModelTable(registry.url, "protobuf").decode([record]).values == [{"id": -7, "m": [(1, {})]}]


def test_only_the_invalid_records_of_a_batch_get_an_error(url: str, topic: str) -> None:
    schema = record_schema("Row", at=MILLIS)
    valid = encoded(url, topic, schema, {"at": 1})
    invalid = {
        b"{}": "does not start with a zero byte",
        valid[:-1]: "invalid Avro data",
        valid + b"\0": "follow the value",
        framed(999_999, b""): "not in the schema registry",
        encoded(url, topic, schema, {"at": 2**62}): "does not fit",
    }
    values, errors, _ = ModelTable(url, "avro").decode([*invalid, valid, None])
    assert (values[-2:], errors[-2:]) == ([{"at": ("timestamp", 1000)}, None], [None, None])
    for error, expected in zip(errors, invalid.values(), strict=False):
        assert expected in error


@pytest.mark.parametrize(
    ("schema", "payload", "message"),
    [
        (
            record_schema("Node", next=["null", "Node"]),
            b"\0",
            r"schema id \d+: Avro record Node contains itself",
        ),
        ('syntax = "proto3"; message M {}', b"\0", "has the format protobuf, not avro"),
        (record_schema("bank.Credit", n="int", N="int"), b"\0\0", "fields n and N"),
        (DEBIT, b"\0", "unrelated types Credit, Debit"),
    ],
)
def test_a_schema_that_cannot_be_stored_stops_the_job_unless_it_is_rejected(
    schema: Any, payload: bytes, message: str, url: str, topic: str
) -> None:
    records = [encoded(url, topic, CREDIT, {"n": 1}), encoded(url, f"{topic}-other", schema, payload)]
    with pytest.raises(TableError, match=f"{message}.*--reject-schema"):
        ModelTable(url, "avro").decode(records)
    schema_id = int.from_bytes(records[1][:5])
    errors = ModelTable(url, "avro", rejected_schemas=(schema_id,)).decode(records).errors
    assert errors == [None, f"value: schema id {schema_id} is rejected"]


def test_unrelated_types_get_a_column_each_on_request(url: str, topic: str) -> None:
    table = ModelTable(url, "avro", mixed_types=True)
    for schema in (CREDIT, DEBIT):
        table.append([encoded(url, topic + schema["name"], schema, {"n": 1})])
    assert table.rows() == [{"Credit": {"n": 1}}, {"Debit": {"n": 1}}]


def test_a_registry_that_knows_no_record_stops_the_job(url: str) -> None:
    with pytest.raises(TableError, match="Check its URL"):
        ModelTable(url, "avro").decode([framed(999_999, b"")])


def test_json_is_one_object_and_loses_connects_envelope() -> None:
    valid = {
        b'{"schema": {"type": "struct"}, "payload": {"n": 1}}': '{"n": 1}',
        b'{"schema": "v1", "payload": null}': '{"schema": "v1", "payload": null}',
        b'{"schema": null, "payload": null}': None,
        b'{"payload": 1, "n": NaN}': '{"payload": 1, "n": NaN}',
    }
    invalid = [b'{"n": 1}{"n": 2}', b'{"n": 1}\n{"n": 2}', b'[{"n": 1}]', b"null", b"", b'{"s": "\xff"}']
    values, errors, _ = ModelTable(NO_REGISTRY, "json").decode([*valid, *invalid])
    assert values[: len(valid)] == list(valid.values())
    assert [error is None for error in errors] == [True] * len(valid) + [False] * len(invalid)


def connect_struct(**fields: dict[str, Any]) -> dict[str, Any]:
    return {"type": "struct", "fields": [{"field": name, **type_} for name, type_ in fields.items()]}


def connect_record(schema: dict[str, Any], payload: Any) -> bytes:
    return json.dumps({"schema": schema, "payload": payload}).encode()


_MONEY = {
    "type": "bytes",
    "name": "org.apache.kafka.connect.data.Decimal",
    "parameters": {"scale": "2", "connect.decimal.precision": "10"},
}
_INT = {"type": "int32"}


@pytest.mark.parametrize(
    ("type_", "written", "stored"),
    [
        (_MONEY, "/w==", Decimal("-0.01")),
        (_MONEY, 0.1, Decimal("0.10")),
        (
            {"type": "string", "name": "io.debezium.time.ZonedTimestamp"},
            "+10000-01-01T00:00:00.5Z",
            ("timestamp", 253_402_300_800_500_000),
        ),
        ({"type": "int64", "name": "io.debezium.time.MicroTime"}, 86_400_000_000, "24:00:00"),
        ({"type": "map", "keys": _INT, "values": {"type": "double"}}, [[1, 0.5]], [(1, 0.5)]),
        ({"type": "array", "items": {"type": "string"}}, "ab", None),
        (_MONEY | {"parameters": {"connect.decimal.precision": "0"}}, 42, None),
        (_MONEY | {"parameters": {"scale": "2000000000"}}, "/w==", None),
        (_INT | {"default": "x"}, 1, 1),
        (_INT | {"default": 1}, 2, 2),
        (_INT, 1.5, None),
        (_INT, 2**40, None),
        ({"type": "other"}, 1, None),
    ],
)
def test_connects_json_has_the_types_of_its_schema(type_: dict[str, Any], written: Any, stored: Any) -> None:
    record = connect_record(connect_struct(x=type_), {"x": written})
    (value,), (error,), _ = ModelTable(NO_REGISTRY, "connect-json").decode([record])
    assert (value, error is None) == ((None, False) if stored is None else ({"x": stored}, True))


@pytest.mark.parametrize("format_", ["avro", "connect-json", "json"])
def test_change_events_become_rows_and_deletes(format_: str, url: str, topic: str) -> None:
    def event(operation: str, text: str | None) -> bytes:
        payload = {"op": operation, "after": text and {"s": text}}
        if format_ == "avro":
            schema = record_schema(
                "Envelope", after=["null", record_schema("Value", s="string")], op="string"
            )
            return encoded(url, topic, schema, payload)
        string = {"type": "string"}
        return connect_record(connect_struct(after=connect_struct(s=string), op=string), payload)

    table = ModelTable(url, format_, mode="cdc")
    row = '{"s": "a"}' if format_ == "json" else {"s": "a"}
    values, errors, _ = table.decode([event("d", None), *(event(op, "a") for op in "rcu"), None])
    assert (values, errors) == ([None, row, row, row, None], [None] * 5)
    no_row, incomplete = table.decode([event("u", None), event("u", "__debezium_unavailable_value")]).errors
    assert "not a change event" in no_row
    assert "REPLICA IDENTITY FULL" in incomplete
    events, keys = [event("t", None), event("c", "a")], [None, b"key"]
    with pytest.raises(TableError, match="offset 0 of partition 0, the source table was truncated"):
        table.decode(events, keys)
    assert ModelTable(url, format_, mode="cdc", ignore_truncates=True).decode(events, keys).values == [row]


def test_a_placeholder_in_an_array_is_not_stored(url: str, topic: str) -> None:
    row = record_schema("Value", tags=["null", {"type": "array", "items": "string"}])
    events = [
        encoded(
            url,
            topic,
            record_schema("Envelope", after=row, op="string"),
            {"op": "u", "after": {"tags": tags}},
        )
        for tags in (["a", "b"], None, ["__debezium_unavailable_value"], [])
    ]
    assert list(map(bool, ModelTable(url, "avro", mode="cdc").decode(events).errors)) == [
        False,
        False,
        True,
        False,
    ]


def test_a_schema_in_connects_json_can_be_rejected_by_the_id_in_the_error() -> None:
    stray = [connect_record({"type": "string"}, "x")]
    with pytest.raises(TableError) as stop:
        ModelTable(NO_REGISTRY, "connect-json", mode="cdc").decode(stray)
    schema_id = int(re.findall(r"ids are (\d+)", str(stop.value))[0])
    table = ModelTable(NO_REGISTRY, "connect-json", mode="cdc", rejected_schemas=(schema_id,))
    assert table.decode(stray).errors == [f"value: schema id {schema_id} is rejected"]


def test_protobuf_messages_with_the_same_short_name_are_different_types(url: str, topic: str) -> None:
    text = 'syntax = "proto3"; message Event { int32 a = 1; } message Paid { message Event { int32 b = 1; } }'
    table = ModelTable(url, "protobuf", mixed_types=True)
    table.append([encoded(url, topic, text, indexes + b"\x08\1") for indexes in (b"\0", b"\4\2\0")])
    assert table.rows() == [{"Event": {"a": 1}}, {"Paid_Event": {"b": 1}}]


def test_cdc_mode_stops_at_a_schema_that_is_no_envelope(url: str, topic: str) -> None:
    with pytest.raises(TableError, match="needs Debezium's envelope"):
        ModelTable(url, "avro", mode="cdc").decode([encoded(url, topic, CREDIT, {"n": 1})])


_KEY = record_schema("Key", id="int", tag="string")
_WITH_REGION = record_schema("Key", id="int", tag="string", region=("string", "eu"))
_RENAMED = _KEY | {"fields": [{"name": "number", "type": "int", "aliases": ["id"]}, _KEY["fields"][1]]}
_PROTO_KEY = 'syntax = "proto3"; message Key { sint32 id = 1; }'
_NEW_PROTO_KEY = 'syntax = "proto3"; message Key { sint64 number = 1; string region = 2; }'
_ENUM_KEY = 'syntax = "proto3"; message Key { Region region = 1; } enum Region { NONE = 0; %s }'


@pytest.mark.parametrize(
    ("old", "new", "same", "other"),
    [
        ((_KEY, b"\2\2a"), _KEY | {"doc": "a new id"}, b"\2\2a", b"\x14\2a"),
        ((_KEY, b"\2\2a"), record_schema("Key", tag="bytes", id="long"), b"\2a\2", b"\2b\2"),
        ((_KEY, b"\2\2a"), _WITH_REGION, b"\2\2a\4eu", b"\2\2a\4us"),
        ((_KEY, b"\2\2a"), _RENAMED, b"\2\2a", b"\4\2a"),
        (
            (_KEY, b"\2\2a"),
            record_schema("Key", id=["string", "long"], tag="string"),
            b"\2\2\2a",
            b"\0\x021\2a",
        ),
        ((CREDIT, b"\2"), [DEBIT, CREDIT], b"\2\2", b"\0\2"),
        ((_PROTO_KEY, b"\0\x08\2"), _NEW_PROTO_KEY, b"\0\x08\2", b"\0\x08\2\x12\1x"),
        ((_ENUM_KEY % "EU = 1;", b"\0\x08\1"), _ENUM_KEY % "EUROPE = 1;", b"\0\x08\1", b"\0"),
        ((_ENUM_KEY % "", b"\0\x08\1"), _ENUM_KEY % "EU = 1;", b"\0\x08\1", b"\0\x08\2"),
    ],
)
def test_a_key_stays_the_same_when_its_schema_changes(
    old: tuple[Any, bytes], new: Any, same: bytes, other: bytes, url: str, topic: str
) -> None:
    first, second, third = (encoded(url, topic, *key) for key in (old, (new, same), (new, other)))
    for keys in ([first, second, third], [second, first, third]):
        table = ModelTable(url, "binary", "protobuf" if isinstance(new, str) else "avro", mode="upsert")
        ids = [table.decode([b""], [key]).key_ids[0] for key in keys]
        assert None not in ids
        assert ids[0] == ids[1] != ids[2]


def test_a_renumbered_enum_symbol_stops_the_job_only_in_a_key(url: str, topic: str) -> None:
    records = [encoded(url, topic, _ENUM_KEY % f"EU = {n};", bytes([0, 8, n])) for n in (1, 2)]
    table = ModelTable(url, "protobuf", "protobuf", mode="upsert")
    assert table.decode(records, records[:1] * 2).values == [{"region": "EU"}] * 2
    with pytest.raises(TableError, match="EU has the numbers 1 and 2"):
        table.decode(records, records)


@pytest.mark.parametrize(
    ("type_", "default", "other"), [(_INT, 1, 2), (_MONEY, "/w==", "AA=="), (_MONEY, 0.1, 0.2)]
)
def test_a_key_in_connects_json_may_gain_a_field_with_a_default(
    type_: dict[str, Any], default: Any, other: Any
) -> None:
    wider = connect_struct(id=_INT, x=type_ | {"default": default})
    keys = [connect_record(connect_struct(id=_INT), {"id": 1})]
    keys += [connect_record(wider, {"id": 1, "x": x}) for x in (default, other)]
    table = ModelTable(NO_REGISTRY, "binary", "connect-json", mode="upsert")
    ids = [table.decode([b""], [key]).key_ids[0] for key in keys]
    assert None not in ids
    assert ids[0] == ids[1] != ids[2]


def test_a_stored_key_does_not_take_the_defaults_of_later_keys_in_its_batch(url: str, topic: str) -> None:
    keys = [encoded(url, topic, _KEY, b"\2\2a"), encoded(url, topic, _WITH_REGION, b"\4\2a\4eu")]
    stored = ModelTable(url, "binary", "avro", mode="upsert").stored_keys(keys)
    assert stored == [{"id": 1, "tag": "a"}, {"id": 2, "tag": "a", "region": "eu"}]


def test_json_keys_are_compared_by_value() -> None:
    same = [
        b'{"a":10,"b":"x"}',
        b'{"b": "\\u0078", "a": 10.0, "c": null}',
        b'{"schema":{},"payload":{"a":1e1,"b":"x"}}',
    ]
    others = [b'{"a":1,"b":"x"}', b'{"a":"10","b":"x"}', b'{"a":10}']
    ids = ModelTable(NO_REGISTRY, "binary", "json", mode="upsert").decode([b""] * 6, same + others).key_ids
    assert (len(set(ids[:3])), len(set(ids))) == (1, 4)
