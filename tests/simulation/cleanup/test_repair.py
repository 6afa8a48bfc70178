"""A damaged replica is rebuilt from its peers, and does not vote before that."""

from __future__ import annotations

import errno
from typing import Any
from unittest.mock import DEFAULT, patch

import pytest

from broker.coordinator.trimming import Trimmer
from broker.metadata.fatal import Fatal
from broker.monitoring.problems import Kind
from broker.replicas.integrity import rebuild
from broker.replicas.raft.metadata_barrier import MetadataBarrier
from raftish.core.messages import AppendRequest, VoteResponse
from raftish.tasks import Task
from tests.simulation.cleanup.world import World
from tests.simulation.cluster.harness.sim_ranges import (
    SimRanges,
    Writer,
    topic_ranges,
    topic_replicas,
    values_in,
    write_more,
)
from tests.simulation.cluster.harness.sim_recovery import go_on_alone
from tests.support.campaigns import campaign_size
from tests.support.sim.producer import fetch_one
from tests.support.sim.world import nothing_is_lost
from wire.errors import ErrorCode

RECORDS = [(b"k", b"value-%02d" % number) for number in range(8)]


def cluster(**config: Any) -> World:
    """The first four records are in a sealed segment and the others in the active one."""
    world = World(3, repair_damaged_replicas=True, **config)
    world.create_topic({})
    world.create_topic({}, name="other")
    for number, record in enumerate(RECORDS):
        world.write(0, record)
        if number == 3:
            world.seal()
        world.advance(50)
    return world


def flip(world: World, node: int, text: bytes, paths: list[str]) -> None:
    disk = world.disk(node)
    path = next(path for path in paths if text in disk.content(path))
    disk.overwrite(path, disk.content(path).index(text), b"\xff")


def replica_of(world: World, node: int) -> Any:
    return next(one for one in world.node(node).replica_manager.hosted.values() if one.record.topic == "t")


def stop_flip_start(world: World, node: int, text: bytes) -> None:
    paths = world.paths(node)
    world.cluster.cut_power(node)
    flip(world, node, text, paths)
    world.cluster.start(node)
    world.cluster.run_until(lambda: len(topic_replicas(world.node(node))) == 2)
    world.cluster.run_until(lambda: replica_of(world, node).damage is not None)


def assert_repaired(world: World, expected: list) -> None:
    world.cluster.run_until(
        lambda: all(
            (one := replica_of(world, node)).damage is None
            and not one.has_failed
            and not world.node(node).rebuilds.groups
            for node in world.nodes
        )
    )
    world.advance(1_000)
    world.write(0, (b"k", b"after"))
    assert world.read(0) == [*expected, (b"k", b"after")]
    world.assert_files_are_valid()
    world.restart()
    assert world.read(0) == [*expected, (b"k", b"after")]


@pytest.mark.parametrize("text", [b"value-05", b"SEALOGSG", b"SEALOGFT"], ids=["active", "header", "trailer"])
def test_damage_found_at_startup_is_repaired_while_other_ranges_serve(text: bytes) -> None:
    world = cluster()
    node = (world.leaders("t")[0] + 1) % 3
    if text == b"SEALOGFT":
        # Without its trailer the segment only looks unsealed, so damage an entry too.
        flip(world, node, b"value-01", world.paths(node))
    stop_flip_start(world, node, text)
    assert replica_of(world, node).range is None
    world.write(0, (b"k", b"meanwhile"))
    world.write(0, (b"k", b"1"), name="other")
    assert world.read(0, name="other") == [(b"k", b"1")]
    assert_repaired(world, [*RECORDS, (b"k", b"meanwhile")])


def restart_without(world: World, node: int, path: str) -> None:
    world.cluster.cut_power(node)
    if world.disk(node).exists(path):
        world.disk(node).remove(path)
        world.disk(node).flush_dir(path.rpartition("/")[0])
    world.cluster.start(node)
    world.advance(5_000)


def test_a_replica_that_lacks_its_oldest_segment_is_repaired() -> None:
    world = cluster()
    world.seal()
    leader = world.leaders("t")[0]
    restart_without(world, leader, world.paths(leader)[0])
    assert_repaired(world, RECORDS)


