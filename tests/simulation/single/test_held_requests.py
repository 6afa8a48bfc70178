"""Events wake the requests that wait for a range. A single broker has no heartbeats that could hide a missing one."""

from __future__ import annotations

from unittest.mock import patch

from broker.api.waits import MAX_HELD_MS
from broker.replicas.changes import WAKE_INTERVAL_MS
from tests.support.sim.deployment import listed, produced, send_list_offsets, send_produce
from tests.support.sim.layout import replicas, start_split
from tests.support.sim.node import SimNode, batch
from tests.support.sim.producer import Producer, create_topic
from wire.errors import ErrorCode

FLUSH_MS = 200


def test_requests_wait_for_a_split_without_polling_and_continue_when_it_ends() -> None:
    world = SimNode()
    writer, reader, view = world.client(), world.client(), world.member.view
    create_topic(writer, "t", 12)
    parent = replicas(world)[0]
    world.disk.flush_delay_ms = lambda _: FLUSH_MS
    start_split(world, 1)
    world.scheduler.run_until(lambda: parent.is_retiring)
    with patch.object(view, "is_held_for_split_or_merge", wraps=view.is_held_for_split_or_merge) as is_held:
        write, read = send_produce(writer, "t", batch(b"v")), send_list_offsets(reader, "t", -1)
        world.scheduler.run_until(
            lambda: (
                view.has_committed_in_term(world.topics.get("t").partitions[0])
                and replicas(world)[0] is not parent
            )
        )
    assert 2 < is_held.call_count < 50
    world.scheduler.advance(FLUSH_MS + 2 * WAKE_INTERVAL_MS)
    assert produced(writer.answers[write]).error_code is ErrorCode.none
    assert listed(reader.answers[read]).error_code is ErrorCode.none


def test_a_write_that_cannot_join_its_transaction_is_answered_at_the_deadline() -> None:
    world = SimNode()
    create_topic(world.client(), "t", 1)
    producer = Producer(world.client(), "p")
    producer.init()
    began_ms = world.scheduler.monotonic_ms()
    with patch.object(world.member.view, "group_has_committed_in_term", return_value=False):
        assert producer.send("t", {0: [b"a"]})[0] is not ErrorCode.none
    assert MAX_HELD_MS <= world.scheduler.monotonic_ms() - began_ms <= MAX_HELD_MS + WAKE_INTERVAL_MS
