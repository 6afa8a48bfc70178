"""No request keeps the event loop busy for long, however often it repeats its most expensive item.

The cases are generated from the request schemas: every array of every API is filled with thousands of items, once
with copies of an item that names the largest topic, group or transaction, and once with distinct items. Work is
measured in function calls per event-loop iteration, so the result does not depend on the machine.
"""

from __future__ import annotations

import cProfile
import importlib
from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import Any
from unittest import mock
from uuid import UUID

import pytest

from broker.api.table import HANDLERS
from broker.net.session import Session
from tests.support.raw.batches import batch
from tests.support.sim.deployment import NODE_COUNTS, Deployment
from tests.support.sim.node import SimClient
from tests.support.sim.routing import coordinator_key
from wire import codec
from wire.apis import APIS, ApiKey
from wire.codec.schema import FieldSchema, fields_of, message_class
from wire.errors import ErrorCode
from wire.records.batch import COMPRESSION_ZSTD
from wire.records.encoding import Record, build_batch

ITEMS = 4_000
PARTITIONS = 300
MAX_CALLS = 40_000
"""Per iteration: roughly 10 to 20 ms. A request of `ITEMS` items that does not pause makes twice as many or more."""
TOPIC, GROUP, TRANSACTION = "wide", "large", "open"


class Probe:
    """One connection whose requests are measured. Work that goes to a worker thread is not counted."""

    def __init__(self, brokers: Deployment, client: SimClient) -> None:
        self._scheduler = brokers.scheduler
        self._session = Session(
            client.session._node, self, "probe", on_fault=self._fault, offload=self._offload
        )
        self._profile: cProfile.Profile | None = None
        self.response = bytearray()
        self.largest_iteration = self.total_calls = self.offloaded = 0
        self.closed = False

    def write(self, buffers: Any) -> None:
        data = b"".join(buffers)
        self.response += data
        self._session.written(len(data))

    def close(self) -> None:
        self.closed = True

    def set_reading(self, reading: bool) -> None:
        return

    def _fault(self) -> None:
        pytest.fail("the handler raised an exception")

    def _offload(self, work: Callable[[], Any], done: Callable[[Callable[[], Any]], None]) -> None:
        self.offloaded += 1
        result = self._uncounted(work)
        self._scheduler.call_soon(done, lambda: result)

    def _uncounted(self, work: Callable[..., Any], *args: Any) -> Any:
        profile, self._profile = self._profile, None
        if profile is None:
            return work(*args)
        profile.disable()
        try:
            return work(*args)
        finally:
            self._profile = profile
            profile.enable()

    def _measure(self, iteration: Callable[[], Any]) -> Any:
        profile = self._profile = cProfile.Profile(subcalls=False)
        try:
            return profile.runcall(iteration)
        finally:
            self._profile = None
            calls = sum(function.callcount for function in profile.getstats())
            self.largest_iteration = max(self.largest_iteration, calls)
            self.total_calls += calls

    def run(self, frames: bytes, responses: int = 1) -> list[bytes]:
        """Send the frames, and run the loop until all responses are there."""
        found: list[bytes] = []

        def is_complete() -> bool:
            while self.response:
                size = 4 + int.from_bytes(self.response[:4], "big")
                found.append(bytes(self.response[4:size]))
                del self.response[:size]
            return len(found) == responses or self.closed

        # Imports are not counted: they happen once per process, in whichever test first uses a schema.
        load = partial(self._uncounted, importlib._bootstrap._find_and_load)
        iteration = partial(self._measure, self._scheduler.run_iteration)
        with (
            mock.patch.object(importlib._bootstrap, "_find_and_load", load),
            mock.patch.object(self._scheduler, "run_iteration", iteration),
        ):
            self._measure(lambda: self._session.received(frames))
            self._scheduler.run_until(is_complete, max_ms=120_000)
        assert not self.closed
        return found


def frame(key: int, version: int, **fields: Any) -> bytes:
    """Encode a request. Also load the response's schema, which the broker does once and is not measured here."""
    codec.respond(key, version, 0)
    return codec.encode_request(key, version, 1, "probe", codec.build_request(key, version, None, **fields))


