"""A full disk refuses writes, loses nothing, and needs no restart."""

from __future__ import annotations

import errno

import pytest

from broker.replicas.raft.metadata_log import PREALLOCATE_BYTES
from broker.replicas.retention.cleanup import HURRIED_INTERVAL_MS
from tests.simulation.cleanup.world import World
from tests.simulation.cluster.harness.sim_ranges import topic_replicas
from tests.support.sim.deployment import send_produce
from tests.support.sim.disk import TOTAL_BYTES
from tests.support.sim.node import batch
from txn.store import Put
from wire.errors import ErrorCode

RESERVE_BYTES = 256 << 20
LARGE = b"x" * 200_000
"""More than a segment has preallocated."""


def produce(world: World, value: bytes = LARGE) -> ErrorCode:
    return world.produce("t", batch(value)).error_code


def values(world: World) -> list[bytes | None]:
    return [value for _, value in world.read(0)]


def fill_disk(world: World, node: int, how: str) -> None:
    if how == "statvfs":
        world.disk(node).free_bytes = RESERVE_BYTES // 4
    else:
        world.disk(node).fail("allocate", ".seg", error=errno.EDQUOT, times=1 << 30)
        world.disk(node).fail("allocate", "disk-probe", error=errno.EDQUOT, times=1 << 30)


def free_disk(world: World, node: int) -> None:
    world.disk(node).free_bytes = TOTAL_BYTES
    world.disk(node).stop_failing()


