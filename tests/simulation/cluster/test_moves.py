"""Tests of membership changes and replica moves on the simulated cluster.

SEALOG_MOVES_SEEDS sets the number of random-fault seeds.
"""

from __future__ import annotations

from dataclasses import replace
from unittest import mock

import pytest

from broker.metadata import desired, moves, next_step
from broker.metadata.data_directory import make_dir_durable
from broker.metadata.fatal import Fatal
from broker.metadata.moves import dropped, forgotten, is_done, next_change, reversed_move, settled, started
from broker.metadata.node_registry import NodeState, is_removed
from broker.metadata.placement import MoveReplicas
from broker.metadata.records import RangeRecord, directory
from broker.replicas.raft.hard_states import HardStateTable
from raftish.core.config import Config
from raftish.core.entries import HardState
from raftish.core.membership import Change, Membership, Step
from raftish.core.messages import TimeoutNow, VoteRequest
from raftish.core.raft import Raft, Role
from tests.simulation.actors.actor import produce_fields
from tests.simulation.cluster.harness.sim_moves import at_rest, judge, run
from tests.simulation.cluster.harness.sim_ranges import Operator, SimRanges, Writer, topic_ranges, write_more
from tests.simulation.cluster.mutants.move_mutants import PLANTED, WITHIN
from tests.simulation.detection import must_be_found
from tests.support.campaigns import campaign_size
from tests.support.sim.deployment import Deployment
from tests.support.sim.disk import SimDisk
from tests.support.sim.loop import SimScheduler
from tests.support.sim.node import batch
from wire.apis import ApiKey

SEEDS = [*range(campaign_size("SEALOG_MOVES_SEEDS", 2, soak=4)), 345]
"""In seed 345 a leader fails and loses the entry that added a new replica, while that replica has the entry."""


def written(cluster, topic, partitions, count=3):
    writers = [Writer(cluster, topic, partition) for partition in range(partitions)]
    for writer in writers:
        while len(writer.acked) < count:
            writer.step()
    return writers


def place(cluster, group, nodes):
    """Give a range a desired layout, as placement would."""
    member = cluster.controller()
    record = desired.placed(member.topics.ranges[group], MoveReplicas("", tuple(nodes), "repair", "test"))
    assert member.node.controller.reconciler.apply(next_step.Step("test", {group: record}))


def voters(cluster):
    return {tuple(sorted(one.membership.voters())) for one in cluster.members.values()}


def test_new_node_joins_with_an_empty_data_directory_and_is_advertised():
    cluster = SimRanges(1)
    cluster.create_topic("t", 3)
    written(cluster, "t", 3)
    operator = Operator(cluster)
    operator.wants("add", 3)
    cluster.come(3, [0])
    operator.finish()
    cluster.run_until(lambda: voters(cluster) == {(0, 1, 2, 3)})
    cluster.run_until(lambda: all(len(one.view.brokers()) == 4 for one in cluster.members.values()))
    assert set(cluster.members[3].topics.ranges) == set(cluster.members[0].topics.ranges)
    leader = cluster.leader("t", 0)
    cluster.run_until(lambda: cluster.leader("t", 0, asking=3) == leader)
    # The new node is a voter, so two of the four nodes are not a majority.
    away = [node for node in (0, 1, 2) if node != cluster.controller().node_id]
    for node in away:
        cluster.cut_power(node)
    cluster.advance(3000)
    assert not any(one.node.controller for one in cluster.members.values())
    cluster.heal()
    cluster.whole()
    cluster.run_until(lambda: not cluster.controller().view.down_nodes())
    cluster.create_topic("u", 4)
    cluster.run_until(lambda: all(one.topics.get("u") for one in cluster.members.values()))
    assert any(3 in record.replicas for record in cluster.members[3].topics.ranges.values())


def test_joined_node_that_lost_its_data_directory_is_refused_if_repair_is_off():
    cluster = SimRanges(2)
    operator = Operator(cluster)
    operator.wants("add", 3)
    cluster.come(3, [1])
    operator.finish()
    cluster.cut_power(3)
    cluster.disks[3] = SimDisk(cluster.scheduler, flush_delay_ms=1.0)
    cluster.start(3)
    cluster.scheduler.run_until(lambda: bool(cluster.fatal))
    assert isinstance(cluster.fatal[0], Fatal)
    assert "set repair_damaged_replicas = true" in str(cluster.fatal[0])
    assert cluster.members[3].membership.group is None