def populated(nodes: int, partitions: int = PARTITIONS) -> Deployment:
    """A topic with many partitions, a group with an offset in each, and a transaction that spans them."""
    brokers = Deployment(nodes, segment_bytes=1 << 30)
    brokers.add_topic(TOPIC, partitions)
    client = brokers.coordinator(GROUP)
    offsets: list[Any] = [{"partition_index": index, "committed_offset": 1} for index in range(partitions)]
    offsets[0]["committed_metadata"] = "m" * 4_000
    client.ask(ApiKey.OFFSET_COMMIT, 8, group_id=GROUP, topics=[{"name": TOPIC, "partitions": offsets}])
    client = brokers.coordinator(TRANSACTION)
    me = client.ask(ApiKey.INIT_PRODUCER_ID, 4, transactional_id=TRANSACTION, transaction_timeout=60_000)
    client.ask(
        ApiKey.ADD_PARTITIONS_TO_TXN,
        3,
        v3_and_below_transactional_id=TRANSACTION,
        v3_and_below_producer_id=me.producer_id,
        v3_and_below_producer_epoch=me.producer_epoch,
        v3_and_below_topics=[{"name": TOPIC, "partitions": range(partitions)}],
    )
    assert brokers.produce(TOPIC, batch([b"v"] * 100)).error_code is ErrorCode.none
    return brokers


shared = cache(populated)
DESTRUCTIVE = {
    ApiKey.DELETE_TOPICS,
    ApiKey.DELETE_GROUPS,
    ApiKey.OFFSET_DELETE,
    ApiKey.DELETE_RECORDS,
    ApiKey.DELETE_SHARE_GROUP_OFFSETS,
}
VALUES = {
    "acks": -1,
    "records": batch([b"v"]),
    "timeout": 30_000,
    "replica_id": -1,
    "max_bytes": 1 << 20,
    "partition_max_bytes": 1 << 20,
    "resource_type": 2,
    "include_synonyms": True,
    "include_documentation": True,
    "validate_only": True,
    "allow_auto_topic_creation": False,
    "num_partitions": -1,
    "replication_factor": -1,
    "session_timeout": 10_000,
    "rebalance_timeout": 10_000,
    "protocol_type": "consumer",
    "generation_id": -1,
    "member_id": "",
}
"""Field values that take a request past its first checks."""


def value_of(field: FieldSchema, number: int, topic_id: UUID) -> Any:
    """The most expensive value of a field for `number` 0, and another value for each other number."""
    suffix = str(number or "")
    if field.name in VALUES:
        return VALUES[field.name]
    if field.kafka_type == "uuid":
        return UUID(int=number) if number else topic_id
    if field.kafka_type == "string":
        name = GROUP if "group" in field.name else TRANSACTION if "transactional" in field.name else TOPIC
        return name + suffix
    return (
        number
        if field.kafka_type == "int32" and ("index" in field.name or "partition" in field.name)
        else None
    )


def filled(entity: Any, path: tuple[str, ...], step: int, topic_id: UUID, number: int = 0) -> dict[str, Any]:
    """Fields with `ITEMS` items in the array at `path`. Other arrays are null (meaning all), or have one item."""
    fields: dict[str, Any] = {}
    for field in fields_of(entity):
        is_on_path = path[:1] == (field.name,)
        if field.tag is not None or (field.nullable and field.is_array and not is_on_path):
            fields |= {} if field.tag is not None else {field.name: None}
        elif field.is_array:
            numbers = [at * step for at in range(ITEMS)] if is_on_path and len(path) == 1 else [0]
            if field.kafka_type == "int8":
                numbers = [number % 128 for number in numbers]
            rest = path[1:] if is_on_path else ()
            fields[field.name] = [
                filled(field.entity, rest, step, topic_id, at)
                if field.entity
                else value_of(field, at, topic_id) or at
                for at in numbers
            ]
        elif field.entity is None and (not field.nullable or field.name in ("name", "records")):
            value = value_of(field, number, topic_id)
            fields |= {} if value is None else {field.name: value}
    return fields


