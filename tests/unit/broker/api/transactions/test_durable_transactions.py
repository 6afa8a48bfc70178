"""Producers with a long transaction timeout on a single broker: a power cut does not abort their transactions."""

from __future__ import annotations

import errno
from typing import Any

import pytest

from tests.support.sim.groups import committed
from tests.support.sim.layout import directory_of
from tests.support.sim.node import ConnectionClosed
from tests.support.sim.producer import Producer, list_offset, read_all
from tests.unit.broker.api.transactions.test_multi_producer import World, member
from wire.errors import ErrorCode

OK = ErrorCode.none
LONG_MS = 900_000
VALUES = [b"%d" % number for number in range(60)]

both_protocols = pytest.mark.parametrize("v2", [False, True], ids=["v1", "v2"])


def start(
    *, name: str = "p", v2: bool = True, timeout_ms: int = LONG_MS, **config: Any
) -> tuple[World, Producer]:
    """Start a broker that flushes only what a request waits for, and a producer that has committed once."""
    world = World(flush_linger_ms=3_600_000, **config)
    producer = Producer(world.client(), name, v2=v2, timeout_ms=timeout_ms)
    assert producer.init() is OK
    assert producer.send("t", {2: [b"earlier"]}) == {2: OK}
    assert producer.end() is OK
    return world, producer


def cut_power(world: World, producer: Producer) -> None:
    world.cut_power(keep="none")
    producer.client = world.client()


@both_protocols
@pytest.mark.parametrize("commit", [True, False], ids=["commit", "abort"])
def test_records_and_offsets_survive_a_power_cut_after_every_step(v2: bool, commit: bool) -> None:
    world, producer = start(v2=v2)
    cut_power(world, producer)
    if not v2:
        assert producer.add("t", [0]) is OK
        cut_power(world, producer)
    assert producer.send("t", {0: VALUES}, add=False) == {0: OK}
    cut_power(world, producer)
    assert producer.send("t", {0: [b"more"], 1: [b"other"]}) == {0: OK, 1: OK}
    cut_power(world, producer)
    assert producer.commit_offsets("g", {("t", 0): 7}) is OK
    cut_power(world, producer)
    assert list_offset(world.client(), "t") == 0
    assert producer.end(commit) is OK
    assert read_all(world.client(), "t", 0)[0] == ([*VALUES, b"more"] if commit else [])
    assert read_all(world.client(), "t", 1)[0] == ([b"other"] if commit else [])
    assert committed(world.client(), "g") == ({("t", 0): 7} if commit else {})


@both_protocols
def test_a_commit_can_be_repeated_after_a_power_cut(v2: bool) -> None:
    """Flink repeats the commit of the checkpoint that it restores."""
    world, producer = start(v2=v2)
    producer.send("t", {0: VALUES})
    identity = producer.producer_id, producer.epoch
    assert producer.end() is OK
    cut_power(world, producer)
    producer.producer_id, producer.epoch = identity
    assert producer.end() is OK
    assert read_all(world.client(), "t")[0] == VALUES


@pytest.mark.parametrize(
    ("timeout_ms", "config", "survives"),
    [
        (60_000, {}, False),
        (60_001, {}, True),
        (1_000, {"durable_transaction_threshold_ms": 0}, True),
        (LONG_MS, {"durable_transaction_threshold_ms": LONG_MS}, False),
    ],
)
def test_the_threshold_decides(timeout_ms: int, config: dict[str, int], survives: bool) -> None:
    world, producer = start(timeout_ms=timeout_ms, **config)
    producer.send("t", {0: VALUES})
    cut_power(world, producer)
    assert producer.end() is (OK if survives else ErrorCode.transaction_abortable)
    assert read_all(world.client(), "t")[0] == (VALUES if survives else [])


@pytest.mark.parametrize(("before_ms", "after_ms"), [(LONG_MS, 60_000), (60_000, LONG_MS)])
def test_each_init_producer_id_decides_again(before_ms: int, after_ms: int) -> None:
    world, producer = start(timeout_ms=before_ms)
    producer.timeout_ms = after_ms
    assert producer.init() is OK
    producer.send("t", {0: VALUES})
    cut_power(world, producer)
    assert (producer.end() is OK) is (after_ms == LONG_MS)


@both_protocols
def test_the_timeout_stays_in_force_across_a_power_cut(v2: bool) -> None:
    world, producer = start(v2=v2)
    producer.send("t", {0: VALUES})
    world.scheduler.fast_forward(LONG_MS - 10_000)
    cut_power(world, producer)
    assert list_offset(world.client(), "t") == 0
    world.scheduler.advance(20_000)
    assert read_all(world.client(), "t") == ([], len(VALUES))
    producer.client = world.client()
    assert producer.end() is ErrorCode.producer_fenced


@both_protocols
def test_a_new_producer_aborts_it(v2: bool) -> None:
    world, producer = start(v2=v2)
    producer.send("t", {0: VALUES})
    cut_power(world, producer)
    assert Producer(world.client(), "p", v2=v2, timeout_ms=LONG_MS).init() is OK
    assert producer.end() is ErrorCode.producer_fenced
    assert read_all(world.client(), "t") == ([], len(VALUES))


def test_a_write_is_not_acknowledged_if_its_transaction_cannot_be_recorded() -> None:
    world, producer = start()
    world.disk.fail("flush", world.coordinator_log, error=errno.EIO)
    assert producer.send("t", {0: VALUES})[0].retriable
    assert list_offset(world.client(), "t", committed=False) == 0


@both_protocols
def test_a_failed_write_does_not_abort_what_was_acknowledged_before(v2: bool) -> None:
    """Another producer's write fails, which takes the topic's log offline until the broker restarts."""
    world, producer = start(v2=v2)
    other = Producer(world.client(), "other", timeout_ms=LONG_MS)
    other.init()
    producer.send("t", {0: VALUES})
    world.disk.fail("flush", directory_of(world), error=errno.EIO)
    assert other.send("t", {0: [b"fails"]}) == {0: ErrorCode.kafka_storage_error}
    producer.end_request(True)  # It waits for the vote of the failed range.
    world.scheduler.advance(1_000)
    cut_power(world, producer)
    assert producer.end() is OK
    assert read_all(world.client(), "t")[0] == VALUES


@both_protocols
def test_a_commit_that_meets_a_full_disk_can_be_repeated(v2: bool) -> None:
    world, producer = start(v2=v2)
    producer.send("t", {0: VALUES})
    world.disk.fail("write", world.coordinator_log, error=errno.ENOSPC, times=3)
    with pytest.raises(ConnectionClosed):  # The outcome is unknown, so the broker reports none.
        producer.end()
    cut_power(world, producer)
    assert producer.end() is OK
    assert read_all(world.client(), "t")[0] == VALUES


def test_a_member_of_a_multi_producer_transaction_stays_a_member_across_a_power_cut() -> None:
    world, producer = start(name="s#p")
    enlisted = member(producer)
    assert world.enlist(producer).error == 0
    cut_power(world, producer)
    assert producer.send("t", {0: VALUES}) == {0: OK}
    assert producer.end() is OK
    assert read_all(world.client(), "t")[0] == [], "a vote must not commit"
    assert world.commit(enlisted).error == 0
    assert read_all(world.client(), "t")[0] == VALUES