def test_node_that_loses_its_data_directory_while_joining_is_refused():
    """The directory's id is recorded before the node may vote, so a new directory cannot pass for one that voted."""
    cluster = SimRanges(3)
    operator = Operator(cluster)
    operator.wants("add", 3)
    controller = cluster.controller()
    operator.step()
    cluster.come(3, [1])
    cluster.run_until(lambda: controller.node.controller.registry.all()[3].folder)
    cluster.cut_power(3)
    cluster.disks[3] = SimDisk(cluster.scheduler, flush_delay_ms=1.0)
    cluster.start(3)
    cluster.scheduler.run_until(lambda: bool(cluster.fatal))
    assert "another data directory" in str(cluster.fatal[0])


def test_node_without_replicas_is_removed_and_shuts_down():
    cluster = SimRanges(4)
    operator = Operator(cluster)
    for event in ("add", "remove"):
        operator.wants(event, 3)
    cluster.come(3, [0, 1, 2])
    operator.finish()
    assert cluster.removed == {3}
    cluster.run_until(lambda: voters(cluster) == {(0, 1, 2)})
    assert cluster.controller().node.controller.registry.all()[3].node_state is NodeState.REMOVED


def test_added_node_that_was_removed_while_down_shuts_down_when_it_returns():
    """It has no snapshot and learns no commit index, so it sends JoinIntent instead of heartbeats."""
    cluster = SimRanges(4)
    operator = Operator(cluster)
    operator.wants("add", 3)
    cluster.come(3, [0, 1, 2])
    operator.finish()
    cluster.cut_power(3)
    operator.wants("remove", 3)
    operator.finish()
    cluster.advance(5_000)
    cluster.start(3)
    cluster.advance(3_000)
    assert cluster.removed == {3}


def test_late_joining_node_receives_the_metadata_as_a_snapshot():
    cluster = SimRanges(5, snapshot_log_bytes=1000)
    for number in range(12):
        cluster.create_topic(f"t{number}", 2)
    cluster.run_until(lambda: all(one.metadata.log.first_index > 10 for one in cluster.members.values()))
    operator = Operator(cluster)
    operator.wants("add", 3)
    cluster.come(3, [0])
    operator.finish()
    cluster.run_until(lambda: len(cluster.members[3].topics) == 12)
    assert cluster.members[3].metadata.log.first_index > 10
    cluster.run_until(lambda: voters(cluster) == {(0, 1, 2, 3)})


def test_restarted_node_finds_a_leader_that_joined_while_it_was_down():
    cluster = SimRanges(10)
    cluster.create_topic("t", 1)
    away = next(node for node in cluster.names if node != cluster.controller().node_id)
    cluster.cut_power(away)
    operator = Operator(cluster)
    for node in (3, 4):
        operator.wants("add", node)
        cluster.come(node, [node for node in (0, 1, 2) if node != away])
    operator.finish()
    while cluster.controller().node_id < 3:
        cluster.controller().transfer_leadership(4)
        cluster.advance(500)
    cluster.start(away)
    cluster.run_until(lambda: set(cluster.members[away].membership.voters()) == {0, 1, 2, 3, 4})


def holders(cluster):
    """Return the replica set of each Raft group, from the most up-to-date node."""
    member = max(cluster.members.values(), key=lambda one: one.metadata.replicated.applied_lsn)
    return {group: set(record.replicas) for group, record in topic_ranges(member).items()}


