"""How unsafe recovery rewrites each kind of metadata record."""

from __future__ import annotations

import uuid

from broker.cli.offline.recovery_plan import NUMBERS_BETWEEN, Here, Planner
from broker.cli.offline.stopped_node import Replica
from broker.metadata.records import RangeRecord
from raftish.core.membership import Membership
from txn import keys

ID = uuid.UUID(int=7).bytes
ALL = Membership(frozenset({0, 1, 2}))


def record(first, last, **more):
    return RangeRecord("t", ID, first, last, (0, 1, 2), 1, **more)


def replica(ends):
    return Replica(9, 3, 3, ALL, ends, False, {})


def planned(records, replicas, *, coming=(), replace_lost=False):
    here = Here(0, replicas, coming, 2003, 20)
    return Planner(records, here, 99, replace_lost=replace_lost).make({0, 1, 2})


def base():
    return {
        keys.topic("t"): {"id": ID, "partitions": 4, "config": {}},
        keys.replicated_range(16): record(0, 1).value(),
        keys.replicated_range(17): record(2, 3).value(),
    }


def test_metadata_about_missing_offsets_is_truncated():
    records = base() | {
        keys.log_starts("t"): {0: 15, 1: 3, 2: 40},
    }
    plan = planned(records, {16: replica({0: 10, 1: 20})})
    assert plan.puts[keys.log_starts("t")] == {0: 10, 1: 3, 2: 40}
    assert plan.puts[keys.topic("t")]["truncations"] == [[2003, {0: 10, 1: 20}]]
    assert plan.cut == {("t", 0): (10, 15)}
    assert plan.lost == [17]
    assert RangeRecord.of(plan.puts[keys.replicated_range(17)]).lost


def test_other_nodes_are_removed_permanently():
    plan = planned(base(), {16: replica({}), 17: replica({})})
    alone = RangeRecord.of(plan.puts[keys.replicated_range(16)])
    assert (alone.replicas, alone.left, alone.dropped, alone.founders) == ((0,), (1, 2), (), (0, 1, 2))
    assert (alone.step, alone.factor, alone.target) == (1, 3, ())
    assert plan.out == {1, 2}
    assert {plan.puts[keys.cluster_node(node)]["state"] for node in plan.out} == {"REMOVED"}
    assert plan.puts[keys.PRODUCER_IDS] > NUMBERS_BETWEEN


def test_lost_range_is_replaced_by_an_empty_range_with_a_new_number():
    records = base() | {keys.GROUP_NUMBERS: 5, keys.log_starts("t"): {2: 40}}
    plan = planned(records, {16: replica({})}, replace_lost=True)
    old = RangeRecord.of(plan.puts[keys.replicated_range(17)])
    ((group, first, last),) = old.becomes
    assert (old.lost, old.retired, first, last) == (True, True, 2, 3)
    new = RangeRecord.of(plan.puts[keys.replicated_range(group)])
    assert (new.replicas, new.base_term, new.factor, new.parents) == ((0,), 2003, 3, ())
    assert new.loss_terms == ((2, 3, 2003),)
    assert group > NUMBERS_BETWEEN
    assert plan.puts[keys.log_starts("t")] == {2: 0}


def test_range_that_never_started_here_begins_with_a_loss_term():
    """The other nodes may have accepted writes of open transactions in its first terms."""
    plan = planned(base(), {16: replica({})}, coming=[17])
    fresh = RangeRecord.of(plan.puts[keys.replicated_range(17)])
    assert (fresh.base_term, fresh.loss_terms) == (2003, ((2, 3, 2003),))
