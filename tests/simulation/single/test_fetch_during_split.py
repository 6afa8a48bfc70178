"""A single broker reports an unknown last stable offset only to a Fetch that overlaps a split or merge."""

from __future__ import annotations

from tests.simulation.actors.actor import fetch_fields
from tests.support.sim.layout import directory_of, start_split
from tests.support.sim.node import SimNode
from tests.support.sim.producer import Producer, create_topic, fetch_one, read_all
from wire.apis import ApiKey
from wire.errors import ErrorCode


def test_only_a_fetch_that_overlaps_a_split_gets_no_last_stable_offset() -> None:
    world = SimNode()
    producer = Producer(world.client(), "p")
    producer.init()
    for topic in ("t", "slow"):
        create_topic(world.client(), topic, 12)
        assert producer.send(topic, {0: [b"a"], 1: [b"b"]}) == {0: ErrorCode.none, 1: ErrorCode.none}
    # The transaction stays prepared in "t" while its other participant flushes.
    slow = directory_of(world, "slow")
    world.disk.flush_delay_ms = lambda path: 2_000 if path.startswith(slow) else 1
    end = producer.end_request(True)
    world.scheduler.advance(50)
    assert fetch_one(world.client(), "t", 0).last_stable_offset == 0

    # One child is elected while a Fetch waits at the other's read barrier, and the Fetch has no time for a second one.
    fields = fetch_fields("t", {0: 0, 1: 0}, committed=True, max_wait_ms=0, max_bytes=1 << 20)
    fetches = []

    def send_fetches(iterations: int) -> None:
        client = world.client()
        fetches.append((client, client.send(ApiKey.FETCH, 11, **fields)))
        if iterations > 1:
            world.scheduler.call_soon(send_fetches, iterations - 1)

    split = start_split(world, 1)
    for delay_ms in range(30):
        world.scheduler.call_later(delay_ms, send_fetches, 10)
    world.scheduler.advance(50)
    split.done()
    parts = [part for client, number in fetches for part in client.wait(number).responses[0].partitions]
    assert {part.last_stable_offset for part in parts if part.error_code is ErrorCode.none} == {0, -1}
    assert not any(part.records for part in parts)

    assert fetch_one(world.client(), "t", 0).last_stable_offset == 0
    assert producer.take_end(producer.client.wait(end)) is ErrorCode.none
    assert read_all(world.client(), "t", 0)[0] == [b"a"]