def test_added_node_receives_replicas_and_removed_node_gives_them_up_first():
    cluster = SimRanges(6)
    cluster.create_topic("t", 6)
    writers = written(cluster, "t", 6, count=30)
    operator = Operator(cluster)
    operator.wants("add", 3)
    cluster.come(3, [0])
    operator.finish()
    # Nine replicas on four nodes: each node gets at least two.
    cluster.run_until(
        lambda: at_rest(cluster) and sum(3 in one for one in holders(cluster).values()) == 2,
        max_ms=120_000,
    )
    assert all(len(one) == 3 for one in holders(cluster).values())
    judge(cluster, writers)
    operator.wants("remove", 0)
    operator.finish()
    cluster.run_until(lambda: at_rest(cluster))
    assert all(one == {1, 2, 3} for one in holders(cluster).values())
    assert cluster.removed == {0}
    judge(cluster, writers)
    for node in (1, 2, 3):
        cluster.cut_power(node)
    cluster.heal()
    judge(cluster, writers)
    # Replicas that moved away are deleted from disk.
    for node in (1, 2, 3):
        groups = {group for group, one in cluster.members[node].topics.ranges.items() if node in one.replicas}
        assert {int(name) for name in cluster.disks[node].list("ranges")} == groups


@pytest.mark.parametrize("seed", SEEDS)
def test_no_acknowledged_write_is_lost_during_membership_changes_and_moves(seed):
    run(seed)


# Individual parts of a replica move.


RECORD = RangeRecord("t", b"", 0, 0, (0, 1, 2), 0)


def test_move_adds_one_replica_and_then_removes_one():
    adding = started(RECORD, 3)
    assert (adding.target, adding.step, adding.founders) == ((0, 1, 2, 3), 1, (0, 1, 2))
    assert adding.holders == {0, 1, 2, 3}
    # A report for another step or another voter set does not complete this step.
    assert settled(adding, 0, {0, 1, 2, 3}) is None
    assert settled(adding, 1, {0, 1, 2}) is None
    there = settled(adding, 1, {0, 1, 2, 3})
    assert (there.replicas, there.target, there.left) == ((0, 1, 2, 3), (), ())
    assert settled(there, 1, {0, 1, 2, 3}) is None
    removing = started(there, 0)
    assert removing.goal == (1, 2, 3)
    assert 0 in removing.holders, "the replica runs until its Raft group has removed it"
    gone = settled(removing, 2, {1, 2, 3})
    assert (gone.replicas, gone.left) == ((1, 2, 3), (0,))
    assert gone.founders == (0, 1, 2), "all replicas begin with the same"
    assert RangeRecord.of(gone.value()) == gone


def test_pending_replica_addition_can_be_cancelled():
    adding = started(RECORD, 3)
    given_up = reversed_move(adding)
    assert given_up.goal == (0, 1, 2)
    assert 3 in given_up.holders, "the Raft group may still list the replica briefly"
    # A report for the previous step is ignored, although its voters match.
    assert settled(given_up, 1, {0, 1, 2}) is None
    rest = settled(given_up, 2, {0, 1, 2})
    assert rest.target == ()
    assert 3 not in rest.holders
    assert rest.left == (3,)


def test_removed_replica_can_return_only_when_no_log_lists_it_as_a_voter():
    record = replace(RECORD, left=(3, 4), step=5)
    one = dropped(record, 3)
    assert dropped(one, 3) is None
    assert dropped(one, 2) is None
    assert forgotten(one, 5, is_whole=True) is None, "the other may come with all that it had"
    both = dropped(one, 4)
    assert forgotten(both, 5, is_whole=False) is None, "a member may still have an old membership"
    assert forgotten(both, 4, is_whole=True) is None
    clean = forgotten(both, 5, is_whole=True)
    assert (clean.left, clean.dropped) == ((), ())
    assert started(clean, 3).target == (0, 1, 2, 3)


def members(voters, learners=()):
    return Membership(frozenset(voters), frozenset(learners))


@pytest.mark.parametrize(
    ("goal", "now", "wanted"),
    [
        ((0, 1, 2), members({0, 1, 2}), None),
        ((0, 1, 2, 3), members({0, 1, 2}), Change(Step.ADD_LEARNER, 3)),
        ((0, 1, 2, 3), members({0, 1, 2}, {3}), Change(Step.PROMOTE, 3)),
        ((1, 2, 3), members({0, 1, 2, 3}), Change(Step.REMOVE, 0)),
        ((0, 1, 2), members({0, 1, 2}, {3}), Change(Step.REMOVE, 3)),
        # A leader that missed steps adds the missing replicas first.
        ((1, 2, 3), members({0, 1, 2}), Change(Step.ADD_LEARNER, 3)),
    ],
)
def test_next_membership_change(goal, now, wanted):
    assert next_change(goal, now, range(4)) == wanted
    assert is_done(goal, now) == (wanted is None)


