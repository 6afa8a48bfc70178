"""A transaction must end although a timer, a deletion or a full disk comes at an unlucky moment."""

from __future__ import annotations

import errno
from unittest.mock import patch

import pytest

from tests.support.sim import layout
from tests.support.sim.node import SimNode
from tests.support.sim.producer import Producer, create_topic, list_offset, read_all
from txn.coordinator.admission import Admission
from txn.messages import Join, SendToParticipant
from wire.errors import ErrorCode

OK = ErrorCode.none


def started(timeout_ms: int = 60_000) -> tuple[SimNode, Producer]:
    world = SimNode()
    producer = Producer(world.client(), "x", timeout_ms=timeout_ms)
    create_topic(producer.client, "t")
    assert producer.init() is OK
    return world, producer


def test_transaction_times_out_if_the_timer_fires_between_its_join_and_its_record() -> None:
    world, producer = started(timeout_ms=1_000)
    assert producer.send("t", {0: [b"committed"]}) == {0: OK}
    assert producer.end() is OK
    world.scheduler.advance(500)
    transactions, on_join = world.coordinator_of("x").table, Admission.on_join

    def then_the_timer(joins: Admission, join: Join, reply: SendToParticipant) -> None:
        on_join(joins, join, reply)
        transactions._timer.cancel()  # The timer of the first transaction fires now instead.
        transactions._expire()

    with patch.object(Admission, "on_join", then_the_timer):
        assert producer.send("t", {0: [b"abandoned"]}) == {0: OK}
    world.scheduler.advance(1_500)
    assert list_offset(producer.client, "t") == 2
    assert read_all(producer.client, "t")[0] == [b"committed"]


def test_participant_is_not_located_between_the_deletion_of_its_range_and_of_its_topic() -> None:
    world, producer = started()
    assert producer.send("t", {0: [b"a"]}) == {0: OK}
    (transaction,) = world.coordinator_of("x").table
    (joined,) = transaction.joined.values()
    world.topics.range_is(joined.id, None)
    world.topics.settle()
    assert world.member.transactions.exchange.locate(joined) is None


@pytest.mark.parametrize("commit", [True, False], ids=["commit", "abort"])
def test_end_of_a_transaction_waits_for_disk_space_and_the_range_stays_readable(commit: bool) -> None:
    world, producer = started()
    (replica,) = layout.replicas(world)
    before = replica.active.end
    assert producer.send("t", {0: [bytes(10_000)]}) == {0: OK}
    overhead = replica.active.end - before - 10_000
    while (room := replica.active.allocated - replica.active.end) > 10:
        size = 100_000 if room > 200_000 else room - overhead - 5
        assert producer.send("t", {0: [bytes(size)]}) == {0: OK}
    world.disk.fail("allocate", replica.directory, error=errno.ENOSPC, times=10**6)
    request = producer.end_request(commit)
    world.scheduler.advance(3_000)
    assert replica.state == "OPEN"
    written = read_all(world.client(), "t", committed=False)[0]
    world.disk.stop_failing()
    assert producer.client.wait(request).error_code is OK
    assert read_all(producer.client, "t")[0] == (written if commit else [])