def array_paths(entity: Any) -> Iterator[tuple[str, ...]]:
    for field in fields_of(entity):
        if field.is_array and field.tag is None:
            yield (field.name,)
            if field.entity is not None:
                yield from ((field.name, *rest) for rest in array_paths(field.entity))


def version_of(key: int) -> int:
    """The latest, except where that names a topic both by name and by id, which is rejected at once."""
    return 5 if key == ApiKey.DELETE_TOPICS else APIS[key].max_version


CASES = [
    pytest.param(key, path, id=f"{APIS[key].name}-{'.'.join(path)}")
    for key in HANDLERS
    if not APIS[key].is_private
    for path in array_paths(message_class(key, version_of(key), "request"))
]
ON_THE_LEADER = {
    ApiKey.PRODUCE,
    ApiKey.FETCH,
    ApiKey.LIST_OFFSETS,
    ApiKey.OFFSET_FOR_LEADER_EPOCH,
    ApiKey.DELETE_RECORDS,
    ApiKey.DESCRIBE_PRODUCERS,
    ApiKey.WRITE_TXN_MARKERS,
}


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.soak)])
@pytest.mark.parametrize("step", [0, 1], ids=["repeated", "distinct"])
@pytest.mark.parametrize(("key", "path"), CASES)
def test_a_long_array_does_not_stall_the_loop(key: int, path: tuple[str, ...], step: int, nodes: int) -> None:
    brokers = populated(nodes) if key in DESTRUCTIVE else shared(nodes)
    client, version = brokers.leader(0, TOPIC), version_of(key)
    request, topic_id = message_class(key, version, "request"), client.session._node.topics.get(TOPIC).id
    if key not in ON_THE_LEADER:
        name = coordinator_key(key, filled(request, (), 0, topic_id))
        client = brokers.client() if name is None else brokers.coordinator(name)
    if key not in DESTRUCTIVE:  # the first request of an API imports more schemas
        Probe(brokers, client).run(frame(key, version, **filled(request, (), 0, topic_id)))
    probe = Probe(brokers, client)
    (response,) = probe.run(frame(key, version, **filled(request, path, step, topic_id)))
    assert probe.largest_iteration <= MAX_CALLS
    assert len(response) <= 2_000 * ITEMS if step else len(response) <= 200 * ITEMS


@pytest.mark.parametrize("nodes", NODE_COUNTS)
def test_a_group_that_is_named_200_times_is_listed_once(nodes: int) -> None:
    brokers = populated(nodes, 1_000)
    probe = Probe(brokers, brokers.coordinator(GROUP))
    (response,) = probe.run(frame(ApiKey.OFFSET_FETCH, 8, groups=[{"group_id": GROUP, "topics": None}] * 200))
    (group,) = codec.decode_response(ApiKey.OFFSET_FETCH, 8, response)[1].groups
    assert [one.partition_index for one in group.topics[0].partitions] == list(range(1_000))
    assert probe.largest_iteration <= MAX_CALLS


@pytest.mark.parametrize("nodes", NODE_COUNTS)
def test_a_batch_of_90_000_records_is_validated_and_searched_off_the_loop(nodes: int) -> None:
    brokers = Deployment(nodes, segment_bytes=1 << 30)
    brokers.add_topic(TOPIC)
    records = batch([b""] * 90_000)
    probe = Probe(brokers, brokers.leader(0, TOPIC))
    data = [{"name": TOPIC, "partition_data": [{"index": 0, "records": records}]}]
    probe.run(frame(ApiKey.PRODUCE, 12, acks=-1, timeout=30_000, topic_data=data))
    topic = {"name": TOPIC, "partitions": [{"partition_index": 0, "timestamp": -3}]}
    for repeats, code, offset in ((1, ErrorCode.none, 0), (10, ErrorCode.invalid_request, -1)):
        (response,) = probe.run(frame(ApiKey.LIST_OFFSETS, 7, replica_id=-1, topics=[topic] * repeats))
        (found,) = codec.decode_response(ApiKey.LIST_OFFSETS, 7, response)[1].topics[0].partitions
        assert (found.error_code, found.offset) == (code, offset)
    assert probe.offloaded == 2
    assert probe.largest_iteration <= MAX_CALLS


