"""Damage that meets a move or a split costs no undamaged copy, and stops no range for good."""

from __future__ import annotations

from itertools import chain, repeat
from unittest import mock

import pytest

from broker.metadata import desired, moves
from broker.metadata.next_step import Step
from broker.metadata.placement import MoveReplicas
from broker.peers.transfer import ReplicaState
from broker.replicas.raft.damaged_files import DAMAGED
from broker.replicas.raft.peer_directory import HEARTBEAT_MS
from storage.segment.format import HEADER_BLOCK_BYTES
from tests.simulation.cleanup.test_rebuild import (
    assert_nothing_is_lost,
    cluster_with_records,
    flip,
    group_of,
    lose_replica,
    roles,
)
from tests.simulation.cluster.harness.sim_ranges import SimRanges, write_more
from tests.simulation.cluster.harness.sim_recovery import lags
from tests.simulation.cluster.harness.sim_reshapes import layout
from tests.support.sim.world import nothing_is_lost


def move_to(cluster: SimRanges, *nodes: int, moving: int | None = None, is_requested: bool = False) -> None:
    """Set the desired layout. With `moving`, that node's move has begun already."""
    member, group = cluster.controller(), group_of(cluster)
    record = desired.placed(member.topics.ranges[group], MoveReplicas("", nodes, "repair", "test"))
    if is_requested:
        record = desired.reassigned({group: member.topics.ranges[group]}, {0: nodes})[group]
    if moving is not None:
        record = moves.started(record, moving)
    assert member.node.controller.reconciler.apply(Step("test", {group: record}))


def move_away(cluster: SimRanges, node: int) -> None:
    """Remove the node's replica, and wait until the record has forgotten it."""
    group = group_of(cluster)
    move_to(cluster, *(one for one in roles(cluster) if one != node), is_requested=True)
    cluster.run_until(lambda: node not in cluster.controller().topics.ranges[group].holders)
    cluster.run_until(lambda: not cluster.controller().topics.ranges[group].left)


@pytest.mark.parametrize("age_ms", [0, 2 * HEARTBEAT_MS])
@pytest.mark.parametrize("has_begun", [False, True])
@pytest.mark.parametrize("role", [0, 1], ids=["leader", "follower"])
def test_the_last_undamaged_replica_stays_until_the_other_is_repaired(
    role: int, has_begun: bool, age_ms: int
) -> None:
    cluster, writer = cluster_with_records(factor=2, scrub_bytes_per_second=1 << 20)
    group, damaged, undamaged = group_of(cluster), roles(cluster)[role], roles(cluster)[1 - role]
    manager = cluster.members[damaged].replica_manager
    layout(cluster, "seal", "t", partition=0)
    cluster.advance(500)
    manager.repairs_damage = False  # A full disk, or a former member that is down, delays a repair too.
    flip(cluster, damaged, manager.replica_of(group).directory, ".seg", HEADER_BLOCK_BYTES + 100)
    cluster.run_until(lambda: manager.hosted[group].damage)
    cluster.advance(age_ms)

    move_to(cluster, damaged, moving=undamaged if has_begun else None, is_requested=True)
    cluster.advance(2_000)
    assert undamaged in cluster.controller().topics.ranges[group].replicas
    assert "must be repaired" in str(cluster.controller().node.controller.range_changes())

    manager.repairs_damage = True
    cluster.run_until(lambda: cluster.controller().topics.ranges[group].replicas == (damaged,))
    assert_nothing_is_lost(cluster, writer)


