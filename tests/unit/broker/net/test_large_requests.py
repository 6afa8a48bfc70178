"""Memory and scheduling of large requests.

Their memory is bounded and released in pieces, and their records are not copied. A large Produce request is
appended over several event-loop iterations, so other clients are served meanwhile. Requests on one connection stay
in order.
"""

from __future__ import annotations

import gc
import struct
import threading
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import pytest
from kio.schema.errors import ErrorCode

from broker.net.large_requests import PIECE_BYTES, REST_MS, LargeRequests
from tests.support.sim.node import SimClient, SimNode, batch
from txn.ledger import Ledger, Policy, Resource
from wire import codec
from wire.apis import ApiKey
from wire.codec.header import MAX_OTHER_REQUEST_BYTES
from wire.connection import Connection, ProtocolError
from wire.errors import MalformedRequest
from wire.framing import LARGE_FRAME_BYTES, FrameError, FrameReader

SIZE = LARGE_FRAME_BYTES + PIECE_BYTES + 100


class Turns:
    """A minimal fake event loop. Each call of `run` is one iteration."""

    def __init__(self) -> None:
        self.due: list[tuple[Callable[..., Any], tuple[Any, ...]]] = []

    def call_soon(self, callback: Callable[..., Any], *args: Any) -> None:
        self.due.append((callback, args))

    def call_later(self, delay_ms: float, callback: Callable[..., Any]) -> None:
        assert delay_ms == REST_MS
        self.due.append((callback, ()))

    def run(self) -> None:
        due, self.due = self.due, []
        for callback, args in due:
            callback(*args)


