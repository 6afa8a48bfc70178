"""Layout changes that meet a failure at the worst moment must finish, or say why they wait."""

from __future__ import annotations

from unittest import mock

from broker.admin.overview import merge
from broker.cli.cluster_render import draw
from broker.metadata.records import directory
from tests.simulation.cleanup.test_dead_nodes import record
from tests.simulation.cleanup.test_rebuild import (
    assert_nothing_is_lost,
    cluster_with_records,
    group_of,
    roles,
)
from tests.simulation.cluster.harness.sim_ranges import Operator, SimRanges, topic_leaderships, topic_ranges
from tests.simulation.cluster.harness.sim_reshapes import spans


def request(cluster, method, *arguments):
    controller = cluster.controller().node.controller
    getattr(controller.layouts, method)(controller.topics.get("t"), *arguments, lambda result: None)


def make_controller(cluster, node):
    for _ in range(20):
        if cluster.controller().node_id == node:
            return
        cluster.controller().transfer_leadership(node)
        cluster.advance(200)
    raise AssertionError(f"node {node} does not become the controller")


def remove(cluster, node):
    operator = Operator(cluster)
    operator.wants("remove", node)
    operator.finish(max_ms=30_000)


def without_messages(cluster, node, group):
    host = cluster.members[node].host
    received = host.received
    return mock.patch.object(
        host, "received", lambda number, message: number == group or received(number, message)
    )


def test_a_controller_with_a_half_copied_replica_keeps_the_only_intact_one():
    """Its own log shows the first membership, with one voter too many."""
    cluster, writer = cluster_with_records()
    request(cluster, "set_replication_factor", 2)
    cluster.run_until(lambda: len(record(cluster).replicas) == 2 and not record(cluster).left)
    (intact, wiped), group = roles(cluster), group_of(cluster)
    cluster.replace_disk(wiped)
    with without_messages(cluster, wiped, group):
        cluster.run_until(lambda: set(cluster.members[wiped].rebuilds.groups) == {group})
        cluster.advance(500)
    for node in cluster.names:
        cluster.cut_power(node)
    for node in set(cluster.names) - {intact}:
        cluster.start(node)
    make_controller(cluster, wiped)
    cluster.advance(5_000)
    assert intact in record(cluster).goal
    cluster.start(intact)
    assert_nothing_is_lost(cluster, writer)


def test_a_replica_is_not_removed_in_favor_of_one_that_is_being_rebuilt():
    cluster, writer = cluster_with_records()
    (_, _, wiped), group = roles(cluster), group_of(cluster)
    cluster.replace_disk(wiped)
    with without_messages(cluster, wiped, group):
        cluster.run_until(lambda: set(cluster.members[wiped].rebuilds.groups) == {group})
        request(cluster, "reassign", {0: (wiped,)})
        cluster.advance(3_000)
        assert len(record(cluster).goal) == 3
        assert f"node {wiped} must catch up" in status(cluster)
    cluster.run_until(lambda: record(cluster).replicas == (wiped,))
    cluster.run_until(lambda: not record(cluster).left)
    assert_nothing_is_lost(cluster, writer)


def test_a_node_joins_although_a_failover_loses_the_entries_that_added_it():
    cluster = SimRanges(1)
    cluster.run_until(lambda: cluster.serving_shards() is not None)
    first = cluster.controller()
    operator = Operator(cluster)
    operator.wants("add", 3)
    operator.step()
    cluster.come(3, [0, 1, 2])
    change_members = first.metadata.group.change_members

    def change_alone(change):
        for node in {0, 1, 2} - {first.node_id}:
            cluster.isolate(node)
        change_members(change)

    first.metadata.group.change_members = change_alone
    cluster.run_until(lambda: cluster.cut)
    # The leader lasts long enough to send the learner its log.
    with mock.patch.object(first.metadata.group.raft.leadership, "_quorum_until_ms", float("inf")):
        cluster.run_until(lambda: cluster.members[3].metadata.replicated.applied_lsn)
    cluster.cut_power(first.node_id)
    for node in cluster.names:
        cluster.isolate(node)
    cluster.advance(4_000)  # The others forget that node 3 has asked to join.
    cluster.cut.clear()
    cluster.controller()
    cluster.heal()
    operator.finish(max_ms=20_000)