def test_hard_state_is_kept_when_a_replica_leaves_and_returns():
    disk = SimDisk(SimScheduler(), flush_delay_ms=1.0)
    make_dir_durable(disk, "raft")

    def opened():
        return HardStateTable(disk, disk.scheduler, "raft/hard-states")

    def durable(table):
        told = []
        table.when_all_durable(told.append)
        disk.scheduler.run_until(lambda: told)

    table = opened()
    table.add(16, 7)
    table.write(16, HardState(5, 1))
    table.leave(16, 30)
    durable(table)
    disk = disk.crash(0, keep="none", scheduler=disk.scheduler)
    table = opened()
    assert table.has_left(16)
    assert (table.since(16), table.groups, table.state(16)) == (30, {16: 30}, HardState(5, 1))
    table.come_back(16, 40)
    durable(table)
    disk = disk.crash(0, keep="none", scheduler=disk.scheduler)
    table = opened()
    assert not table.has_left(16)
    assert table.is_coming(16)
    table.came_back(16)
    assert not table.is_coming(16)
    assert (table.since(16), table.state(16)) == (40, HardState(5, 1))


def test_stale_range_record_does_not_recreate_a_replica():
    """A restart replays old range records, which must not recreate a replica that has since moved away."""
    cluster = SimRanges(7)
    cluster.create_topic("t", 1, factor=1)
    written(cluster, "t", 1)
    group, record = next(iter(topic_ranges(cluster.controller()).items()))
    member = cluster.members[record.replicas[0]]
    replica_manager = member.replica_manager
    other = next(node for node in cluster.names if node != member.node_id)
    lsn = replica_manager.hosted[group].lsn
    # As if it had moved away.
    replica_manager.hosted[group].record = replace(record, replicas=(other,))
    replica_manager.hosted[group].lsn = lsn + 10
    replica_manager.depart(group)
    cluster.run_until(lambda: group not in replica_manager.hosted)
    replica_manager.on_record(group, record, lsn + 9)
    assert group not in replica_manager.hosted
    replica_manager.on_record(group, record, lsn + 11)
    assert group in replica_manager.hosted


def test_replica_that_returns_is_created_only_after_its_old_files_are_deleted():
    cluster = SimRanges(7)
    cluster.create_topic("t", 1, factor=1)
    written(cluster, "t", 1)
    group, record = next(iter(topic_ranges(cluster.controller()).items()))
    node = record.replicas[0]
    manager, disk = cluster.members[node].replica_manager, cluster.disks[node]
    hosted = manager.hosted[group]
    path = hosted.replica.active.path
    hosted.record = replace(record, replicas=((node + 1) % 3,))
    disk.flush_delay_ms = lambda one: 200 if one == path else 1
    manager.depart(group)
    cluster.run_until(lambda: group not in manager.hosted)
    assert disk.exists(path), "its removal is in flight"
    disk.flush_delay_ms = 1
    manager.on_record(group, record, hosted.lsn + 1)
    cluster.advance(400)
    assert manager.replica_of(group).active.path == path
    assert disk.exists(path)


def test_stopping_node_does_not_campaign_for_ranges_that_are_created_or_changed_later():
    cluster = SimRanges(8)
    cluster.create_topic("t", 3)
    member = cluster.members[(cluster.controller().node_id + 1) % 3]
    member.transfer_all_leaderships(lambda: None)
    before = len(member.host.groups)
    cluster.create_topic("later", 1)
    cluster.run_until(lambda: len(member.host.groups) > before)
    assert not any(group.raft.may_campaign for group in member.host.groups.values())


