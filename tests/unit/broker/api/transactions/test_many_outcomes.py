"""The aborted ranges of a topic are forgotten with its records, and those of other topics are not."""

from __future__ import annotations

import pytest

from tests.support.sim.admin import SET, TOPIC, change, delete_records, delete_topic, run_iterations
from tests.support.sim.internals import header_count
from tests.support.sim.layout import (
    aborted_ranges,
    directory_of,
    seal,
    segments_with_records,
    topic_directories,
)
from tests.support.sim.node import SimNode
from tests.support.sim.producer import Producer, create_topic, list_offset, read_all
from wire.errors import ErrorCode

RECORDS = 60


@pytest.fixture
def world() -> SimNode:
    """Topic "t" has a sealed segment with many aborted ranges. The topic "other" must stay unaffected."""
    world = SimNode(retention_check_interval_ms=1_000, compaction_interval_ms=1_000)
    create_topic(world.client(), "t")
    create_topic(world.client(), "other")
    producer = Producer(world.client(), "p")
    producer.init()
    for number in range(RECORDS):
        producer.send("t", {0: [b"%d" % number]})
        if number < 3:
            producer.send("other", {0: [b"%d" % number]})
        producer.end(commit=number == 2)
    world.scheduler.advance(5_000)
    assert aborted_ranges(world) == RECORDS - 1
    seal(world)
    return world


def assert_others_are_unaffected(world: SimNode) -> None:
    assert aborted_ranges(world, "other") == 2
    assert read_all(world.client(), "other")[0] == [b"2"]
    assert header_count(world) == 0


def test_deleting_the_records(world: SimNode) -> None:
    assert delete_records(world.client(), "t", {0: RECORDS - 10}) == {0: (ErrorCode.none, RECORDS - 10)}
    for _ in range(2):
        assert aborted_ranges(world) == 10
        assert read_all(world.client(), "t") == ([], RECORDS)
        world.kill()
    assert_others_are_unaffected(world)


def test_retention(world: SimNode) -> None:
    assert change(world.client(), TOPIC, "t", [("retention.bytes", SET, "0")])[0] is ErrorCode.none
    world.scheduler.advance(5_000)
    assert list_offset(world.client(), "t", at=-2) == RECORDS
    assert aborted_ranges(world) == segments_with_records(world) == 0
    assert_others_are_unaffected(world)


@pytest.mark.parametrize("turn", [1, 3, 7, 100])
def test_deleting_the_topic_is_completed_after_a_crash(world: SimNode, turn: int) -> None:
    assert delete_topic(world.client(), "t") is ErrorCode.none
    run_iterations(world, turn)
    world.cut_power(keep="none") if turn == 3 else world.kill()
    world.scheduler.advance(5_000)
    assert topic_directories(world) == [directory_of(world, "other")]
    assert_others_are_unaffected(world)