def test_a_replica_that_lacks_its_oldest_segment_takes_no_part_before_the_node_has_caught_up() -> None:
    """Until then the node cannot tell the loss from retention. As a leader it would make consumers skip records."""
    world = cluster()
    world.seal()
    leader = world.leaders("t")[0]
    node, behind = (leader + 1) % 3, (leader + 2) % 3
    group = replica_of(world, node).number
    world.cluster.lost = lambda _, number, message: number == group and message.target == behind
    world.write(0, (b"k", b"only on two nodes"))
    world.advance(100)
    oldest = world.paths(node)[0]
    world.cluster.cut_power(leader)
    world.cluster.lost = nothing_is_lost
    with patch.object(MetadataBarrier, "wait", lambda _, done: done(False)):
        restart_without(world, node, oldest)
        assert len(topic_replicas(world.node(node))) == 2
        assert not world.node(node).replica_manager.leads(replica_of(world, node))
        assert group not in world.node(node).host.groups
        assert world.leaders("other")[0] in (node, behind)
    world.cluster.start(leader)
    world.advance(1_000)
    assert_repaired(world, [*RECORDS, (b"k", b"only on two nodes")])


@pytest.mark.parametrize("size", [1, 3])
def test_a_coordinator_log_that_lacks_its_oldest_segment_is_damaged(size: int) -> None:
    world = World(size, repair_damaged_replicas=True)
    world.coordinate_on_controller("tx")
    world.transaction("tx")
    node = world.controller
    member = world.node(node)
    group = member.topics.shard_groups[member.shards.number_of("tx")]
    replica = member.replica_manager.replica_of(group)
    for _ in range(2):
        with patch.object(Trimmer, "sealed"):
            assert replica.roll()
            world.advance(100)
    oldest = replica.segments[0].path
    if size == 1:
        world.disk(node).remove(oldest)
        with pytest.raises(Fatal, match="a segment is missing"):
            world.single.kill()
        return
    restart_without(world, node, oldest)
    world.cluster.run_until(lambda: world.disk(node).exists(oldest), max_ms=5_000)
    world.coordinate_on_controller("tx")
    assert world.transaction("tx").epoch > 0


@pytest.mark.parametrize("is_deleted", [False, True])
def test_an_only_replica_that_lacks_its_oldest_segment_stays_offline(is_deleted: bool) -> None:
    """The file may be absent only if its records are below the log start."""
    world = World(3, repair_damaged_replicas=True)
    assert world.create("t", assignment=[[1]]) is ErrorCode.none
    world.advance(500)
    for record in RECORDS[:2]:
        world.write(0, record)
        world.seal()
    oldest = world.paths(1)[0]
    if is_deleted:
        world.delete_records(0, 1)
    restart_without(world, 1, oldest)
    hosted = replica_of(world, 1)
    if is_deleted:
        assert (hosted.damage, hosted.range.leads) == (None, True)
    else:
        assert "offsets 0 to 0 of t-0 are in no file" in hosted.damage
        assert hosted.range is None


@pytest.mark.parametrize("lost", ["before", "after"])
def test_an_unsafe_recovery_excuses_only_the_segments_that_were_gone_by_then(lost: str) -> None:
    """The survivor's metadata may lack the log start for which a segment was dropped."""
    world = cluster()
    world.seal()
    world.advance(100)
    oldest = world.paths(0)[0]
    if lost == "before":
        world.disk(0).remove(oldest)
        world.disk(0).flush_dir(world.directories(0)[0])
    go_on_alone(world.cluster, 0)
    restart_without(world, 0, oldest)
    world.cluster.controller()
    world.advance(1_000)
    hosted = replica_of(world, 0)
    if lost == "before":
        assert (hosted.damage, hosted.replica.partition(0).log_start_offset) == (None, 4)
    else:
        assert "offsets 0 to 3 of t-0 are in no file" in str(hosted.damage)


def test_a_single_broker_that_lacks_its_oldest_segment_does_not_start() -> None:
    world = World(1)
    world.create_topic({})
    for record in RECORDS[:2]:
        world.write(0, record)
        world.seal()
    world.disk(0).remove(world.paths(0)[0])
    world.disk(0).flush_dir(world.directories(0)[0])
    with pytest.raises(Fatal, match="a segment is missing"):
        world.restart()


def test_a_leader_does_not_serve_a_damaged_batch_and_is_repaired() -> None:
    world = cluster()
    leader = world.leaders("t")[0]
    flip(world, leader, b"value-01", world.paths(leader))
    assert fetch_one(world.client(leader), "t", 0).error_code is ErrorCode.kafka_storage_error
    world.cluster.run_until(lambda: replica_of(world, leader).damage is not None)
    assert_repaired(world, RECORDS)