def test_node_campaigns_in_any_membership_only_when_the_range_record_lists_it():
    cluster = SimRanges(8)
    cluster.create_topic("t", 3)
    written(cluster, "t", 3)
    operator = Operator(cluster)
    operator.wants("add", 3)
    cluster.come(3, [0])
    operator.finish()
    seen = set()

    def look():
        for group, hosted in cluster.members[3].replica_manager.hosted.items():
            found = cluster.members[3].host.groups.get(group)
            if found is not None:
                is_voter = 3 in hosted.record.replicas
                assert found.raft.required_peers == (None if is_voter else set(hosted.record.replicas))
                seen.add(is_voter)
        return seen == {False, True}

    cluster.run_until(look)
    cluster.run_until(lambda: at_rest(cluster))


def test_promoted_replica_with_the_longest_log_is_elected_before_the_range_record_lists_it():
    """With four voters and a failed leader, every candidate needs the vote of that replica."""
    cluster = SimRanges(8, nodes=4)
    cluster.create_topic("t", 1)
    (writer,) = written(cluster, "t", 1)
    ((group, record),) = topic_ranges(cluster.controller()).items()
    (new,) = set(cluster.names) - set(record.replicas)
    leader = cluster.leader("t", 0)[0]
    survivors = set(cluster.names) - {leader}

    def rafts():
        found = {node: member.host.groups.get(group) for node, member in cluster.members.items()}
        return {node: one.raft for node, one in found.items() if one is not None}

    # The move is never reported as complete.
    with mock.patch.object(moves, "settled", return_value=None):
        cluster.drain(next(node for node in record.replicas if node != leader))
        cluster.run_until(lambda: [len(one.membership.voters) for one in rafts().values()] == [4] * 4)
        cluster.cut |= {(leader, node) for node in survivors - {new}}
        cluster.send(leader, ApiKey.PRODUCE, 9, **produce_fields("t", {0: batch(b"only on two nodes")}))
        cluster.run_until(
            lambda: rafts()[new].log.last_index > min(r.log.last_index for r in rafts().values())
        )
        cluster.cut_power(leader)
        cluster.run_until(lambda: any(one.is_leader for one in rafts().values()), max_ms=5_000)
        assert rafts()[new].is_leader
    write_more([writer], 3)
    cluster.run_until(lambda: new in cluster.members[new].topics.ranges[group].replicas)


class ThreeEntries:
    """A log of term 4."""

    first_index, last_index = 1, 3

    def term_at(self, index):
        return {0: 0, 1: 4, 2: 4, 3: 4}.get(index)

    def entries(self, first, last, max_bytes):
        raise AssertionError("this must not be called")


def test_sole_voter_does_not_become_leader_while_it_may_not_campaign():
    """Its log may end at a membership from an earlier time in the group, when it was the only voter."""
    alone = members({1})
    raft = Raft(
        1,
        Config(),
        ThreeEntries(),
        HardState(4, None),
        [(0, members({2})), (3, alone)],
        lambda: 0.5,
        0,
        may_campaign=False,
    )
    for now_ms in range(0, 20_000, 100):
        raft.tick(now_ms)
        raft.take_output()
    raft.campaign(20_000)
    raft.step(TimeoutNow(2, 1, 4), 20_000)
    assert raft.role is Role.FOLLOWER
    raft.may_campaign = True
    for now_ms in range(20_000, 40_000, 100):
        raft.tick(now_ms)
    assert raft.role is Role.CANDIDATE


@pytest.mark.parametrize(("peers", "role"), [({2}, Role.PRE_CANDIDATE), ({2, 3}, Role.FOLLOWER)])
def test_joining_replica_campaigns_only_among_the_required_peers(peers, role):
    raft = Raft(1, Config(), ThreeEntries(), HardState(4, None), [(0, members({1, 2}))], lambda: 0.5, 0)
    raft.set_candidacy(0, may_campaign=True, may_lead_alone=False, required_peers=frozenset(peers))
    raft.campaign(20_000)
    assert raft.role is role


@pytest.mark.parametrize("planted", PLANTED, ids=lambda one: one.mutant.__name__)
def test_planted_fault_is_detected(planted):
    must_be_found(run, planted.mutant, planted.first_seed, WITHIN)


