"""How unsafe recovery rewrites each kind of metadata record."""

from __future__ import annotations

import uuid

from broker.cli.offline.recovery_plan import NUMBERS_BETWEEN, Here, Planner, positions_of
from broker.cli.offline.stopped_node import Replica
from broker.metadata.records import RangeRecord, first_segment
from raftish.core.membership import Membership
from txn import keys

ID = uuid.UUID(int=7).bytes
ALL = Membership(frozenset({0, 1, 2}))
KEY, OTHER = (5, 0, 1), (6, 0, 2)


def record(first, last, **more):
    return RangeRecord("t", ID, first, last, (0, 1, 2), 1, **more)


def replica(ends, segments, **more):
    return Replica(9, 3, 4, 3, ALL, ends, frozenset(segments), False, **more)


def header(state="COMMITTED", member=None):
    return {"state": state, "txid": "x", "member": member}


def write(segment, *writes):
    return {
        "kind": "write",
        "topic": "t",
        "segment": segment,
        "term": 1,
        "writes": [list(one) for one in writes],
    }


def planned(records, replicas, *, settled=None, coming=(), replace_lost=False):
    here = Here(0, replicas, coming, 2003, 20)
    return Planner(records, settled or {}, here, 99, replace_lost=replace_lost).make({0, 1, 2})


def base():
    return {
        keys.topic("t"): {"id": ID, "partitions": 4, "config": {}},
        keys.replicated_range(16): record(0, 1).value(),
        keys.replicated_range(17): record(2, 3).value(),
    }


HERE = first_segment(16)
THERE = first_segment(17)


def test_metadata_about_missing_offsets_is_truncated():
    records = base() | {
        keys.resolved(HERE): {0: 8, 1: 20},
        keys.resolved(HERE + 1): {0: 30},
        keys.resolved(THERE): {2: 30},
        keys.aborted(HERE, 0, 5): [14, 77],
        keys.aborted(HERE, 0, 10): [12, 77],
        keys.log_starts("t"): {0: 15, 1: 3, 2: 40},
    }
    plan = planned(records, {16: replica({0: 10, 1: 20}, [HERE])})
    assert keys.resolved(HERE) not in plan.puts
    assert plan.deletes == {keys.resolved(HERE + 1), keys.aborted(HERE, 0, 10)}
    assert plan.puts[keys.aborted(HERE, 0, 5)] == [9, 77]
    assert plan.puts[keys.log_starts("t")] == {0: 10, 1: 3, 2: 40}
    assert plan.cut == {("t", 0): (10, 30)}
    assert plan.lost == [17]
    assert RangeRecord.of(plan.puts[keys.replicated_range(17)]).lost


def test_other_nodes_are_removed_permanently():
    plan = planned(base(), {16: replica({}, [HERE]), 17: replica({}, [THERE])})
    alone = RangeRecord.of(plan.puts[keys.replicated_range(16)])
    assert (alone.replicas, alone.left, alone.dropped, alone.founders) == ((0,), (1, 2), (), (0, 1, 2))
    assert (alone.step, alone.factor, alone.target) == (1, 3, ())
    assert plan.out == {1, 2}
    assert {plan.puts[keys.cluster_node(node)]["state"] for node in plan.out} == {"REMOVED"}
    assert plan.puts[keys.PRODUCER_IDS] > NUMBERS_BETWEEN


def test_partly_lost_transaction_is_aborted_with_everything_committed_with_it():
    lost = (0, KEY, 9)
    records = base() | {
        keys.txn(KEY): header(member=["sink", 1, "a"]),
        keys.txn_op(KEY, 0): write(HERE, (0, 8, 9), (1, 2, 3)),
        keys.txn(OTHER): header(member=["sink", 1, "a"]),
        keys.txn_op(OTHER, 0): write(HERE, (1, 4, 5)),
    }
    both = {16: replica({0: 8, 1: 6}, [HERE], lost=frozenset({lost})), 17: replica({}, [THERE])}
    assert lost in positions_of(records)[16]
    plan = planned(records, both)
    assert set(plan.halves) == {KEY, OTHER}
    assert plan.puts[keys.txn(OTHER)]["state"] == "ABORTED"
    assert plan.puts[keys.aborted(HERE, 1, 4)] == [5, OTHER[0]]
    assert plan.puts[keys.aborted(HERE, 1, 2)] == [3, KEY[0]]
    assert keys.aborted(HERE, 0, 8) not in plan.puts, "it is not here"
    # The same holds if the header has since been deleted. If no records are lost, nothing is aborted.
    settled = {key: records.pop(key) for key in list(records) if key.startswith((keys.TXNS, keys.TXN_OPS))}
    plan = planned(records, both, settled=settled)
    assert plan.puts[keys.aborted(HERE, 1, 4)] == [5, OTHER[0]]
    assert keys.txn(OTHER) not in plan.puts
    whole = {16: replica({0: 10, 1: 6}, [HERE]), 17: replica({}, [THERE])}
    assert not planned(records, whole, settled=settled).halves


def test_lost_range_is_replaced_by_an_empty_range_with_a_new_number():
    records = base() | {keys.GROUP_NUMBERS: 5, keys.log_starts("t"): {2: 40}}
    plan = planned(records, {16: replica({}, [HERE])}, replace_lost=True)
    old = RangeRecord.of(plan.puts[keys.replicated_range(17)])
    ((group, first, last),) = old.becomes
    assert (old.lost, old.retired, first, last) == (True, True, 2, 3)
    new = RangeRecord.of(plan.puts[keys.replicated_range(group)])
    assert (new.replicas, new.base_term, new.factor, new.parents) == ((0,), 2003, 3, ())
    assert group > NUMBERS_BETWEEN
    assert plan.puts[keys.log_starts("t")] == {2: 0}
