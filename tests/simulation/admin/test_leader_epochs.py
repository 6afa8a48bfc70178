"""The leader epoch in Metadata never goes back, whenever the nodes restart."""

from __future__ import annotations

import errno
import weakref
from unittest.mock import patch

import pytest

from broker.app.request_router import RequestRouter
from broker.net.call import Call
from broker.replicas.leader_epochs import raise_epochs
from tests.simulation.cluster.harness.sim_ranges import SimRanges
from tests.simulation.cluster.harness.sim_recovery import go_on_alone, lose_all_but
from tests.simulation.cluster.harness.sim_reshapes import Reshaper
from tests.support.sim.deployment import Deployment
from wire.apis import ApiKey


class EpochWatch:
    """Keeps a Metadata request in flight to every node, and checks the epochs in the responses."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.highest = {}
        """By partition, from any node."""
        self._floors = {node: {} for node in cluster.names}
        self._clients = {}
        self._due_ms = dict.fromkeys(cluster.names, 0)

    def run(self, ms):
        end_ms = self.cluster.scheduler.monotonic_ms() + ms
        self.cluster.run_until(lambda: self._poll() or self.cluster.scheduler.monotonic_ms() >= end_ms)

    def run_until_an_epoch_rises(self):
        before = dict(self.highest)
        self.cluster.run_until(lambda: self._poll() or self.highest != before)

    def restart_all(self):
        for node in self.cluster.names:
            self.cluster.cut_power(node)
            self._floors[node] = dict(self.highest)
        self._clients.clear()
        for node in self.cluster.names:
            self.cluster.start(node)

    def _poll(self):
        now_ms = self.cluster.scheduler.monotonic_ms()
        for node, member in self.cluster.members.items():
            serves = member.has_caught_up or member.node.controller is not None
            for partition in member.topics.get("t").partitions if serves else ():
                known = member.view.leadership(partition)
                if known.leader == node and member.view.has_committed_in_term(partition):
                    assert known.epoch == partition.log.term
            if serves and node not in self._clients and now_ms >= self._due_ms[node]:
                self._due_ms[node] = now_ms + 1  # Virtual time passes only while the nodes are idle.
                self._clients[node] = self.cluster.client(node)
                self._clients[node].send(ApiKey.METADATA, 9, topics=[{"name": "t"}])
            client = self._clients.get(node)
            if client is not None and (client.answers or client.closed):
                self._clients.pop(node).session.lost()
                for one in client.answers[1].topics[0].partitions if client.answers else ():
                    index, floors = one.partition_index, self._floors[node]
                    assert one.leader_epoch >= floors.get(index, 0), (node, one)
                    floors[index] = one.leader_epoch
                    self.highest[index] = max(one.leader_epoch, self.highest.get(index, 0))


@pytest.mark.parametrize(("nodes", "factor"), [(1, 1), (3, 1), (3, 3)])
@pytest.mark.parametrize("splits", [False, True])
@pytest.mark.parametrize("seed", [1, 2])
def test_leader_epoch_in_metadata_never_goes_back(nodes, factor, splits, seed):
    cluster = SimRanges(seed, nodes=nodes)
    for number in range(0 if splits else 8):
        cluster.create_topic(f"opened-first-{number}", 3, nodes)
    cluster.create_topic("t", 4, factor)
    cluster.whole()
    watch = EpochWatch(cluster)
    if splits:
        Reshaper(cluster, "t", 4, 200)
    for _ in range(2):
        watch.run(1_000)
        if splits:
            watch.run_until_an_epoch_rises()
        for _ in range(3):
            watch.restart_all()
            watch.run_until_an_epoch_rises()
    assert min(watch.highest.values()) > (100 if splits else 1)


def test_single_broker_knows_its_leader_epochs_before_it_has_opened_its_ranges():
    broker = Deployment(1)
    for number in range(150):
        broker.create(f"t{number}")
    broker.restart()
    assert broker.metadata("t149").partitions[0].leader_epoch == 2
    seen, on_caught_up = [], RequestRouter.on_caught_up

    def observe(router):
        on_caught_up(router)
        seen.extend(router.cluster.leadership(topic.partitions[0]) for topic in router.topics)

    with patch.object(RequestRouter, "on_caught_up", observe):
        broker.restart()
    assert {one.epoch for one in seen if one.leader < 0} == {2}


def restart_the_only_replica(cluster, node):
    cluster.cut_power(node)
    cluster.start(node)
    member = cluster.members[node]
    cluster.run_until(lambda: member.has_started and member.topics.get("t").partitions[0].log.leads)


@pytest.mark.parametrize("key", [ApiKey.METADATA, ApiKey.DESCRIBE_TOPIC_PARTITIONS], ids=lambda key: key.name)
@pytest.mark.parametrize("elections", [1, 2])
def test_restarted_nodes_know_the_leader_epoch_of_a_range_whose_replicas_are_down(key, elections):
    brokers = Deployment(3)
    cluster = brokers.cluster
    brokers.create("t", assignment=[[2]])
    if elections == 2:
        restart_the_only_replica(cluster, 2)
        brokers.advance(50)
    answer = brokers.client(2).ask(key, 9 if key is ApiKey.METADATA else 0, topics=[{"name": "t"}])
    assert answer.topics[0].partitions[0].leader_epoch == elections
    for node in range(3):
        cluster.cut_power(node)
    for node in range(2):
        cluster.start(node)
    cluster.run_until(lambda: all(one.has_started for one in cluster.members.values()))
    assert [cluster.leader("t", 0, asking=node) for node in range(2)] == [(-1, elections)] * 2


def cluster_with_an_unrecorded_epoch():
    """Return a cluster, and the node that leads topic "t" in epoch 2. That node is not the controller."""
    brokers = Deployment(3)
    node = (brokers.controller + 1) % 3
    brokers.create("t", assignment=[[node]])
    restart_the_only_replica(brokers.cluster, node)
    return brokers, node


def test_node_that_loses_the_controller_does_not_report_an_unrecorded_epoch():
    brokers, node = cluster_with_an_unrecorded_epoch()
    for other in {0, 1, 2} - {node}:
        brokers.cluster.cut_power(other)
    client = brokers.client(node)
    client.send(ApiKey.METADATA, 9, topics=[{"name": "t"}])
    brokers.cluster.run_until(lambda: client.closed or client.answers)
    assert not client.answers


def full_disks():
    """Make the followers of the metadata group refuse all entries."""
    full = OSError(errno.ENOSPC, "No space left on device")
    return patch("broker.replicas.manager.reserve_metadata_space", side_effect=full)


def test_clients_find_their_leaders_while_full_disks_block_the_metadata_log():
    brokers, node = cluster_with_an_unrecorded_epoch()
    with full_disks() as refuse:
        assert brokers.metadata("t", node).partitions[0].leader_id == node
        assert refuse.called
        began_ms = brokers.scheduler.monotonic_ms()
        assert brokers.metadata("t", node).partitions[0].leader_id == node
        assert brokers.scheduler.monotonic_ms() == began_ms, "only the first request waits"


def test_node_waits_for_the_record_again_once_the_disks_have_space():
    brokers, node = cluster_with_an_unrecorded_epoch()
    cluster, other = brokers.cluster, 3 - node - brokers.controller
    brokers.advance(500)
    with full_disks():
        brokers.metadata("t", other)
    brokers.advance(1_000)
    restart_the_only_replica(cluster, node)
    brokers.advance(500)
    assert cluster.leader("t", 0, asking=other) == (node, 3)
    for one in range(3):
        cluster.cut_power(one)
    for one in {0, 1, 2} - {node}:
        cluster.start(one)
    brokers.advance(2_000)
    assert cluster.leader("t", 0, asking=other) == (-1, 3)


def test_closed_connection_frees_its_waiting_response():
    brokers, node = cluster_with_an_unrecorded_epoch()
    client, answer_raw, responses = brokers.client(node), Call.answer_raw, []

    def observe(call, buffers):
        views = [memoryview(one) for one in buffers]
        responses.append(weakref.ref(views[0]))
        answer_raw(call, views)

    with patch.object(Call, "answer_raw", observe):
        client.send(ApiKey.METADATA, 9, topics=[{"name": "t"}])
    assert responses[0]() is not None
    client.session.lost()
    assert responses[0]() is None


@pytest.mark.parametrize("has_replica", [True, False])
def test_unsafe_recovery_continues_above_the_recorded_epoch(has_replica):
    brokers = Deployment(3)
    cluster, node = brokers.cluster, brokers.controller
    brokers.create("t", assignment=[[0, 1, 2] if has_replica else [(node + 1) % 3]])
    store = brokers.node(node).metadata.store
    # As if the other replicas had held these elections without the survivor.
    store.apply(raise_epochs(store, {brokers.node(node).topics.get("t").group_of(0): 5_000}))
    brokers.advance(500)
    lose_all_but(cluster, node)
    go_on_alone(cluster, node, replace_lost=True)
    brokers.advance(1_000)
    leader, epoch = cluster.leader("t", 0)
    assert leader == node
    assert epoch > 5_000
