"""A producer's second batch is not taken for its first, which could then never be appended."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from raftish.core.raft import NotNow
from tests.simulation.cluster.harness.sim_ranges import SimRanges
from tests.simulation.cluster.harness.sim_transactors import Transactor
from tests.support.sim.deployment import Deployment, produced, send_produce
from tests.support.sim.node import batch
from wire.errors import ErrorCode


class Scene:
    """An idempotent producer, or one of transactions v1, that has not written to the only partition yet."""

    def __init__(self, *, transactional):
        cluster = self.cluster = SimRanges(3)
        cluster.create_topic("t", 1)
        cluster.whole()
        self.leader = cluster.leader("t", 0)[0]
        self.group = cluster.members[self.leader].topics.get("t").group_of(0)
        self.identity = {"producer_id": 7, "epoch": 0, "transactional": transactional}
        self.name = "x" if transactional else None
        if transactional:
            producer = Transactor(cluster, "x", "t", [0], protocol=1)
            list(producer.begin())
            list(producer.add([0]))
            self.identity |= {"producer_id": producer.producer_id, "epoch": producer.epoch}

    def send(self, client, sequence):
        records = batch(b"v", sequence=sequence, **self.identity)
        return send_produce(client, "t", records, version=9, transactional_id=self.name)

    def result(self, client, number):
        self.cluster.run_until(lambda: number in client.answers)
        return produced(client.answers[number])

    def produce(self, client, sequence):
        return self.result(client, self.send(client, sequence))

    def change_leader(self):
        """Transfer the leadership, and return clients of the old and the new leader."""
        cluster, target = self.cluster, (self.leader + 1) % 3
        cluster.members[self.leader].leaderships.transfer_leadership(self.group, target)
        cluster.run_until(lambda: cluster.members[target].host.groups[self.group].raft.is_leader)
        cluster.advance(30)
        return cluster.client(self.leader), cluster.client(target)


@pytest.mark.parametrize("transactional", [False, True])
@pytest.mark.parametrize("first", [0, 5], ids=["new", "expired"])
def test_second_batch_does_not_overtake_a_first_one_that_raft_refused(transactional, first):
    scene = Scene(transactional=transactional)
    cluster, client = scene.cluster, scene.cluster.client(scene.leader)
    group = cluster.members[scene.leader].host.groups[scene.group]
    with patch.object(group, "propose_written", side_effect=NotNow("too much is uncommitted")) as propose:
        refused = scene.send(client, first)
        cluster.run_until(lambda: propose.called)
    assert scene.produce(client, first + 1).error_code is not ErrorCode.none
    assert scene.result(client, refused).error_code is ErrorCode.not_leader_or_follower
    assert scene.produce(client, first + 2).error_code is not ErrorCode.none
    assert [scene.produce(client, first + at).base_offset for at in range(3)] == [0, 1, 2]


def test_producer_whose_state_expired_continues_on_the_same_connection():
    scene = Scene(transactional=False)
    client = scene.cluster.client(scene.leader)
    assert scene.produce(client, 0).base_offset == 0
    scene.cluster.members[scene.leader].topics.get("t").partitions[0].producers.forget(7)
    assert scene.produce(client, 1).base_offset == 1


@pytest.mark.parametrize("transactional", [False, True])
@pytest.mark.parametrize("written", [0, 2], ids=["unknown", "known"])
def test_batch_that_overtakes_one_to_the_old_leader_is_resent_in_order(transactional, written):
    scene = Scene(transactional=transactional)
    for sequence in range(written):
        assert scene.produce(scene.cluster.client(scene.leader), sequence).base_offset == sequence
    old, new = scene.change_leader()
    assert scene.produce(old, written).error_code is ErrorCode.not_leader_or_follower
    for ahead in (1, 2):
        assert scene.produce(new, written + ahead).error_code is ErrorCode.not_enough_replicas
    for sequence in range(written, written + 3):
        assert scene.produce(new, sequence).base_offset == sequence
    assert scene.produce(new, 100).error_code is ErrorCode.out_of_order_sequence_number


@pytest.mark.parametrize("transactional", [False, True])
def test_new_leader_accepts_the_first_retry_of_a_producer_that_it_has_no_trace_of(transactional):
    scene = Scene(transactional=transactional)
    _, new = scene.change_leader()
    assert {scene.produce(new, at).error_code for at in (5, 6)} == {ErrorCode.not_enough_replicas}
    assert [scene.produce(new, at).base_offset for at in (5, 6)] == [0, 1]


def after_expiry(event):
    """Return a cluster in which producer 7 wrote sequences 0 to 4, its state expired, and then `event` happened."""
    brokers = Deployment(3, producer_id_expiration_ms=1_000)
    cluster = brokers.cluster
    cluster.create_topic("t", 2)
    brokers.produce("t", batch(*[b"v"] * 5, producer_id=7, epoch=0, sequence=0))
    brokers.advance(1_100)
    for _ in range(4):  # Producers expire when a segment rolls.
        brokers.produce("t", batch(bytes(40_000)))
    leader, epoch = cluster.leader("t", 0)
    if event == "failover":
        cluster.cut_power(leader)
        brokers.advance(2_000)
    else:
        getattr(brokers, event)()
    assert cluster.leader("t", 0)[1] > epoch
    assert not any(brokers.partitions(node)[0].producers.states for node in cluster.members)
    return brokers


@pytest.mark.parametrize("event", ["failover", "restart", "restart_cleanly"])
def test_new_leader_accepts_a_producer_whose_state_expired_at_once(event):
    result = after_expiry(event).produce("t", batch(b"v", producer_id=7, epoch=0, sequence=5))
    assert (result.error_code, result.base_offset) == (ErrorCode.none, 9)


def test_second_batch_of_a_producer_whose_state_expired_does_not_overtake_the_first():
    brokers = after_expiry("failover")
    results = [brokers.produce("t", batch(b"v", producer_id=7, epoch=0, sequence=at)) for at in (6, 5, 6)]
    assert results[0].error_code is ErrorCode.not_enough_replicas
    assert [one.base_offset for one in results[1:]] == [9, 10]


def test_refusal_on_the_same_connection_is_no_obstacle_once_another_leader_has_appended_the_batch():
    scene = Scene(transactional=False)
    cluster, follower = scene.cluster, (scene.leader + 1) % 3
    client = cluster.client(follower)
    assert scene.produce(client, 0).error_code is ErrorCode.not_leader_or_follower
    assert scene.produce(cluster.client(scene.leader), 0).base_offset == 0
    scene.change_leader()
    cluster.members[follower].topics.get("t").partitions[0].producers.evict(7)
    assert scene.produce(client, 1).base_offset == 1


def test_restarted_single_broker_accepts_an_unknown_producer_at_once():
    broker = Deployment(1)
    broker.create("t")
    broker.restart()
    assert broker.produce("t", batch(b"v", producer_id=7, epoch=0, sequence=5)).base_offset == 0