def test_a_coordinator_does_not_load_a_damaged_record_from_the_active_segment() -> None:
    world = cluster()
    producer_id = world.transaction("victim").producer_id
    world.advance(500)
    leader = world.cluster.coordinator_of("victim")
    node = (leader.node_id + 1) % 3
    disk = world.disk(node)
    (hosted,) = (
        one
        for one in world.node(node).replica_manager.active()
        if b"victim" in disk.content(one.replica.active.path)
    )
    path = hosted.replica.active.path
    disk.overwrite(path, disk.content(path).index(b"victim"), b"w")
    leader.leaderships.transfer_leadership(hosted.number, node)
    world.advance(3_000)
    assert world.transaction("victim").producer_id == producer_id
    assert "__coordinator_shards" in world.node(node).rebuilds.recent_repair


def test_a_split_that_inherits_a_damaged_segment_copies_it_from_a_peer() -> None:
    world = cluster()
    node = (world.leaders("t")[0] + 1) % 3
    flip(world, node, b"SEALOGSG", world.paths(node))
    world.split(1)
    assert world.read(0) == RECORDS
    world.assert_files_are_valid()


def test_the_scrubber_finds_damage_that_nobody_reads_even_on_two_nodes() -> None:
    world = cluster(scrub_bytes_per_second=1 << 20)
    for node, text in ((0, b"value-01"), (1, b"value-02")):
        flip(world, node, text, world.paths(node))
    world.cluster.run_until(lambda: all(world.node(node).rebuilds.recent_repair for node in (0, 1)))
    assert_repaired(world, RECORDS)


def test_a_damaged_replica_does_not_help_elect_a_leader_that_lacks_its_records() -> None:
    """Only the leader and the damaged replica have the last record."""
    world = cluster()
    leader = world.leaders("t")[0]
    damaged, behind = (leader + 1) % 3, (leader + 2) % 3
    world.cluster.cut_power(behind)
    world.cluster.controller()
    world.write(0, (b"k", b"only on two nodes"))
    world.advance(100)
    paths = world.paths(damaged)
    world.cluster.cut_power(leader)
    world.cluster.cut_power(damaged)
    flip(world, damaged, b"value-05", paths)
    world.cluster.start(damaged)
    world.cluster.start(behind)
    world.advance(8_000)
    assert replica_of(world, damaged).has_failed
    assert not replica_of(world, behind).range.leads
    assert world.leaders("other")[0] in (damaged, behind)
    world.cluster.start(leader)
    world.advance(1_000)
    assert_repaired(world, [*RECORDS, (b"k", b"only on two nodes")])


def test_a_working_replica_stays_in_its_group_while_another_node_is_down() -> None:
    world = cluster()
    leader = world.leaders("t")[0]
    down = (leader + 1) % 3
    world.cluster.cut_power(down)
    world.advance(3_000)
    flip(world, leader, b"value-01", world.paths(leader))
    assert fetch_one(world.client(leader), "t", 0).error_code is ErrorCode.kafka_storage_error
    for _ in range(4):
        world.advance(700)
        assert not replica_of(world, leader).has_failed
    world.write(0, (b"k", b"meanwhile"))
    world.cluster.start(down)
    world.advance(1_000)
    assert_repaired(world, [*RECORDS, (b"k", b"meanwhile")])


def test_a_repair_waits_until_the_disk_has_room_for_a_second_copy(caplog: pytest.LogCaptureFixture) -> None:
    world = cluster()
    node = (world.leaders("t")[0] + 1) % 3
    hosted = replica_of(world, node)
    with (
        patch.object(world.node(node).replica_manager.disk_guard, "room", lambda: (1_000, False)),
        patch.object(rebuild, "directory_bytes", wraps=rebuild.directory_bytes) as measure,
    ):
        hosted.mark_damaged(OSError("a bit has flipped"))
        world.advance(3_000)
        assert hosted.damage is not None
        assert not hosted.has_failed
    assert measure.call_count == 1
    assert caplog.text.count("bytes of free disk space") == 1
    assert_repaired(world, RECORDS)


def test_a_damaged_leader_votes_for_its_successor_before_it_goes_offline() -> None:
    world = cluster()
    leader = world.leaders("t")[0]
    hosted, sent = replica_of(world, leader), []
    world.cluster.lost = lambda source, number, message: (
        (source, number) == (leader, hosted.number) and sent.append(message)
    )
    hosted.mark_damaged(OSError("a bit has flipped"))
    world.cluster.run_until(lambda: hosted.range is None)
    assert any(isinstance(message, VoteResponse) and message.granted for message in sent)
    assert_repaired(world, RECORDS)