@pytest.mark.parametrize("first", ["add", "remove"])
def test_node_that_lost_its_data_directory_is_replaced_under_a_new_id(first):
    cluster = SimRanges(9)
    cluster.create_topic("t", 3)
    writers = written(cluster, "t", 3)
    lost = next(node for node in cluster.names if node != cluster.controller().node_id)
    cluster.cut_power(lost)
    operator = Operator(cluster)
    events = [("add", 3), ("remove", lost)]
    for event in events if first == "add" else reversed(events):
        operator.wants(*event)
    cluster.come(3, [node for node in (0, 1, 2) if node != lost])
    operator.finish()
    cluster.removed.add(lost)
    stay = {0, 1, 2, 3} - {lost}
    cluster.run_until(lambda: all(one == stay for one in holders(cluster).values()) and at_rest(cluster))
    cluster.run_until(lambda: voters(cluster) == {tuple(sorted(stay))})
    judge(cluster, writers)
    cluster.run_until(lambda: not any(record.left for record in cluster.members[3].topics.ranges.values()))


def test_ranges_regain_their_replicas_when_a_dead_node_is_removed_after_rebalancing():
    cluster = SimRanges(9)
    cluster.create_topic("t", 6)
    writers = written(cluster, "t", 6)
    lost = next(node for node in cluster.names if node != cluster.controller().node_id)
    operator = Operator(cluster)
    operator.wants("add", 3)
    cluster.come(3, [0])
    operator.finish()
    cluster.run_until(lambda: at_rest(cluster) and any(3 in one for one in holders(cluster).values()))
    cluster.cut_power(lost)
    # Live nodes leave and return to ranges that the dead node has left without reporting it.
    survivor = next(node for node in (0, 1, 2) if node != lost)
    operator.wants("remove", lost)
    operator.finish()
    cluster.removed.add(lost)
    stay = {0, 1, 2, 3} - {lost}
    cluster.run_until(lambda: all(one == stay for one in holders(cluster).values()) and at_rest(cluster))
    operator.wants("add", 4)
    cluster.come(4, [survivor])
    operator.finish()
    cluster.run_until(lambda: at_rest(cluster) and any(4 in one for one in holders(cluster).values()))
    operator.wants("remove", 4)
    operator.finish()
    cluster.run_until(lambda: all(one == stay for one in holders(cluster).values()) and at_rest(cluster))
    judge(cluster, writers)


def test_vote_requests_of_a_removed_node_do_not_reach_a_range(monkeypatch):
    cluster = SimRanges(9)
    cluster.create_topic("t", 1)
    operator = Operator(cluster)
    operator.wants("add", 3)
    cluster.come(3, [0])
    operator.wants("remove", 3)
    operator.finish()
    cluster.run_until(lambda: all(is_removed(cluster.members[node].metadata.view, 3) for node in (0, 1, 2)))
    member, sources = cluster.members[0], []
    (group,) = topic_ranges(member)
    monkeypatch.setattr(member.host, "received", lambda number, message: sources.append(message.source))
    for source in (3, 1):
        member.received(group, VoteRequest(source, 0, 100, 1000, 99, False))
    assert sources == [1]


def test_range_below_its_replication_factor_is_reported_as_under_replicated():
    cluster = SimRanges(9)
    cluster.create_topic("t", 1)
    written(cluster, "t", 1)

    def problems():
        for member in cluster.members.values():
            member.monitor.check()
        return [one.kind for member in cluster.members.values() for one in member.monitor.problems.active]

    cluster.run_until(lambda: not problems())
    operator = Operator(cluster)
    operator.wants("remove", next(node for node in cluster.names if node != cluster.controller().node_id))
    operator.finish()
    cluster.run_until(lambda: all(len(one) == 2 for one in holders(cluster).values()))
    cluster.scheduler.advance(30_000)
    assert problems() == ["range_under_replicated"]


@pytest.mark.parametrize("operation", ["flush", "create"])
def test_a_failed_replica_is_deleted_when_it_has_moved_away(operation):
    cluster = SimRanges(1, nodes=4)
    cluster.create_topic("t", 1)
    (writer,) = written(cluster, "t", 1)
    cluster.whole()
    ((group, record),) = topic_ranges(cluster.controller()).items()
    (spare,) = set(cluster.names) - set(record.replicas)
    follower = min(set(record.replicas) - {cluster.leader("t", 0)[0]})
    node = follower if operation == "flush" else spare
    cluster.disks[node].fail(operation, directory(group), times=1_000)
    manager = cluster.members[node].replica_manager
    if operation == "flush":
        writer.step()
    else:
        place(cluster, group, {*record.replicas, spare})
    cluster.run_until(manager.faulty)
    operator = Operator(cluster)
    operator.wants("remove", node)
    operator.finish(max_ms=30_000)
    assert not manager.faulty()
    assert not cluster.disks[node].list(directory(group))


