"""A segment file that was deleted while its node was down is never taken for an empty or a trimmed log."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from storage.segment.format import CorruptLog
from tests.simulation.cleanup.world import World

RECORD = b"k", b"value"


def world_with_a_record(size: int) -> World:
    world = World(size, repair_damaged_replicas=True)
    world.create_topic({})
    world.write(0, RECORD)
    return world


def assert_loss_is_found(world: World, path: str, expected: list) -> None:
    """Kill node 0 and delete a file. A cluster repairs it, and a single broker starts once the file is back."""
    content = world.disk(0).content(path)
    world.disk(0).remove(path)
    if world.is_cluster:
        world.cluster.cut_power(0)
        world.cluster.start(0, reboot=False)
        world.cluster.run_until(world.node(0).replica_manager.faulty, max_ms=2_000)
        world.cluster.run_until(lambda: not world.node(0).replica_manager.faulty())
        world.advance(1_000)
        assert world.read(0) == expected
        return
    with pytest.raises(CorruptLog):
        world.single.kill()
    world.disk(0).replace(path, content)
    world.single.kill()
    assert world.read(0) == expected


@pytest.mark.parametrize("size", [1, 3])
def test_the_only_sealed_segment(size: int) -> None:
    """Nothing else has the end offsets of partitions without records in the active segment."""
    world = world_with_a_record(size)
    world.seal()
    world.advance(100)
    assert_loss_is_found(world, world.paths(0)[0], [RECORD])


@pytest.mark.parametrize("size", [1, 3])
def test_the_active_segment_while_its_parent_has_no_footer(size: int) -> None:
    world = world_with_a_record(size)
    with patch.object(world.partitions(0)[0].log.writer._sealer, "start"):
        assert world.partitions(world.leaders("t")[0])[0].log.roll()
        world.write(0, RECORD)
        world.advance(100)
    assert_loss_is_found(world, world.paths(0)[-1], [RECORD] * 2)


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("seals", [0, 2])
def test_the_first_segment_of_a_range_after_a_split(size: int, seals: int) -> None:
    """The inherited segments must not be removed as leftovers."""
    world = world_with_a_record(size)
    world.split(1)
    world.write(0, RECORD)
    for _ in range(seals):
        world.seal()
    world.advance(100)
    assert_loss_is_found(world, world.partitions(0)[0].log.chain.own_segments[0].path, [RECORD] * 2)
