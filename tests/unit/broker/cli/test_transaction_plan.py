"""Which outcomes an unsafe recovery gives to transactions whose logs end at different moments."""

from __future__ import annotations

from dataclasses import replace
from uuid import UUID

import pytest

from broker.cli.offline.shard_records import ShardRecords
from broker.cli.offline.stopped_node import Replica
from broker.cli.offline.transaction_plan import Coordinators, TransactionPlan, TransactionPlanner
from broker.cli.offline.transaction_traces import Tail, Trace
from broker.metadata.records import RangeRecord
from raftish.core.membership import Membership
from storage.segment.payloads import Outcomes
from txn import keys
from txn.messages import Scope
from txn.records import State, StoreBatch
from txn.transaction import Transaction

ID = bytes(16)
KEY, OTHER = (5, 0, 10), (6, 0, 11)
RANGES = {16: RangeRecord("t", ID, 0, 1, (0,), 1), 17: RangeRecord("t", ID, 2, 3, (0,), 1)}
BATCH = (0, 5, 8, 9)
REVOKED = Outcomes([], [], [BATCH])


def header(state="COMMITTED", groups=(16, 17), member=None, durable=False):
    joined = {group: Scope(group, ID, RANGES[group].first, RANGES[group].last, 1) for group in groups}
    return Transaction(KEY, "x", 0, 0, durable, State(state), member and tuple(member), joined)


def log(unresolved=(), traces=(), *, has_ended=False, **tail):
    replica = Replica(9, 3, 3, Membership(frozenset({0})), {}, has_ended, dict(unresolved))
    return replica, Tail(dict(traces), **tail)


def resolved():
    return log(traces={KEY: Trace(is_committed=True, visible=[BATCH])})


def planned(logs, live=(), deleted=(), last_seq=11, ranges=RANGES):
    records = dict(live), dict(deleted)
    replicas, tails = ({group: one[part] for group, one in logs.items()} for part in (0, 1))
    return TransactionPlanner(
        Coordinators({0: ShardRecords(1, *records, last_seq)}), ranges, replicas, tails
    ).make()


@pytest.mark.parametrize("where", ["live", "deleted"])
@pytest.mark.parametrize("state", ["PREPARING", "COMMITTED"])
def test_complete_transaction_is_committed_where_it_is_unresolved(state, where):
    plan = planned({16: resolved(), 17: log({KEY: True})}, **{where: {KEY: header(state)}})
    assert plan == TransactionPlan({17: [Outcomes([KEY], [])]})


@pytest.mark.parametrize("where", ["live", "deleted"])
@pytest.mark.parametrize(
    "behind",
    [
        {},
        {17: log()},
        {17: log(is_whole=False, last_seqs={5: 9})},
        {17: log(traces={KEY: Trace(has_aborted_batches=True)}, last_seqs={5: 10})},
    ],
    ids=["lost range", "no entry", "an earlier batch is the last", "interrupted recovery"],
)
def test_transaction_that_one_range_lacks_is_revoked_in_the_others(behind, where):
    plan = planned({16: resolved()} | behind, **{where: {KEY: header()}})
    assert plan == TransactionPlan({16: [REVOKED]}, [KEY])


def test_batches_without_a_prepare_entry_may_be_incomplete():
    plan = planned({16: resolved(), 17: log({KEY: False})}, {KEY: header()})
    assert plan == TransactionPlan({16: [REVOKED], 17: [Outcomes([], [KEY], [])]}, [KEY])


@pytest.mark.parametrize("live", [{}, {KEY: header("OPEN", [16])}])
def test_commit_whose_participants_are_unknown_is_revoked(live):
    assert planned({16: resolved(), 17: log()}, live, last_seq=9) == TransactionPlan({16: [REVOKED]}, [KEY])


def test_members_of_a_multi_producer_transaction_are_aborted_together():
    members = {
        KEY: header(groups=[16], member=["s", 1, "a"]),
        OTHER: header(groups=[17], member=["s", 1, "a"]),
    }
    plan = planned({16: resolved(), 17: log({OTHER: False})}, members)
    assert plan == TransactionPlan({16: [REVOKED], 17: [Outcomes([], [OTHER], [])]}, [KEY, OTHER])


def test_writes_to_an_ancestor_or_a_deleted_topic_are_not_missing():
    child = {18: replace(RANGES[17], parents=(17,)), 16: RANGES[16]}
    assert planned({16: resolved(), 18: log()}, {KEY: header()}, ranges=child) == TransactionPlan()
    assert planned({16: resolved()}, {KEY: header()}, ranges={16: RANGES[16]}) == TransactionPlan()
    replaced = {18: RANGES[17], 16: RANGES[16]}
    assert planned({16: resolved(), 18: log()}, {KEY: header()}, ranges=replaced).halves == [KEY]


def test_undecided_transaction_is_left_to_its_coordinator():
    logs = {16: log({KEY: True}), 17: log({KEY: False})}
    assert planned(logs, {KEY: header("PREPARING")}) == TransactionPlan()
    assert planned(logs, last_seq=9) == TransactionPlan()


@pytest.mark.parametrize(
    ("logs", "live"),
    [
        ({16: resolved(), 17: log(is_whole=False)}, {KEY: header()}),
        ({16: resolved(), 17: log({KEY: True}, has_ended=True)}, {KEY: header()}),
        ({16: log({KEY: True}), 17: log()}, {KEY: header("PREPARING", durable=True)}),
        ({16: log({KEY: False}), 17: log()}, {KEY: header("OPEN", durable=True)}),
        ({16: log(is_whole=False), 17: log({KEY: True})}, {}),
    ],
    ids=["beyond the tail", "retired range", "durable and preparing", "durable and open", "record trimmed"],
)
def test_what_cannot_be_known_is_reported(logs, live):
    assert planned(logs, live) == TransactionPlan(doubtful=[KEY])


@pytest.mark.parametrize(
    ("logs", "live", "is_moved", "skips"),
    [
        pytest.param([resolved(), resolved()], {KEY: header()}, True, False, id="complete"),
        pytest.param([resolved(), log()], {KEY: header()}, True, True, id="revoked"),
        pytest.param([log(), log()], {KEY: header()}, False, True, id="all output is lost"),
        pytest.param([log(), log()], {KEY: header("OPEN")}, True, True, id="only the group saw the commit"),
        pytest.param([log(), log()], {KEY: header("OPEN")}, False, False, id="never committed"),
        pytest.param([log(), log()], {}, True, False, id="committed long ago"),
    ],
)
def test_group_is_named_if_its_offsets_outlive_the_output(logs, live, is_moved, skips):
    shard = ShardRecords(1, live, {}, 11)
    pending = keys.pending_offset(KEY, "g", UUID(int=1), 0)
    shard.note_offsets(StoreBatch(0, {pending: []}, []))
    if is_moved:
        shard.note_offsets(StoreBatch(0, {keys.group_offset("g", UUID(int=1), 0): []}, [pending]))
    replicas, tails = (dict(zip(RANGES, part, strict=True)) for part in zip(*logs, strict=True))
    plan = TransactionPlanner(Coordinators({0: shard}), RANGES, replicas, tails).make()
    assert plan.skipping_groups == (["g"] if skips else [])