def test_removed_replica_is_deleted_although_its_term_is_above_the_leaders():
    """It has won pre-votes but no election. The leader no longer talks to it, so nothing reconciles their terms."""
    cluster = SimRanges(1, nodes=4)
    cluster.create_topic("t", 1)
    written(cluster, "t", 1)
    ((group, record),) = topic_ranges(cluster.controller()).items()
    leader, term = cluster.leader("t", 0)
    node = min(set(record.replicas) - {leader, cluster.controller().node_id})
    cluster.isolate(node)
    place(cluster, group, set(record.replicas) - {node})
    cluster.run_until(lambda: node in cluster.controller().topics.ranges[group].left)
    cluster.members[node].host.groups[group].raft._become_follower(term + 5, None)
    cluster.heal()
    cluster.run_until(lambda: cluster.members[node].replica_manager.has_dropped(group), max_ms=10_000)


def test_move_is_given_up_if_the_new_replica_fails_before_it_learns_of_its_promotion():
    cluster = SimRanges(1, nodes=4)
    cluster.create_topic("t", 1)
    written(cluster, "t", 1)
    ((group, record),) = topic_ranges(cluster.controller()).items()
    (new,) = set(cluster.names) - set(record.replicas)
    raft = cluster.members[cluster.leader("t", 0)[0]].host.groups[group].raft
    place(cluster, group, {*record.replicas, new})
    cluster.run_until(lambda: new in raft.membership.voters)
    cluster.cut_power(new)
    cluster.run_until(lambda: new not in raft.membership, max_ms=30_000)
    cluster.run_until(lambda: not cluster.controller().topics.ranges[group].target)
    assert cluster.controller().topics.ranges[group].replicas == record.replicas


def test_node_that_was_removed_after_a_clean_stop_shuts_down_when_it_returns():
    """It counts as stopped until it serves, which it cannot do without a metadata leader."""
    cluster = SimRanges(4, nodes=4)
    cluster.run_until(lambda: cluster.serving_shards() is not None)
    node = max(set(cluster.names) - {cluster.controller().node_id})
    cluster.stop(node)
    cluster.run_until(lambda: node not in cluster.members)
    cluster.controller().node.controller.registry.change(node, "remove")
    cluster.run_until(lambda: is_removed(cluster.controller().metadata.view, node))
    cluster.start(node, reboot=False)
    cluster.run_until(lambda: cluster.removed == {node}, max_ms=10_000)


@pytest.mark.parametrize("cause", ["reassignment", "repair"])
def test_stalled_copies_hold_up_only_the_moves_to_their_node(cause):
    brokers = Deployment(3)
    cluster = brokers.cluster
    for number in range(6):
        brokers.create(f"t{number}", assignment=[[0]])
    cluster.whole()
    member = cluster.controller()
    ranges, controller = member.topics.ranges, member.node.controller
    *first, fifth, last = topic_ranges(member)
    for group in (*first, fifth, last):
        cluster.disks[1].fail("create", directory(group), times=1_000)

    def reassign(group, node):
        records = desired.reassigned({group: ranges[group]}, {0: (node,)})
        assert controller.reconciler.apply(next_step.Step("test", records))

    for group in first:
        if cause == "reassignment":
            reassign(group, 1)
        else:
            place(cluster, group, [1])
    cluster.run_until(lambda: all(ranges[group].target for group in first))
    if cause == "reassignment":
        reassign(fifth, 1)
        reassign(last, 2)
    else:
        cluster.drain(0)
    cluster.run_until(lambda: ranges[last].replicas == (2,), max_ms=15_000)
    assert 1 not in ranges[fifth].holders
    assert (
        str(cluster.controller().node.controller.changes()).count("waiting for the new replica on node 1")
        == 4
    )
