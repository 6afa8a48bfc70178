"""A node that is behind its leader's log start copies sealed segments, of a range or of the metadata."""

from __future__ import annotations

import pytest

from broker.cli.offline.check import check_node
from broker.cli.offline.stopped_node import Metadata
from broker.metadata.data_directory import METADATA_DIRECTORY
from storage.log.replicated.install_snapshot import is_taking_over
from tests.simulation.cleanup.world import World
from txn import keys


def damage(world: World, node: int, path: str, text: bytes) -> None:
    world.disk(node).overwrite(path, world.disk(node).content(path).index(text), b"\xff")


def behind_the_metadata() -> tuple[World, int]:
    """Return a cluster and a stopped node. Only a snapshot can tell that node of the topic "t"."""
    world = World(3)
    behind = (world.controller + 1) % 3
    world.cluster.cut_power(behind)
    world.advance(1_000)
    world.create("t", assignment=[[world.controller]])
    metadata = world.cluster.controller().metadata
    created_at = metadata.view.get(keys.topic("t")).version
    while metadata.log.first_index <= created_at:
        metadata.snapshot()
        world.advance(100)
    return world, behind


def assert_catches_up(world: World, node: int) -> None:
    world.cluster.start(node)
    world.cluster.run_until(lambda: world.node(node).has_started, max_ms=10_000)
    key = keys.topic("t")
    assert world.node(node).metadata.view.get(key) == world.cluster.controller().metadata.view.get(key)


def test_the_metadata_is_copied_from_a_follower_if_the_leader_has_a_damaged_segment() -> None:
    world, behind = behind_the_metadata()
    path = world.cluster.controller().metadata.log.replica.segments[0].path
    damage(world, world.controller, path, keys.topic("t").encode())
    assert_catches_up(world, behind)


@pytest.mark.parametrize("keep", ["none", "all"])
def test_a_power_cut_during_the_switch_leaves_the_old_metadata_or_the_new(keep: str) -> None:
    world, behind = behind_the_metadata()
    world.cluster.start(behind)
    world.cluster.run_until(lambda: is_taking_over(world.disk(behind), METADATA_DIRECTORY))
    world.cluster.cut_power(behind)
    disk = world.cluster.disks[behind] = world.disk(behind).crash(0, keep=keep)
    assert not [finding for finding in check_node(disk) if finding.damaged]
    assert (keys.topic("t") in Metadata(disk).records) == (keep == "all")
    assert_catches_up(world, behind)


def test_a_range_is_copied_from_a_follower_if_the_leader_has_a_damaged_segment() -> None:
    world = World(3)
    world.create_topic({})
    leader = world.leaders("t")[0]
    behind = next(node for node in world.nodes if node not in (leader, world.controller))
    world.cluster.cut_power(behind)
    for value in (b"deleted", b"the value"):
        world.write(0, (b"k", value))
        world.seal()
    world.delete_records(0, 1)
    world.advance(100)
    damage(world, leader, world.paths(leader)[0], b"the value")
    world.cluster.start(behind)
    world.cluster.whole()
    assert b"the value" in world.disk(behind).content(world.paths(behind)[0])
