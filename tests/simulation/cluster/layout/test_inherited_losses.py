"""The successors of a split or merge vote with the loss terms of their ancestors, partition by partition."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from broker.metadata import succession
from storage.log.replicated.replica import RangeReplica
from tests.simulation.cluster.harness.sim_ranges import SimRanges
from tests.simulation.cluster.harness.sim_reshapes import layout
from tests.simulation.cluster.harness.sim_transactors import PARTITIONS, GivenUp, Transactor, all_seen
from tests.simulation.cluster.mutants.reshape_mutants import succeeds_parents_that_have_not_ended
from tests.support.fault_points import fault_point

VALUE = b"written before the loss"


def commits(partition, *changes, during=None):
    """Write to `partition`, give the range of partitions 0 and 1 a loss term, change the layout and try to commit.

    The change `during` is requested before the loss, and the range ends its log only after it.
    """
    cluster = SimRanges(41)
    cluster.create_topic("t", 6)
    producer = Transactor(cluster, "x", "t", PARTITIONS, 2)
    producer.run(True)
    list(producer.write(partition, [VALUE]))
    leader, _ = cluster.leader("t", 0)
    successor = next(node for node in cluster.names if node != leader)
    group = cluster.members[leader].topics.get("t").group_of(0)
    with (
        patch.object(*fault_point("raft.loss-term-of-election"), lambda raft: raft.term),
        patch.object(RangeReplica, "retire", return_value=False),
    ):
        if during:
            layout(cluster, during[0], "t", wait_ms=200, **during[1])
        cluster.members[leader].leaderships.transfer_leadership(group, successor)
        cluster.run_until(lambda: cluster.members[successor].topics.replica_of(group).leads)
    for what, fields in changes:
        assert layout(cluster, what, "t", **fields).changed
    cluster.advance(1000)
    try:
        list(producer.end(True))
    except GivenUp:
        list(producer.begin())
        is_committed = False
    else:
        is_committed = True
    assert (VALUE in all_seen(cluster)[partition]) == is_committed
    return is_committed


SPLIT, MERGE = ("split", {"at": (1,)}), ("merge", {"first": 0, "last": 3})


@pytest.mark.parametrize("changes", [[SPLIT], [MERGE], [SPLIT, MERGE]], ids=["split", "merge", "both"])
def test_loss_in_an_ancestor_aborts_the_transaction(changes):
    assert not commits(1, *changes)


def test_loss_in_the_other_parent_of_a_merge_does_not():
    assert commits(2, MERGE)


def test_planted_successor_that_forgets_its_ancestors_losses_is_detected():
    with patch.object(succession, "loss_terms", lambda record, own: ((record.first, record.last, own),)):
        assert commits(1, SPLIT)


def test_planted_succession_before_the_parent_has_ended_is_detected():
    """The parent's loss term is final only once its last entry is committed."""
    assert not commits(1, during=SPLIT)
    with succeeds_parents_that_have_not_ended():
        assert commits(1, during=SPLIT)
