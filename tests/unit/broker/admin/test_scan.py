"""Filters, decoding with each record's own schema, and the containment of records that attack the decoder."""

import asyncio
import json
import sys
from contextlib import aclosing

import pytest

from broker.admin import scan_process
from broker.admin.scan import Filter, LocalScanner, Scan
from broker.config.broker_config import SchemaRegistryConfig
from broker.http.payloads import MAX_HEADERS
from broker.http.scanners import Scanners
from tests.support.schema_registry import avro_record, framed, record_schema, register, stub_registry
from wire.records.encoding import Record, build_batch, write_varint


@pytest.fixture
def registry():
    with stub_registry() as server:
        server.settings = SchemaRegistryConfig(url=server.url).settings()
        yield server


@pytest.fixture(autouse=True)
def no_time_limit(monkeypatch):
    monkeypatch.setattr("broker.admin.scan.MAX_SCAN_S", 600)


def request(records, limit=100, **conditions):
    batch = bytes(build_batch(records))
    return Scan(
        partition=0, batches=batch, start=0, end=len(records), limit=limit, filter=Filter(**conditions)
    )


def avro(registry, schema, value):
    return avro_record(register(registry.url, "s", schema), schema, value)


@pytest.mark.parametrize(
    ("conditions", "offsets"),
    [
        ({"key": "k1"}, [0, 3]),
        ({"key": "0xFF00"}, [2]),
        ({"key": "42"}, [4]),
        ({"key": '{"shop":"eu", "id":42}'}, [4]),
        ({"header": "trace"}, [0, 1]),
        ({"header": "trace=a=b"}, [0]),
        ({"text": "ZÜRICH"}, [0]),
        ({"text": '"shop": "eu"'}, [4]),
        ({"since_ms": 10, "until_ms": 30}, [1, 2]),
        ({"key": "k1", "until_ms": 10}, [3]),
    ],
)
async def test_a_record_must_meet_all_conditions(registry, conditions, offsets):
    records = [
        Record(b"k1", "Zürich".encode(), [("trace", b"a=b")], 30),
        Record(b"k10", None, [("trace", None)], 10),
        Record(b"\xff\0", b"\xff", (), 20),
        Record(avro(registry, {"type": "string"}, "k1"), b"", (), 1),
        Record(
            avro(registry, record_schema("K", id="int", shop="string"), {"id": 42, "shop": "eu"}), b"", (), 1
        ),
        Record(None, b"", (), 1),
    ]
    result = await LocalScanner(registry.settings).scan(request(records, **conditions))
    assert ([one.offset for one in result.messages], result.next_offset) == (offsets, len(records))


async def test_each_record_is_decoded_with_its_writers_schema(registry):
    time = {"type": "long", "logicalType": "timestamp-millis"}
    proto = 'syntax = "proto3"; message A { int32 a = 1; } message B { string user_id = 1; bool ok = 2; }'
    values = [
        avro(registry, record_schema("O", id="long"), {"id": 2**60}),
        avro(
            registry,
            record_schema("O", at=time, raw="bytes", x="double"),
            {"at": 0, "raw": b"\1", "x": float("nan")},
        ),
        framed(register(registry.url, "p", proto), b"\2\2\x0a\3ann"),
    ]
    result = await LocalScanner(registry.settings).scan(request([Record(None, one) for one in values]))
    assert [json.loads(one.decoded_value.json) for one in result.messages] == [
        {"id": 2**60},
        {"at": "1970-01-01T00:00:00+00:00", "raw": "0x01", "x": "nan"},
        {"user_id": "ann", "ok": False},
    ]


@pytest.mark.parametrize("reason", ["HTTP 503", "no schema registry", "sealog[schemas]"])
async def test_a_search_counts_what_it_could_not_decode(registry, monkeypatch, reason):
    records = [Record(avro(registry, {"type": "long"}, 7), b"")] * 3
    registry.failures = [503] * 9 if reason == "HTTP 503" else []
    monkeypatch.setitem(sys.modules, "wire.schemas.avro", None)
    scanner = LocalScanner(None if reason == "no schema registry" else registry.settings)
    result = await scanner.scan(request(records, key="7"))
    assert (result.messages, result.undecoded) == ([], 3)
    assert reason in result.decode_error
    assert len(registry.authorizations) <= 1


@pytest.mark.parametrize("attack", ["nesting", "size"])
async def test_a_record_that_attacks_the_decoder_is_shown_undecoded(registry, attack):
    if attack == "nesting":
        schema, payload = record_schema("Node", next=["null", "Node"]), b"\2" * 900_000
    else:
        schema, payload = {"type": "array", "items": record_schema("Empty", nothing="null")}, bytearray()
        write_varint(payload, 2**60)
    hostile = framed(register(registry.url, "s", schema), bytes(payload))
    async with aclosing(scan_process.ScanProcess(registry.settings)) as scanner:
        (message,) = (await scanner.scan(request([Record(None, hostile)]))).messages
        assert (message.value, message.decoded_value.json) == (hostile, None)
        (message,) = (
            await scanner.scan(request([Record(None, avro(registry, {"type": "int"}, 7))]))
        ).messages
        assert message.decoded_value.json == "7"


async def test_tenants_take_turns_and_a_super_user_waits_for_none_of_them(monkeypatch):
    scanners, started, may_finish = Scanners(None, lambda owner: owner != "admin"), [], asyncio.Event()

    async def exchange(_, scan):
        started.append(scan.filter.key)
        if scan.filter.key == "admin":
            may_finish.set()
        await may_finish.wait()

    monkeypatch.setattr(scan_process.ScanProcess, "_exchange", exchange)
    owners = ["mallory", "mallory", "mallory", "alice", "admin"]
    async with asyncio.timeout(60):
        await asyncio.gather(
            *(scanners.of(one).scan(request([Record(None, b"")], key=one)) for one in owners)
        )
    assert started == ["mallory", "admin", "alice", "mallory", "mallory"]


async def test_all_headers_are_searched_but_few_reach_the_node(monkeypatch):
    monkeypatch.setattr(scan_process.ScanProcess, "_exchange", LocalScanner().scan)
    record = Record(None, b"", [("", None)] * 1_000 + [("last", None)])
    scanner = Scanners(None, lambda _: True).of("mallory")
    (message,) = (await scanner.scan(request([record], header="last"))).messages
    assert len(message.headers) == MAX_HEADERS