@pytest.mark.parametrize("role", [0, 1], ids=["leader", "follower"])
def test_placement_removes_the_damaged_replica_instead_of_waiting_for_its_repair(role: int) -> None:
    cluster, writer = cluster_with_records(factor=2)
    group, damaged, undamaged = group_of(cluster), roles(cluster)[role], roles(cluster)[1 - role]
    member, manager = cluster.controller(), cluster.members[damaged].replica_manager
    manager.repairs_damage = False
    manager.hosted[group].mark_damaged(OSError("a bit has flipped"))
    # Placement has made its choice before a heartbeat reported the damage.
    record = desired.with_factor(member.topics.ranges[group], 1)
    record = desired.placed(record, MoveReplicas("", (damaged,), "repair", "test"))
    assert member.node.controller.reconciler.apply(Step("test", {group: record}))
    cluster.run_until(lambda: member.topics.ranges[group].replicas == (undamaged,), 10_000)
    assert_nothing_is_lost(cluster, writer)


@pytest.mark.parametrize("role", [0, 1], ids=["leader", "follower"])
def test_a_move_to_one_replica_survives_the_wipe_of_that_replica(role: int) -> None:
    cluster, writer = cluster_with_records(factor=2)
    group, staying, leaving = group_of(cluster), roles(cluster)[role], roles(cluster)[1 - role]
    cluster.controller().transfer_leadership(leaving)
    cluster.run_until(lambda: cluster.members[leaving].node.controller)
    cluster.cut_power(staying)
    move_to(cluster, staying, moving=leaving, is_requested=True)
    cluster.replace_disk(staying)
    cluster.run_until(lambda: cluster.members[leaving].topics.ranges[group].replicas == (staying,), 20_000)
    assert_nothing_is_lost(cluster, writer)


@pytest.mark.parametrize("is_wiped", [False, True])
def test_a_removal_is_reversed_after_the_sole_voter_has_committed_alone(is_wiped: bool) -> None:
    cluster, writer = cluster_with_records(factor=2)
    group, (staying, leaving) = group_of(cluster), roles(cluster)
    member, raft = cluster.members[leaving], cluster.members[staying].host.groups[group].raft
    cluster.controller().transfer_leadership(leaving)
    cluster.run_until(lambda: member.node.controller)
    with mock.patch.object(moves, "settled", return_value=None):
        move_to(cluster, staying)
        cluster.run_until(lambda: raft.is_alone)
        write_more([writer], 1)
        cluster.cut_power(staying)
        record = moves.reversed_move(member.topics.ranges[group])
        assert member.node.controller.reconciler.apply(Step("test", {group: record}))
    with mock.patch.object(moves, "reversed_move", lambda record: record):
        if is_wiped:
            cluster.replace_disk(staying)
            cluster.run_until(lambda: group in cluster.members[staying].rebuilds.without_source, 10_000)
            return
        cluster.start(staying)
        cluster.run_until(lambda: cluster.members[staying].view.group_has_committed_in_term(group), 10_000)
    assert_nothing_is_lost(cluster, writer)


@pytest.mark.parametrize("stage", ["becomes", "retired"])
@pytest.mark.parametrize("role", [0, 1], ids=["leader", "follower"])
def test_one_of_two_replicas_is_damaged_during_a_split(role: int, stage: str) -> None:
    cluster, writer = cluster_with_records(factor=2, partitions=12)
    member, group, node = cluster.controller(), group_of(cluster), roles(cluster)[role]
    record = member.topics.ranges[group]
    assert member.node.controller.reconciler.apply(Step("test", {group: record}, [(0, 0), (1, record.last)]))
    cluster.run_until(lambda: getattr(member.topics.ranges[group], stage))
    lose_replica(cluster, node, "damaged", group)
    cluster.run_until(lambda: all(one.has_started for one in cluster.members.values()))
    cluster.run_until(lambda: not any(one.topics.changing for one in cluster.members.values()), 20_000)
    assert_nothing_is_lost(cluster, writer)


@pytest.mark.parametrize("factor", [1, 3])
def test_one_of_two_voters_is_damaged_before_the_record_lists_two(factor: int) -> None:
    cluster, writer = cluster_with_records(factor=factor)
    group, leader = group_of(cluster), roles(cluster)[0]
    raft, node = cluster.members[leader].host.groups[group].raft, (leader + 1) % 3
    move_to(cluster, leader, node)
    cluster.run_until(lambda: len(raft.membership.voters) == 2)
    lose_replica(cluster, node, "damaged")
    cluster.run_until(lambda: len(cluster.members[leader].topics.ranges[group].replicas) == 2, 20_000)
    assert_nothing_is_lost(cluster, writer)