def test_a_dead_node_leaves_although_a_merge_waits_for_a_former_voter():
    """The merge needs node 3, which may return only when node 1 has the latest membership or is removed."""
    cluster, writer = cluster_with_records(nodes=5, partitions=2)
    make_controller(cluster, 0)
    request(cluster, "reassign", {0: (0, 1, 2), 1: (0, 2, 3)})
    cluster.run_until(
        lambda: all(one.assigned and not one.left for one in topic_ranges(cluster.controller()).values())
    )
    cluster.cut_power(1)
    cluster.run_until(lambda: cluster.controller().view.down_nodes())
    request(cluster, "merge", 0, 1)
    cluster.run_until(lambda: 3 in record(cluster).target)
    cluster.cut_power(3)
    cluster.run_until(lambda: 3 in record(cluster).left)
    cluster.start(3)
    remove(cluster, 1)
    cluster.run_until(lambda: spans(cluster, "t") == [(0, 1)])
    assert any(writer.step() for _ in range(100))


def test_a_node_leaves_although_its_failed_replica_has_a_term_above_the_leaders():
    cluster, _ = cluster_with_records(nodes=4)
    node, group = min(set(roles(cluster)[1:]) - {cluster.controller().node_id}), group_of(cluster)
    member = cluster.members[node]
    raft_group = member.host.groups[group]
    cluster.isolate(node)
    raft_group.raft._become_follower(raft_group.raft.term + 50, None)
    member.host.wake(raft_group)
    cluster.advance(50)
    raft_group.fail(OSError("the disk has failed"))
    cluster.heal()
    remove(cluster, node)
    assert not cluster.disks[node].list(directory(group))


def test_a_removal_is_reversed_when_a_remaining_replica_dies():
    cluster, writer = cluster_with_records()
    leader, surplus, dead = roles(cluster)
    make_controller(cluster, leader)
    request(cluster, "reassign", {0: (leader, dead)})
    with without_changes(cluster, leader):
        cluster.run_until(lambda: record(cluster).target)
        cluster.cut_power(dead)
        cluster.advance(4_000)
    remove(cluster, dead)
    assert set(record(cluster).replicas) == {leader, surplus}
    assert any(writer.step() for _ in range(100))


def without_changes(cluster, leader):
    return mock.patch.object(cluster.members[leader].host.groups[group_of(cluster)], "change_members")


def status(cluster):
    """Return what `sealog cluster status` prints."""
    return "\n".join(
        draw(merge({node: one.monitor.describe_node() for node, one in cluster.members.items()}))
    )


def test_a_drain_waits_for_disk_space_and_the_status_says_so():
    cluster, _ = cluster_with_records(nodes=4)
    node, (spare,) = roles(cluster)[1], set(cluster.names) - set(roles(cluster))
    free_bytes, cluster.disks[spare].free_bytes = cluster.disks[spare].free_bytes, 0
    cluster.advance(500)
    cluster.drain(node)
    cluster.advance(3_000)
    assert f"(node {node} is draining), but no other node has room" in status(cluster)
    assert "replicas left on it" in status(cluster)
    assert spare not in record(cluster).holders
    cluster.disks[spare].free_bytes = free_bytes
    cluster.run_until(lambda: spare in record(cluster).target)
    assert f"copying to node {spare}" in status(cluster)
    cluster.run_until(lambda: not cluster.members[node].replica_manager.hosted)
    cluster.advance(3_000)
    assert "changing" not in status(cluster)


def test_a_flapping_node_gets_no_leaders_until_it_is_stable():
    cluster, _ = cluster_with_records(partitions=3)
    node = (cluster.controller().node_id + 1) % 3
    for _ in range(5):
        cluster.isolate(node)
        cluster.advance(4_000)
        cluster.heal()
        cluster.advance(4_000)
        assert not topic_leaderships(cluster.members[node])
    cluster.run_until(lambda: topic_leaderships(cluster.members[node]))


def test_a_failed_leadership_transfer_is_repeated_only_after_its_timeout():
    cluster, _ = cluster_with_records()
    leader, group = roles(cluster)[0], group_of(cluster)
    with mock.patch.object(cluster.members[leader].leaderships, "transfer_leadership") as transfer:
        cluster.drain(leader)
        for expected in (1, 2):
            cluster.advance(8_000)
            assert sum(call.args[0] == group for call in transfer.call_args_list) == expected
