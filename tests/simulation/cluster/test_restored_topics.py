"""A restored topic has the id of the deleted one. Transactions must not take its ranges for the deleted ones."""

from __future__ import annotations

from broker.metadata.restored import Restored
from broker.replicas.raft.metadata_group import METADATA_GROUP
from raftish.core.messages import AppendRequest
from tests.simulation.cluster.harness.sim_link import nothing_is_lost
from tests.simulation.cluster.harness.sim_ranges import SimRanges
from tests.simulation.cluster.harness.sim_transactors import Transactor, headers, read_committed
from wire.apis import ApiKey


def started():
    cluster = SimRanges(3)
    cluster.create_topic("t", 1)
    producer = Transactor(cluster, "x", "t", [0], 2)
    list(producer.begin())
    return cluster, producer, cluster.controller().topics.get("t").id


def delete(cluster):
    cluster.ask(cluster.controller().node_id, ApiKey.DELETE_TOPICS, 4, topic_names=("t",), timeout=1000)
    cluster.run_until(lambda: not any(one.topics.get("t") for one in cluster.members.values()))


def restore(cluster, topic_id, replicas=()):
    created = []
    restored = Restored(topic_id, [0], b"", ())
    cluster.controller().node.controller.topics.create("t", 1, {}, created.append, -1, replicas, restored)
    cluster.run_until(lambda: created)
    assert created[0].id == topic_id


def test_a_transaction_that_wrote_before_the_deletion_commits():
    cluster, producer, topic_id = started()
    leader, _ = cluster.leader("t", 0)
    member = cluster.members[leader]
    # The restored range begins in an earlier term than the one in which the transaction joins.
    member.leaderships.transfer_leadership(member.topics.get("t").group_of(0), (leader + 1) % 3)
    cluster.advance(500)
    list(producer.write(0, [b"deleted"]))
    delete(cluster)
    restore(cluster, topic_id)
    cluster.move_coordinator("x", (cluster.coordinator_of("x").node_id + 1) % 3)
    identity = {"producer_id": producer.producer_id, "producer_epoch": producer.epoch}
    answer = producer.ask(ApiKey.END_TXN, 5, transactional_id="x", committed=True, **identity)
    assert answer is not None, "the transaction stays PREPARING"
    assert not answer.error_code
    cluster.run_until(lambda: not headers(cluster))


def test_a_coordinator_that_knows_only_of_the_deletion_does_not_skip_the_restored_range():
    cluster, producer, topic_id = started()
    controller = cluster.controller().node_id
    behind = (controller + 1) % 3
    cluster.move_coordinator("x", behind)
    delete(cluster)
    cluster.advance(200)
    cluster.lost = lambda node, group, message: (
        group == METADATA_GROUP and isinstance(message, AppendRequest) and message.target == behind
    )
    restore(cluster, topic_id, [(controller,)])
    assert not producer.produce(0, [b"restored"], node=controller)
    assert cluster.members[behind].topics.get("t") is None
    cluster.scheduler.call_later(1500, setattr, cluster, "lost", nothing_is_lost)
    list(producer.end(True))
    cluster.advance(6000)
    assert read_committed(cluster, controller, "t", 0)[0] == [b"restored"]
