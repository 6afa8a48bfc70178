"""Each partition has its own retention, although partitions share segment files."""

from __future__ import annotations

import pytest

from tests.simulation.cleanup.world import SEGMENT_BYTES, World
from tests.support.sim.producer import list_offset
from wire.errors import ErrorCode

BUDGET = SEGMENT_BYTES
SMALL = (b"small", b"s" * 50)


def size_of(records: list) -> int:
    return sum(len(value) for _, value in records)


def test_each_partition_has_its_own_size_budget(world: World) -> None:
    world.create_topic({"retention.bytes": BUDGET}, partitions=6)
    world.write(1, SMALL)
    world.fill(0, 12 * BUDGET)
    world.advance(3_000)
    for _ in range(2):
        assert world.read(1) == [SMALL]
        assert BUDGET - 1_000 <= size_of(world.read(0)) <= BUDGET + SEGMENT_BYTES + 16_000
        assert all(world.sealed_bytes(node) < 3 * BUDGET for node in world.nodes), "the space is given back"
        world.assert_files_are_valid()
        world.restart()


def test_a_trickle_beside_a_busy_partition_does_not_pile_up_files(world: World) -> None:
    world.create_topic({"retention.bytes": BUDGET})
    trickle = [(b"k", b"%d" % number) for number in range(20)]
    for record in trickle:
        world.write(1, record)
        world.fill(0, 5 * 16_000)
    world.advance(3_000)
    assert all(len(world.paths(node)) <= 7 for node in world.nodes)
    world.assert_files_are_valid()
    world.restart()
    assert world.read(1) == trickle
    assert list_offset(world.leader(1), "t", 1, at=0) == 0
    assert list_offset(world.leader(0), "t", 0, at=0) == world.log_start(0) > 0


def test_aborted_records_stay_aborted_when_their_segments_are_rewritten(world: World) -> None:
    world.create_topic({"retention.bytes": BUDGET})
    producer = world.transaction()
    for number in range(12):
        world.write(1, (b"k", b"%d" % number), producer=producer)
        assert producer.end(commit=number != 6) is ErrorCode.none
        world.fill(0, 5 * 16_000)
    world.advance(3_000)
    assert all(world.sealed_bytes(node) < 4 * BUDGET for node in world.nodes)
    world.restart()
    assert world.read(1) == [(b"k", b"%d" % number) for number in range(12) if number != 6]
    assert len(world.read(1, committed=False)) == 12


@pytest.mark.parametrize("obstacle", ["future timestamp", "open transaction"])
@pytest.mark.parametrize("limit", [{"retention.ms": 2_000}, {"retention.bytes": 0}], ids=["age", "size"])
def test_one_partition_does_not_hold_back_another(world: World, obstacle: str, limit: dict) -> None:
    world.create_topic(limit)
    producer = world.transaction() if obstacle == "open transaction" else None
    world.write(1, SMALL, producer=producer, timestamp=world.scheduler.now_ms() + 50 * 60_000)
    world.fill(0, 10 * 16_000)
    world.advance(5_000)
    assert world.log_start(0) == 10
    assert not world.is_on_disk(b"x" * 100)
    if producer is not None:
        assert world.log_start(1) == 0, "an open transaction is never deleted"
    if "retention.ms" in limit:
        assert producer is None or producer.end() is ErrorCode.none
        world.restart()
        assert world.read(1) == [SMALL]


def test_an_idle_partition_expires_while_its_neighbour_keeps_the_segment_active(world: World) -> None:
    world.create_topic({"retention.ms": 2_000})
    world.write(1, SMALL)
    for _ in range(8):
        world.write(0, SMALL)
        world.advance(400)
    assert (world.log_start(0), world.log_start(1)) == (0, 1)
    world.write(1, (b"next", b"1"))
    assert world.read(1) == [(b"next", b"1")]


@pytest.mark.parametrize("older_neighbour", [False, True])
@pytest.mark.parametrize("sealed", [False, True])
def test_records_without_a_timestamp_are_aged_from_their_append(
    world: World, older_neighbour: bool, sealed: bool
) -> None:
    world.create_topic({"retention.ms": 3_000})
    world.advance(3_500)
    if older_neighbour:
        world.write(0, (b"old", b"1"), timestamp=world.scheduler.now_ms() - 2_000)
    world.write(0, SMALL, timestamp=-1)
    if sealed:
        world.seal()
    world.advance(2_800)
    assert SMALL in world.read(0)
    world.advance(1_500)
    assert world.read(0) == []


def test_a_restart_does_not_make_records_without_a_timestamp_look_old(world: World) -> None:
    world.create_topic({"retention.ms": 5_000})
    world.write(0, (b"old", b"1"), timestamp=world.scheduler.now_ms() - 4_000)
    world.write(0, SMALL, timestamp=-1)
    world.seal()
    world.restart()
    world.advance(1_500)
    assert SMALL in world.read(0)
    world.advance(5_000)
    assert world.read(0) == []


def test_delete_records_frees_a_segment_that_another_partition_shares(world: World) -> None:
    world.create_topic({})
    world.write(1, SMALL)
    world.fill(0, 3 * 16_000)
    world.delete_records(0, -1)
    world.advance(3_000)
    assert not world.is_on_disk(b"x" * 100)
    world.restart()
    assert (world.log_start(0), world.read(1)) == (3, [SMALL])
    world.write(0, SMALL)
    assert world.read(0) == [SMALL]


def test_retention_limits_do_not_apply_without_the_delete_policy(world: World) -> None:
    world.create_topic({"cleanup.policy": "compact", "retention.ms": 100, "retention.bytes": 0})
    world.write(0, SMALL)
    world.seal()
    world.advance(2_000)
    assert world.read(0) == [SMALL]


@pytest.mark.parametrize("steps", range(0, 60, 4))
def test_a_power_cut_during_a_trim_loses_nothing(steps: int) -> None:
    for size in (1, 3) if steps % 12 == 0 else (1,):
        world = World(size)
        world.create_topic({"retention.bytes": BUDGET})
        for _ in range(6):
            world.write(1, SMALL)
            world.fill(0, 5 * 16_000)
        world.scheduler.run_until(lambda world=world: len(world.paths(0, ".1.seg")) > 0)
        world.advance(steps * (5 if world.is_cluster else 0.25))
        start = world.partitions(0)[0].log_start_offset
        world.restart()
        world.advance(2_000)
        assert world.read(1) == [SMALL] * 6
        assert len(world.read(0)) == 30 - world.log_start(0) <= 30 - start
        world.assert_files_are_valid()