def test_a_replica_whose_repair_is_called_off_rejoins_although_its_first_reopen_fails() -> None:
    """A peer fails just as the replica goes offline, so the Raft group has no majority without the replica."""
    world = cluster()
    leader = world.leaders("t")[0]
    node, down = (leader + 1) % 3, (leader + 2) % 3
    hosted, manager = replica_of(world, node), world.node(node).replica_manager
    outcomes = [OSError(errno.EMFILE, "too many open files"), DEFAULT]
    with patch.object(
        manager._loader, "reopen", wraps=manager._loader.reopen, side_effect=outcomes
    ) as reopen:
        hosted.mark_damaged(OSError("a bit has flipped"))
        world.cluster.run_until(lambda: hosted.range is None)
        world.cluster.cut_power(down)
        world.cluster.run_until(lambda: hosted.range is not None, max_ms=10_000)
    assert reopen.call_count == 2
    world.cluster.start(down)
    world.advance(1_000)
    assert_repaired(world, RECORDS)


def test_an_offline_replica_keeps_its_files_while_the_only_undamaged_peer_lags() -> None:
    world = cluster()
    leader = world.leaders("t")[0]
    node, behind = (leader + 1) % 3, (leader + 2) % 3
    group = replica_of(world, node).number
    world.cluster.lost = lambda _, number, message: (
        number == group and message.target == behind and isinstance(message, AppendRequest)
    )
    world.write(0, (b"k", b"only on two nodes"))
    replica_of(world, leader).mark_damaged(OSError("a bit has flipped"))
    stop_flip_start(world, node, b"value-05")
    world.advance(3_000)
    assert replica_of(world, node).has_failed
    world.cluster.lost = nothing_is_lost
    assert_repaired(world, [*RECORDS, (b"k", b"only on two nodes")])


def test_a_failed_rebuild_does_not_rejoin_without_its_damaged_last_entry() -> None:
    """Recovery alone would take the last entry for a torn tail and cut it off."""
    world = cluster()
    leader = world.leaders("t")[0]
    node = (leader + 1) % 3
    hosted = replica_of(world, node)
    last = hosted.replica.active
    world.disk(node).overwrite(last.path, last.end - 1, b"\xff")
    hosted.mark_damaged(OSError("the last entry is damaged"))
    world.cluster.run_until(lambda: hosted.range is None)
    world.cluster.cut_power(leader)
    world.advance(10_000)
    assert hosted.range is None
    world.cluster.start(leader)
    world.advance(1_000)
    assert_repaired(world, RECORDS)


def test_a_rebuild_copies_from_a_follower_if_the_leader_turns_out_to_be_damaged_too() -> None:
    world = cluster()
    leader = world.leaders("t")[0]
    flip(world, leader, b"value-01", world.paths(leader))
    stop_flip_start(world, (leader + 1) % 3, b"value-05")
    world.cluster.run_until(lambda: world.node(leader).rebuilds.recent_repair, max_ms=10_000)
    assert_repaired(world, RECORDS)


def test_an_emptied_replica_helps_to_replace_a_leader_that_fails_for_good() -> None:
    world = cluster()
    leader = world.leaders("t")[0]
    node = (leader + 1) % 3
    stop_flip_start(world, node, b"value-05")
    world.cluster.run_until(lambda: world.node(node).rebuilds.groups)
    world.cluster.cut_power(leader)
    world.nodes.remove(leader)
    world.cluster.run_until(lambda: world.node(node).rebuilds.recent_repair, max_ms=10_000)
    assert world.read(0) == RECORDS


def test_one_of_five_replicas_is_repaired_while_another_is_down() -> None:
    world = World(5, repair_damaged_replicas=True)
    world.create_topic({}, name="other")
    world.create_topic({})
    world.write(0, *RECORDS)
    node, down = [one for one in world.nodes if one != world.leaders("t")[0]][:2]
    world.cluster.cut_power(down)
    world.nodes.remove(down)
    stop_flip_start(world, node, b"SEALOGSG")
    world.cluster.run_until(lambda: world.node(node).rebuilds.recent_repair, max_ms=10_000)
    assert world.read(0) == RECORDS


