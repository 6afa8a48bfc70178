"""A producer's second batch is not taken for its first, which could then never be appended."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from broker.replicas.view import REORDER_GRACE_MS
from raftish.core.raft import NotNow
from tests.simulation.cluster.harness.sim_ranges import SimRanges
from tests.simulation.cluster.harness.sim_transactors import Transactor
from tests.support.sim.deployment import produced, send_produce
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


@pytest.mark.parametrize("retries", [True, False])
def test_new_leader_waits_for_the_first_batch_of_a_transaction_v1(retries):
    scene = Scene(transactional=True)
    cluster, target = scene.cluster, (scene.leader + 1) % 3
    cluster.members[scene.leader].leaderships.transfer_leadership(scene.group, target)
    cluster.run_until(lambda: cluster.members[target].host.groups[scene.group].raft.is_leader)
    cluster.advance(30)
    old, new = cluster.client(scene.leader), cluster.client(target)
    assert scene.produce(old, 0).error_code is ErrorCode.not_leader_or_follower
    assert scene.produce(new, 1).error_code is ErrorCode.not_enough_replicas
    if retries:
        assert [scene.produce(new, at).base_offset for at in range(2)] == [0, 1]
    else:
        # The first batch may belong to a transaction that was aborted.
        cluster.advance(REORDER_GRACE_MS)
        assert scene.produce(new, 1).base_offset == 0