def test_writes_are_refused_before_the_disk_is_full_and_resume(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    world.create_topic({})
    assert produce(world) is ErrorCode.none
    world.advance(100)
    for node in world.nodes:
        world.disk(node).free_bytes = RESERVE_BYTES + 1_000
    for _ in range(5):
        assert produce(world) is ErrorCode.kafka_storage_error
        world.advance(1_500)
    assert caplog.text.count("The disk is full") == len(world.nodes)
    leaders = set()
    for _ in range(4):
        world.advance(600)
        leaders.add(world.leaders("t")[0])
    assert len(leaders) == 1, "leadership is not transferred when no node has space"
    assert values(world) == [LARGE]
    world.delete_records(0, -1)
    world.advance(2_500)
    assert not world.is_on_disk(LARGE), "deletion works on a full disk"
    for node in world.nodes:
        free_disk(world, node)
    assert produce(world) is ErrorCode.none
    world.advance(1_000)
    assert caplog.text.count("has space again") == len(world.nodes)
    assert values(world) == [LARGE]


@pytest.mark.parametrize("how", ["statvfs", "quota"])
def test_a_full_leader_gives_up_its_leadership_and_catches_up_later(how: str) -> None:
    world = World(3)
    world.create_topic({"segment.bytes": 1 << 24})
    full = world.leaders("t")[0]
    fill_disk(world, full, how)
    assert produce(world) is ErrorCode.kafka_storage_error
    for _ in range(4):
        world.advance(2_000)
        assert world.leaders("t")[0] not in (full, -1)
        assert produce(world) is ErrorCode.none
    assert world.partitions(full)[0].end_offset == 0
    free_disk(world, full)
    world.advance(2_000)
    assert values(world) == [LARGE] * 4


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_replica_whose_write_fails_for_lack_of_space_rejoins(role: str) -> None:
    """On a copy-on-write file system even preallocated space can run out."""
    world = World(3)
    world.create_topic({})
    assert produce(world, b"before") is ErrorCode.none
    leader = world.leaders("t")[0]
    full = leader if role == "leader" else (leader + 1) % 3
    fill_disk(world, full, "statvfs")
    world.disk(full).fail("write", ".seg", error=errno.ENOSPC)
    acknowledged = produce(world, b"during") is ErrorCode.none
    world.advance(3_000)
    (hosted,) = topic_replicas(world.node(full)).values()
    assert hosted.has_failed
    assert produce(world, b"after") is ErrorCode.none
    free_disk(world, full)
    world.advance(3_000)
    assert not hosted.has_failed
    found = values(world)
    assert found == [b"before", b"during", b"after"] or (not acknowledged and found == [b"before", b"after"])


def test_a_replica_whose_flush_fails_becomes_suspect() -> None:
    """The kernel may drop the pages, so the replica's vote must not vouch for entries that it reported as written."""
    world = World(3)
    world.create_topic({})
    assert produce(world, b"before") is ErrorCode.none
    world.advance(100)
    follower = (world.leaders("t")[0] + 1) % 3
    manager = world.node(follower).replica_manager
    (group,) = (number for number, one in manager.hosted.items() if not one.record.holds_shards)
    assert not manager._hard_states.state(group).suspect
    world.disk(follower).fail("flush", ".seg")
    assert produce(world, b"during") is ErrorCode.none
    world.cluster.run_until(lambda: manager.hosted[group].has_failed)
    world.advance(100)
    assert manager._hard_states.state(group).suspect


def test_a_cleanup_job_leaves_the_reserve_alone_and_removes_its_files(world: World) -> None:
    world.create_topic({"cleanup.policy": "compact", "min.compaction.lag.ms": 1_000})
    world.write(0, (b"k", b"old"), (b"k", b"new"))
    world.seal()
    world.advance(100)
    before = world.paths(0)
    fill_disk(world, 0, "statvfs")
    world.advance(2_500)
    assert "disk_reserve_bytes" in world.node(0).cleanup.problems[0]
    world.scheduler.run_until(lambda: world.node(0).replica_manager.cleaning is None)
    assert world.paths(0) == before
    free_disk(world, 0)
    world.advance(1_500)
    assert world.read(0) == [(b"k", b"new")]
    assert world.node(0).cleanup.problems == []


@pytest.mark.parametrize("size", [1, 3])
def test_a_lower_retention_frees_a_full_disk_without_waiting_for_the_next_check(size: int) -> None:
    world = World(size, retention_check_interval_ms=3_600_000)
    world.create_topic({})
    assert produce(world) is ErrorCode.none
    world.advance(100)
    for node in world.nodes:
        world.disk(node).free_bytes = RESERVE_BYTES + 1_000
    assert produce(world) is ErrorCode.kafka_storage_error
    world.advance(1_000)
    world.alter({"retention.bytes": 0})
    world.advance(3 * HURRIED_INTERVAL_MS)
    assert not world.is_on_disk(LARGE)


def test_a_full_follower_frees_its_disk_although_it_takes_no_entries() -> None:
    """This is why log starts are metadata. As entries of the range, they would follow the records that it refuses."""
    world = World(3)
    world.create_topic({})
    for value in (b"oldest", b"older"):
        world.write(0, (b"k", value))
        world.seal()
    world.advance(100)
    full = (world.leaders("t")[0] + 1) % 3
    replica, oldest = world.partitions(full)[0].log, world.paths(full)[0]
    last_index = replica.last_index
    fill_disk(world, full, "statvfs")
    assert produce(world) is ErrorCode.none
    world.delete_records(0, 1)
    world.cluster.run_until(lambda: not world.disk(full).exists(oldest), max_ms=5_000)
    assert replica.last_index == last_index


@pytest.mark.parametrize("acks", [-1, 1])
def test_full_followers_free_their_disks_although_their_range_can_commit_nothing(acks: int) -> None:
    """As an entry of the range, the log start would wait for the space that only it can free."""
    world = World(3)
    world.create_topic({})
    for value in (b"oldest", b"older"):
        world.write(0, (b"k", value))
        world.seal()
    leader = world.leaders("t")[0]
    replica = world.partitions(leader)[0].log
    for node in set(world.nodes) - {leader}:
        fill_disk(world, node, "statvfs")
    committed = replica.commit_index
    send_produce(world.client(leader), "t", batch(LARGE), acks=acks)
    world.advance(100)
    world.delete_records(0, 1)
    world.advance(500)
    assert not world.is_on_disk(b"oldest")
    assert replica.commit_index == committed < replica.last_index


@pytest.mark.parametrize("needs", ["a new segment", "a longer segment"])
def test_a_follower_without_room_for_the_metadata_keeps_running_and_catches_up(needs: str) -> None:
    world = World(3)
    full = (world.controller + 1) % 3
    leader, follower = (world.node(node).metadata for node in (world.controller, full))
    fill_disk(world, full, "quota")
    if needs == "a new segment":
        leader.snapshot()
    else:
        for _ in range(20):
            leader.store.apply([Put("/filler", bytes(PREALLOCATE_BYTES // 16))])
    world.advance(1_000)
    assert follower.log.last_index < leader.log.replica.commit_index
    assert world.node(full).replica_manager.disk_guard.is_full
    free_disk(world, full)
    world.cluster.run_until(lambda: follower.log.last_index == leader.log.last_index, max_ms=5_000)