@pytest.mark.parametrize("nodes", NODE_COUNTS)
def test_pipelined_small_requests_share_the_budget(nodes: int) -> None:
    brokers = shared(nodes)
    probe = Probe(brokers, brokers.client())
    probe.run(frame(ApiKey.METADATA, 12, topics=None) * 20, 20)
    assert probe.largest_iteration <= MAX_CALLS < probe.total_calls


def test_a_large_request_is_forwarded_without_stalling() -> None:
    brokers = shared(3)
    node = next(node for node in brokers.cluster.members if node != brokers.cluster.controller().node_id)
    probe = Probe(brokers, brokers.cluster.client(node))
    probe.run(frame(ApiKey.DELETE_TOPICS, 5, topic_names=["absent"] * 20_000, timeout=30_000))
    assert probe.largest_iteration <= MAX_CALLS


def test_a_transactional_produce_is_verified_without_stalling() -> None:
    brokers = shared(3)
    parts = [
        {"index": 0, "records": batch([b"v"], pid=1 << 40, epoch=0, sequence=0, transactional=True)}
    ] * ITEMS
    probe = Probe(brokers, brokers.leader(0, TOPIC))
    data = [{"name": TOPIC, "partition_data": parts}]
    probe.run(frame(ApiKey.PRODUCE, 12, transactional_id=TRANSACTION, acks=-1, topic_data=data))
    assert probe.largest_iteration <= MAX_CALLS


def test_small_requests_that_decompress_to_much_take_many_iterations() -> None:
    """Decompression runs in native code, which the call count does not see."""
    brokers = Deployment(1)
    brokers.add_topic(TOPIC)
    records = build_batch([Record(None, bytes(1_000_000))], compression=COMPRESSION_ZSTD)
    data = [{"name": TOPIC, "partition_data": [{"index": 0, "records": records}]}]
    before = brokers.scheduler.turns
    Probe(brokers, brokers.leader(0, TOPIC)).run(frame(ApiKey.PRODUCE, 12, acks=1, topic_data=data) * 60, 60)
    assert brokers.scheduler.turns - before >= 30


def test_creating_many_topics_does_not_stall_the_loop() -> None:
    brokers = Deployment(1)
    probe = Probe(brokers, brokers.client())
    topics = [{"name": f"t{number}", "num_partitions": 1, "replication_factor": 1} for number in range(200)]
    probe.run(frame(ApiKey.CREATE_TOPICS, 7, topics=topics, timeout=30_000))
    assert probe.largest_iteration <= MAX_CALLS < probe.total_calls


def test_a_fetch_that_pauses_does_not_miss_a_write() -> None:
    """Some of the writes land after partition 0 was read and before the fetch has registered its waiters."""
    brokers = Deployment(1)
    brokers.add_topic(TOPIC, 3_000)
    brokers.disk(0).flush_delay_ms = 0
    reader, writer = brokers.client(), brokers.client()
    others = [{"partition": index, "partition_max_bytes": 1 << 20} for index in range(1, 3_000)]
    data = [{"name": TOPIC, "partition_data": [{"index": 0, "records": batch([b"v"])}]}]
    for offset in range(5):
        first = {"partition": 0, "fetch_offset": offset, "partition_max_bytes": 1 << 20}
        topics = [{"topic": TOPIC, "partitions": [first, *others]}]
        request = reader.send(
            ApiKey.FETCH, 11, max_wait=30_000, min_bytes=1, max_bytes=1 << 20, topics=topics
        )
        for _ in range(offset):
            brokers.scheduler.run_iteration()
        writer.send(ApiKey.PRODUCE, 12, acks=-1, timeout=30_000, topic_data=data)
        start_ms = brokers.scheduler.now_ms()
        assert reader.wait(request).responses[0].partitions[0].records
        assert brokers.scheduler.now_ms() - start_ms < 1_000