def test_memory_is_released_in_pieces_after_last_view_is_dropped() -> None:
    turns = Turns()
    ledger = Ledger(Policy(limits={Resource.BUFFERED_BYTES: 10 * SIZE}))
    pool = LargeRequests(turns.call_soon, turns.call_later, ledger)
    reader = FrameReader(SIZE, pool.allocate)
    data = bytes(range(256)) * (SIZE // 256 + 1)
    assert reader.feed(struct.pack(">i", SIZE) + data[:1000]) == []
    (frame, other) = reader.feed(data[1000:SIZE] + struct.pack(">i", 1) + b"x")
    assert other == b"x"
    assert frame == data[:SIZE]
    assert frame.readonly
    part = frame[100:200]
    del frame
    assert not turns.due, "the frame is still being scanned"
    assert part == data[100:200]
    assert ledger.total(Resource.BUFFERED_BYTES) == SIZE
    del part
    held = []
    while turns.due:
        assert len(turns.due) == 1
        turns.run()
        held.append(ledger.total(Resource.BUFFERED_BYTES))
    assert held == [*range(SIZE - PIECE_BYTES, 0, -PIECE_BYTES), 0]


def test_memory_is_released_when_another_thread_collects_a_reference_cycle() -> None:
    turns = Turns()
    ledger = Ledger(Policy(limits={Resource.BUFFERED_BYTES: 10 * SIZE}))
    pool = LargeRequests(turns.call_soon, turns.call_later, ledger)
    cycle: list[Any] = [pool.allocate(SIZE)]
    cycle.append(cycle)
    del cycle
    thread = threading.Thread(target=gc.collect)
    thread.start()
    thread.join()
    while turns.due:
        turns.run()
    assert ledger.total(Resource.BUFFERED_BYTES) == 0


def test_total_memory_of_large_requests_is_limited() -> None:
    turns = Turns()
    ledger = Ledger(Policy(limits={Resource.BUFFERED_BYTES: 2 * SIZE}))
    pool = LargeRequests(turns.call_soon, turns.call_later, ledger)
    begin = struct.pack(">i", SIZE)
    first, second, third = (FrameReader(SIZE, pool.allocate) for _ in range(3))
    first.feed(begin)
    second.feed(begin + b"x")
    with pytest.raises(FrameError, match="limit"):
        third.feed(begin)
    with pytest.raises(FrameError):
        third.feed(b"more")
    del first
    while turns.due:
        turns.run()
    FrameReader(SIZE, pool.allocate).feed(begin)


@pytest.mark.parametrize(
    ("api_key", "version", "size", "refused"),
    [
        (ApiKey.PRODUCE, 9, 64 << 20, None),
        (ApiKey.PRODUCE, 0, 64 << 20, "not served"),
        (999, 0, LARGE_FRAME_BYTES + 1, "not served"),
        (ApiKey.OFFSET_COMMIT, 8, MAX_OTHER_REQUEST_BYTES, None),
        (ApiKey.OFFSET_COMMIT, 8, MAX_OTHER_REQUEST_BYTES + 1, "no records"),
    ],
)
def test_large_request_is_checked_by_its_api_key_version_and_size(
    api_key: int, version: int, size: int, refused: str | None
) -> None:
    connection = Connection(max_frame_bytes=100 << 20)
    begin = struct.pack(">ihh", size, api_key, version)
    assert connection.receive(begin[:6]) == []
    if refused is None:
        assert connection.receive(begin[6:]) == []
        assert connection.buffered_bytes == 4
    else:
        with pytest.raises(ProtocolError, match=refused):
            connection.receive(begin[6:])


def parts(records: list[Any]) -> list[dict[str, Any]]:
    return [{"index": index, "records": one} for index, one in enumerate(records)]


def produce(version: int, records: list[Any], topics: tuple[str, ...] = ("t",)) -> bytes:
    """Encode a Produce frame in which each topic has one partition per item of `records`."""
    entity = codec.build_request(
        ApiKey.PRODUCE,
        version,
        None,
        transactional_id=None,
        acks=-1,
        timeout=1000,
        topic_data=[{"name": name, "partition_data": parts(records)} for name in topics],
    )
    return codec.encode_request(ApiKey.PRODUCE, version, 7, "c", entity)


@pytest.mark.parametrize("version", [3, 8, 9, 12])
def test_large_produce_is_decoded_without_copying_records(version: int) -> None:
    large = [bytes([number]) * (3 << 20) for number in range(3)]
    records = [large[0], None, b"", b"small", *large[1:]]
    (request,) = Connection(max_frame_bytes=64 << 20).receive(produce(version, records))
    message = codec.decode_request(ApiKey.PRODUCE, version, request.body)
    (topic,) = message.topic_data
    assert (message.acks, message.transactional_id, topic.name) == (-1, None, "t")
    assert [(part.index, part.records) for part in topic.partition_data] == list(enumerate(records))
    assert topic.partition_data[-1].records.obj is request.body.obj


def test_produce_with_large_non_record_fields_or_truncated_body_is_malformed() -> None:
    frame = produce(9, [b"x"], topics=("t" * 32_000,) * (LARGE_FRAME_BYTES // 32_000 + 1))
    (request,) = Connection(max_frame_bytes=64 << 20).receive(frame)
    with pytest.raises(MalformedRequest, match="beside its records"):
        codec.decode_request(ApiKey.PRODUCE, 9, request.body)
    for cut in (1, 20, LARGE_FRAME_BYTES // 2):
        (request,) = Connection(max_frame_bytes=64 << 20).receive(produce(9, [bytes(6 << 20)]))
        with pytest.raises(MalformedRequest):
            codec.decode_request(ApiKey.PRODUCE, 9, request.body[:-cut])


PARTITIONS = 12
VALUE = bytes(900_000)


def send(client: SimClient, sequence: int, records: int = PARTITIONS) -> int:
    made = [batch(VALUE, producer_id=5, epoch=0, sequence=sequence) for _ in range(records)]
    return client.send(
        ApiKey.PRODUCE,
        9,
        transactional_id=None,
        acks=-1,
        timeout=1000,
        topic_data=[{"name": "t", "partition_data": parts(made)}],
    )


def codes(answer: Any) -> list[ErrorCode]:
    return [part.error_code for topic in answer.responses for part in topic.partition_responses]


def world_of_topic() -> tuple[SimNode, SimClient]:
    world = SimNode()
    client = world.client()
    topic = {
        "name": "t",
        "num_partitions": PARTITIONS,
        "replication_factor": 1,
        "assignments": [],
        "configs": [],
    }
    client.ask(ApiKey.CREATE_TOPICS, 5, topics=[topic], timeout=1000)
    return world, client


def end_offsets(world: SimNode) -> int:
    topic = world.node.topics.get("t")
    assert topic is not None
    return sum(
        world.node.topics.partition(topic, at).log.partition(at).end_offset for at in range(PARTITIONS)
    )


def test_large_produce_yields_to_other_clients_and_keeps_request_order() -> None:
    world, client = world_of_topic()
    other = world.client()
    numbers = [send(client, 0), send(client, 1), send(client, 2, 1)]
    asked = other.send(ApiKey.API_VERSIONS, 2)
    ends = [end_offsets(world)]
    while end_offsets(world) < 2 * PARTITIONS + 1:
        world.scheduler.run_iteration()
        ends.append(end_offsets(world))
        assert asked in other.answers or len(ends) < 4, "others are served meanwhile"
    assert max(after - before for before, after in pairwise(ends)) <= 3
    world.scheduler.run_until(lambda: len(client.answers) == 4)
    assert [set(codes(client.answers[number])) for number in numbers] == [{ErrorCode.none}] * 3


def test_appending_stops_when_connection_is_lost() -> None:
    world, client = world_of_topic()
    send(client, 0)
    world.scheduler.run_iteration()
    appended = end_offsets(world)
    client.session.lost()
    world.scheduler.advance(100)
    assert 0 < appended == end_offsets(world) < PARTITIONS


def test_remaining_batches_are_refused_when_transaction_ends_during_produce() -> None:
    world, client = world_of_topic()
    other = world.client()
    held = other.ask(ApiKey.INIT_PRODUCER_ID, 3, transactional_id="id", transaction_timeout=60_000)
    other.ask(
        ApiKey.ADD_PARTITIONS_TO_TXN,
        3,
        v3_and_below_transactional_id="id",
        v3_and_below_producer_id=held.producer_id,
        v3_and_below_producer_epoch=held.producer_epoch,
        v3_and_below_topics=[{"name": "t", "partitions": list(range(PARTITIONS))}],
    )
    made = [
        batch(VALUE, producer_id=held.producer_id, epoch=held.producer_epoch, sequence=0, transactional=True)
        for _ in range(PARTITIONS)
    ]
    number = client.send(
        ApiKey.PRODUCE,
        9,
        transactional_id="id",
        acks=-1,
        timeout=1000,
        topic_data=[{"name": "t", "partition_data": parts(made)}],
    )
    world.scheduler.run_until(lambda: end_offsets(world) > 0)
    ended = other.send(
        ApiKey.END_TXN,
        3,
        transactional_id="id",
        producer_id=held.producer_id,
        producer_epoch=held.producer_epoch,
        committed=True,
    )
    world.scheduler.run_until(lambda: number in client.answers and ended in other.answers)
    assert other.answers[ended].error_code == ErrorCode.none
    found = codes(client.answers[number])
    accepted = found.count(ErrorCode.none)
    assert 0 < accepted < PARTITIONS
    assert set(found[accepted:]) == {ErrorCode.not_leader_or_follower}
    # The client retries, and that request asks the coordinator.
    topic_data = [{"name": "t", "partition_data": parts(made)[accepted:]}]
    again = client.ask(ApiKey.PRODUCE, 9, transactional_id="id", acks=-1, timeout=1000, topic_data=topic_data)
    assert set(codes(again)) == {ErrorCode.invalid_txn_state}
    assert end_offsets(world) == accepted
