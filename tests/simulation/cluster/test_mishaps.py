"""Regression tests for bugs that the cluster simulation found, such as late messages and failing disks."""

from __future__ import annotations

import errno

import pytest

from broker.api.groups import find_coordinator
from broker.metadata.cluster_view import NO_NODE
from raftish.core.messages import AppendResponse
from tests.simulation.actors.actor import fetch_fields
from tests.simulation.cluster.harness.sim_ranges import (
    SimRanges,
    Writer,
    topic_replicas,
    values_in,
    write_more,
)
from tests.simulation.cluster.harness.sim_transactors import PARTITIONS, Transactor, all_seen, led_elsewhere
from tests.support.sim.world import nothing_is_lost
from txn.messages import Resolve, Scope
from wire.apis import ApiKey
from wire.errors import ErrorCode


class Scene:
    """Three nodes, and a partition whose leader is not the controller."""

    def __init__(self):
        self.cluster = SimRanges(21)
        self.cluster.create_topic("t", 6)
        self.cluster.whole()
        self.controller, self.place, self.leader = led_elsewhere(self.cluster)
        (self.third,) = set(self.cluster.names) - {self.controller, self.leader}
        self.group = self.cluster.members[self.leader].topics.get("t").group_of(self.place)
        self.writer = Writer(self.cluster, "t", self.place)

    def replica(self, node):
        return self.cluster.members[node].replica_manager.replica_of(self.group)

    def next_leader(self):
        others = self.controller, self.third
        self.cluster.run_until(lambda: any(self.replica(node).leads for node in others))
        return next(node for node in others if self.replica(node).leads)

    def goes_on_elsewhere(self):
        node = self.next_leader()
        write_more([self.writer], 3)
        assert self.cluster.read(node, "t", self.place)[1] == list(self.writer.acked)


@pytest.fixture
def scene():
    return Scene()


def test_late_message_about_a_lost_transaction_causes_no_duplicate_in_the_next(scene):
    cluster = scene.cluster
    one = Transactor(cluster, "x", "t", PARTITIONS, 1)
    list(one.begin())
    list(one.add([scene.place]))
    assert one.produce(scene.place, [b"once"], sequence=0) is ErrorCode.none
    cluster.advance(50)
    late = Resolve(scene.group, Scope(scene.group, b"", 0, 0, 0), [(one.producer_id, one.epoch, 1)], False)
    cluster.members[scene.controller].transactions.exchange.send(late)
    cluster.advance(50)
    assert one.produce(scene.place, [b"once"], sequence=0) is ErrorCode.none
    list(one.end(True))
    assert all_seen(cluster)[scene.place] == [b"once"]


def test_leader_is_replaced_when_its_log_fails_outside_a_write(scene):
    """No Raft write sees this failure, as happens when sealing a segment fails."""
    write_more([scene.writer], 3)
    scene.cluster.whole()
    scene.replica(scene.leader).fail(OSError(errno.EIO, "injected disk error"))
    scene.goes_on_elsewhere()


@pytest.mark.parametrize("how", ["error", "damage"])
def test_leader_is_replaced_when_it_cannot_read_entries_for_a_follower(scene, how):
    cluster = scene.cluster
    cluster.cut_power(scene.third)
    write_more([scene.writer], 3)
    cluster.advance(50)
    segment = scene.replica(scene.leader).active
    if how == "error":
        cluster.disks[scene.leader].fail("read", segment.path, times=1_000_000)
    else:
        cluster.disks[scene.leader].overwrite(segment.path, segment.end - 4, b"oops")
    cluster.heal()
    cluster.run_until(lambda: scene.replica(scene.third) is not None)
    scene.goes_on_elsewhere()


def test_follower_does_not_advance_its_commit_index_after_a_failed_write(scene):
    cluster = scene.cluster
    cluster.isolate(scene.third)
    write_more([scene.writer], 3)
    replica = scene.replica(scene.third)
    committed = replica.commit_index
    cluster.disks[scene.third].fail("write", replica.directory)
    cluster.heal()
    cluster.run_until(lambda: replica.failure is not None)
    assert replica.commit_index == committed