def test_a_damaged_only_replica_is_not_wiped_in_favor_of_a_learner() -> None:
    cluster, _ = cluster_with_records(factor=1)
    group, (node,) = group_of(cluster), roles(cluster)
    learner = (node + 1) % 3
    cluster.lost = lambda source, number, message: number == group
    move_to(cluster, node, learner)
    cluster.run_until(lambda: group in cluster.members[learner].host.groups)
    lose_replica(cluster, node, "damaged")
    cluster.advance(4_000)
    assert cluster.members[node].replica_manager.hosted[group].damage
    assert not cluster.disks[node].exists(DAMAGED)


def test_a_wiped_leader_does_not_wait_for_entries_that_only_a_learner_has() -> None:
    cluster, writer = cluster_with_records(factor=2)
    group, (leader, follower) = group_of(cluster), roles(cluster)
    (learner,) = set(cluster.names) - {leader, follower}
    lags(cluster, follower, {group})
    move_to(cluster, leader, follower, learner, is_requested=True)

    def durable_index(node: int) -> int:
        joined = cluster.members[node].host.groups.get(group)
        return joined.raft.log.durable_index if joined else 0

    cluster.run_until(lambda: durable_index(learner) > durable_index(follower))
    cluster.replace_disk(leader)
    cluster.lost = nothing_is_lost
    cluster.run_until(lambda: len(cluster.controller().topics.ranges[group].replicas) == 3)
    assert_nothing_is_lost(cluster, writer)


def test_a_replica_that_left_during_its_rebuild_returns_like_a_new_one() -> None:
    """If it still counted as lost, one more loss during its return would leave the range without a source."""
    cluster, writer = cluster_with_records()
    group, (leader, follower, node) = group_of(cluster), roles(cluster)
    lags(cluster, node, {group})
    cluster.replace_disk(node)
    cluster.run_until(lambda: cluster.members[node].rebuilds.groups == {group})
    move_away(cluster, node)

    move_to(cluster, leader, follower, node, is_requested=True)
    cluster.run_until(lambda: group in cluster.members[node].host.groups)
    cluster.replace_disk(follower)
    cluster.lost = nothing_is_lost
    assert_nothing_is_lost(cluster, writer)


def test_a_node_replays_the_deletion_of_a_range_that_had_moved_away() -> None:
    cluster, _ = cluster_with_records()
    group, node = group_of(cluster), roles(cluster)[2]
    move_away(cluster, node)
    cluster.cut_power(node)
    cluster.start(node)
    manager = cluster.members[node].replica_manager
    assert group in manager._unclaimed
    # A batch of metadata reports only the last state of each record.
    manager.on_record_deleted(group)
    manager.on_metadata_applied(1 << 40)
    assert manager.has_dropped(group)


@pytest.mark.parametrize(
    "answer",
    [ReplicaState(1, 0, (1, 99), may_be_voter=False), ReplicaState(1, 0, (1, 98))],
    ids=["demoted", "lost its unflushed entry"],
)
def test_a_rebuild_covers_what_a_former_leader_committed_between_two_answers(answer: ReplicaState) -> None:
    cluster, _ = cluster_with_records()
    group, (leader, voter, node) = group_of(cluster), roles(cluster)
    cluster.members[leader].rebuilds._state_of = lambda _: answer
    indexes = chain([98], repeat(99))
    cluster.members[voter].rebuilds._state_of = lambda _: ReplicaState(1, 0, (1, next(indexes)))
    member = cluster.members[node]
    task = member.tasks.spawn(member.rebuilds.bounds_without(member.replica_manager.hosted[group]))
    cluster.advance(500)
    assert task.result().last_entry == (1, 99)