def test_two_replicas_that_start_over_at_the_same_time_both_keep_their_files() -> None:
    world = cluster()
    attempts = []
    for node in (0, 1):
        world.node(node).replica_manager.take_offline(replica_of(world, node))
        attempts.append(Task(world.node(node).rebuilds.start_over(replica_of(world, node))))
    world.cluster.run_until(lambda: all(one.is_done for one in attempts))
    assert [one.result() for one in attempts] == [False, False]


@pytest.mark.parametrize(("size", "role"), [(1, 0), (3, 0), (3, 1)], ids=["single", "controller", "follower"])
def test_the_scrubber_finds_damaged_metadata_and_a_snapshot_replaces_it(size: int, role: int) -> None:
    world = World(size, repair_damaged_replicas=True, scrub_bytes_per_second=1 << 20)
    world.create_topic({})
    world.write(0, *RECORDS)
    world.node(world.controller).metadata.snapshot()
    world.advance(200)
    node = (world.controller + role) % size
    member = world.node(node)
    path = member.metadata.log.replica.segments[0].path
    flip(world, node, b"/topic/t", [path])
    world.scheduler.run_until(lambda: member.metadata.log.replica.damage, max_ms=15_000)
    assert [one.kind for one in member._probe.faults()] == [Kind.REPLICA_DAMAGED]
    world.scheduler.run_until(lambda: member.rebuilds.recent_repair, max_ms=10_000)
    assert not world.disk(node).exists(path)
    world.restart()
    assert world.read(0) == RECORDS
    assert world.node(node).rebuilds.recent_repair is None


@pytest.mark.parametrize("after_ms", [0, 2, 4, 210, 300])
def test_a_power_cut_during_the_rebuild(after_ms: int) -> None:
    world = cluster()
    node = (world.leaders("t")[0] + 1) % 3
    stop_flip_start(world, node, b"value-05")
    world.cluster.run_until(lambda: world.node(node).rebuilds.groups)
    world.advance(after_ms)
    world.cluster.cut_power(node)
    world.cluster.start(node)
    world.advance(1_000)
    assert_repaired(world, RECORDS)


@pytest.mark.parametrize("seed", range(campaign_size("SEALOG_REPAIR_SEEDS", 2, soak=40)))
def test_no_acknowledged_record_is_lost_when_damage_meets_other_faults(seed: int) -> None:
    """One node's disk goes bad again and again, while any node may lose power or be cut off."""
    config = {"segment_bytes": 1 << 13, "repair_damaged_replicas": True, "scrub_bytes_per_second": 1 << 20}
    nodes = SimRanges(seed, **config)
    rng = nodes.rng
    assert nodes.create_topic("t", 1).error_code is ErrorCode.none
    writer = Writer(nodes, "t", 0)
    write_more([writer], 10)
    nodes.whole()
    bad = rng.choice(nodes.names)
    (group,) = topic_ranges(nodes.members[bad])
    flips = 0
    for step in range(120):
        writer.step()
        hosted = nodes.members[bad].replica_manager.hosted.get(group) if bad in nodes.members else None
        segments = hosted.replica.segments if hosted is not None and hosted.replica is not None else ()
        if step % 10 == 0 and (sealed := [one for one in segments if one.state == "SEALED"]):
            # Damage at the very end of the log cannot be told from a torn write, so only sealed segments are hit.
            segment = rng.choice(sealed)
            position = rng.randrange(segment.end)
            byte = nodes.disks[bad].content(segment.path)[position]
            nodes.disks[bad].overwrite(segment.path, position, bytes([byte ^ 0x10]))
            flips += 1
        fault = rng.random()
        if fault < 0.05 and len(nodes.members) == 3:
            nodes.cut_power(rng.choice(nodes.names))
        elif fault < 0.07:
            nodes.isolate(rng.choice(nodes.names))
        elif fault < 0.25:
            nodes.heal()
        nodes.advance(rng.choice((0, 100, 400)))
    nodes.heal()
    if bad in nodes.members:
        nodes.cut_power(bad)
        nodes.start(bad)  # The scrubber starts a new pass.
    nodes.advance(15_000)
    nodes.run_until(lambda: nodes.members[bad].replica_manager.hosted[group].damage is None)
    write_more([writer], 1)
    nodes.whole()
    assert flips
    expected = sorted(writer.acked, key=writer.acked.__getitem__)
    for member in nodes.members.values():
        stored = (
            member.topics.get("t")
            .partitions[0]
            .fetch(0, read_committed=False, max_bytes=1 << 26, at_least_one=True)
        )
        assert values_in(b"".join(stored.records), 0) == expected