@pytest.mark.parametrize("operation", ["write", "flush"])
def test_node_stops_when_it_cannot_persist_its_hard_state(scene, operation):
    cluster = scene.cluster
    cluster.disks[scene.third].fail(operation, "hard-states")
    cluster.cut_power(scene.leader)
    cluster.scheduler.run_until(lambda: cluster.fatal, max_ms=10_000)
    assert "hard-states" in str(cluster.fatal[0])


def test_fetch_waits_until_a_new_leader_has_committed_in_its_term(scene):
    """Otherwise a consumer that reads up to the high watermark would miss acknowledged records."""
    cluster = scene.cluster
    write_more([scene.writer], 3)
    cluster.isolate(scene.leader)
    cluster.lost = lambda node, group, message: group == scene.group and isinstance(message, AppendResponse)
    node = scene.next_leader()
    assert cluster.fetch(node, "t", scene.place, 0).error_code is ErrorCode.not_leader_or_follower
    client = cluster.client(node)
    fields = fetch_fields("t", {scene.place: 0}, committed=False, max_wait_ms=30_000, max_bytes=1 << 20)
    number = client.send(ApiKey.FETCH, 11, **fields)
    cluster.advance(20)
    assert number not in client.answers
    cluster.lost = nothing_is_lost
    cluster.run_until(lambda: number in client.answers, max_ms=1_000)
    assert values_in(client.answers[number].responses[0].partitions[0].records, 0) == list(scene.writer.acked)


def test_stopping_node_counts_as_down_at_once_and_until_it_serves_again(scene):
    """Otherwise it would be given leaderships, and a rolling restart would move on to the next node too early."""
    cluster = scene.cluster
    view = cluster.controller().view
    cluster.stop(scene.leader)
    cluster.run_until(lambda: not cluster.stopping)
    assert list(view.down_nodes()) == [scene.leader]
    cluster.start_stopped()
    cluster.run_until(lambda: not view.down_nodes())
    assert len(cluster.members[scene.leader].replica_manager.active()) == 3 + 3  # the topic's and the shards'


def test_node_without_a_coordinator_closes_the_connection_on_find_coordinator(scene):
    """test_finding_coordinators.py covers this with a real client."""
    cluster = scene.cluster
    question = {"key_type": 0, "key": "g"}
    cluster.move_coordinator("g", scene.third)
    cluster.advance(50)
    assert cluster.ask(scene.third, ApiKey.FIND_COORDINATOR, 3, **question).node_id == scene.third
    cluster.isolate(scene.third)
    cluster.run_until(lambda: cluster.members[scene.third].view.coordinator("g") == NO_NODE)
    client = cluster.client(scene.third)
    client.send(ApiKey.FIND_COORDINATOR, 3, **question)
    cluster.advance(find_coordinator.WAIT_MS + 100)
    assert client.closed
    assert not client.answers


def test_restart_from_an_old_snapshot_does_not_recreate_a_deleted_range():
    """The replica would have no log and no hard state, so several such nodes could elect a second leader in a term."""
    scene = Scene()
    cluster = scene.cluster
    cluster.controller().metadata.snapshot()
    cluster.advance(200)
    cluster.ask(scene.controller, ApiKey.DELETE_TOPICS, 4, topic_names=("t",), timeout=1000)
    cluster.run_until(lambda: not topic_replicas(cluster.members[scene.third]))
    cluster.cut_power(scene.third)
    cluster.isolate(scene.third)
    cluster.start(scene.third)
    cluster.advance(200)
    member = cluster.members[scene.third]
    assert scene.group in member.topics.ranges
    assert not topic_replicas(member)
    cluster.heal()
    cluster.create_topic("new", 3)
    cluster.whole()
    assert set(member.replica_manager.hosted) == set(member.topics.ranges)
