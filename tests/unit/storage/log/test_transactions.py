"""Tests the transaction state of a range: votes, outcomes, and what survives which change of the files."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import pytest

from storage.log.checkpoint import Transactions
from storage.log.partition_transactions import PartitionTransactions
from storage.log.replicated.append_queue import MAX_KEYS_PER_ENTRY
from storage.log.replicated.replica import RangeReplica
from storage.log.transactions import RangeTransactions
from storage.segment.numbering import NOOP, NORMAL, Entry
from storage.segment.payloads import (
    BadPayload,
    Outcomes,
    Prepare,
    TransactionEntry,
    decode,
    encode_transaction_entry,
    is_batch,
)
from tests.support.campaigns import sized
from tests.support.fault_points import FaultPoint, fault_point
from tests.unit.storage.range_model import SMALL, Owner
from tests.unit.storage.replica_chains import Chain, content
from tests.unit.storage.replica_model import open_one
from tests.unit.storage.transaction_model import TransactionWorld
from wire.errors import ErrorCode, KafkaError

A, B = (7, 0, 1), (7, 0, 2)
LOSSES = ((0, 2, 0),)


def new() -> tuple[RangeTransactions, PartitionTransactions]:
    partitions = {0: PartitionTransactions(), 1: PartitionTransactions()}
    return RangeTransactions(partitions), partitions[0]


def test_vote_is_the_first_prepare_since_the_join() -> None:
    transactions, _ = new()
    assert transactions.vote(A, 0, 1, 1) is None
    transactions.apply(Prepare(((0, 1, 0),), [A]), 1)
    assert transactions.vote(A, 0, 1, 1) == 0
    assert transactions.vote(A, 0, 1, 2) is None, "the leader of term 2 may have lacked that entry"
    transactions.apply(Prepare(((0, 1, 3),), [A]), 3)
    assert (transactions.vote(A, 0, 1, 1), transactions.vote(A, 0, 1, 2)) == (0, 3)


def test_prepare_without_batches_is_unresolved_but_holds_back_no_reader() -> None:
    transactions, partition = new()
    transactions.apply(Prepare(((0, 1, 0),), [A]), 1)
    assert (list(transactions.unresolved()), partition.first_open_offset) == ([A], None)
    assert transactions.apply(Outcomes([], [A, B]), 1) == []
    assert not transactions.unresolved()


def test_late_batch_does_not_abort_the_next_transaction_of_its_producer() -> None:
    transactions, partition = new()
    transactions.add_batch(A, 0, 0, 0)
    transactions.add_batch(B, 0, 1, 1)
    transactions.apply(Outcomes([B], []), 1)
    transactions.add_batch(A, 0, 2, 2)
    transactions.apply(Outcomes([], [A]), 1)
    assert [partition.is_aborted(7, offset) for offset in range(3)] == [True, False, True]


def test_votes_on_many_transactions_follow_the_prepare_entry_of_each() -> None:
    transactions, _ = new()
    other, unknown = (8, 0, 9), (9, 0, 10)
    transactions.apply(Prepare(((0, 1, 0),), [A, other]), 1)
    transactions.apply(Prepare(((0, 1, 2),), [A, B]), 2)
    keys = [unknown, A, other, B, B, unknown, other]
    assert transactions.votes(keys, 0, 1, 1) == [None, 0, 0, 2, 2, None, 0]
    assert transactions.votes(keys, 0, 1, 2) == [None, 2, None, 2, 2, None, None]


def test_commit_that_is_shown_early_keeps_its_vote_and_is_hidden_again_by_a_restart() -> None:
    transactions, partition = new()
    transactions.add_batch(A, 0, 4, 5)
    transactions.apply(Prepare(((0, 1, 0),), [A]), 1)
    assert (transactions.show_committed([A]), transactions.show_committed([A])) == ([0], [])
    assert (partition.first_open_offset, transactions.vote(A, 0, 1, 1)) == (None, 0)
    restored, partition = new()
    restored.restore([transactions.snapshot()])
    assert partition.first_open_offset == 4


@pytest.mark.parametrize("entry", [Prepare(((0, 1, 2),), [A, B]), Outcomes([A], [B])])
def test_entries_round_trip_and_damage_is_refused(entry: TransactionEntry) -> None:
    payload = encode_transaction_entry(entry)
    assert decode(payload, 1) == entry
    assert not is_batch(payload)
    with pytest.raises(BadPayload):
        decode(payload[:-1], 1)


def leader() -> tuple[Owner, RangeReplica]:
    owner = Owner()
    return owner, owner.create()


def written(replica: RangeReplica) -> list[Any]:
    return [decode(entry.payload, entry.term) for entry in content(replica)]


def test_calls_of_one_iteration_share_entries_of_bounded_size_and_outcomes_come_last() -> None:
    owner, replica = leader()
    many = [(9, 0, txn_seq) for txn_seq in range(MAX_KEYS_PER_ENTRY)]
    replica.resolve([B], [])
    replica.prepare([A], LOSSES)
    replica.prepare(many, LOSSES)
    replica.resolve([], [A])
    owner.scheduler.run_iteration()
    assert written(replica)[:3] == [
        Prepare(LOSSES, [A, *many[:-1]]),
        Prepare(LOSSES, many[-1:]),
        Outcomes([B], [A]),
    ]


@pytest.mark.parametrize("is_written", [False, True])
def test_closing_is_rolled_back_with_its_entry(is_written: bool) -> None:
    owner, replica = leader()
    errors: list[Exception | None] = []
    replica.when_committed(replica.prepare([A], LOSSES), errors.append)
    if is_written:
        owner.scheduler.run_iteration()
    assert replica.is_closed(A)
    assert replica.transactions.vote(A, 0, 2, 1) is None
    replica.write(1 if is_written else None, [Entry(replica.term + 1, 1, NOOP, b"")])
    owner.scheduler.advance(100)
    assert not replica.is_closed(A)
    assert [error is not None for error in errors] == [True]


def test_only_prepare_and_aborts_are_flushed_at_once_and_an_abort_counts_when_committed() -> None:
    owner = Owner(config=dataclasses.replace(SMALL, flush_linger_ms=1000))
    replica = owner.create()
    lsn = replica.resolve([B], [])
    owner.scheduler.advance(100)
    assert replica.durable_lsn < lsn
    owner.append(0, b"plain")
    owner.append(0, b"value", producer_id=7, transactional=True, txn_seq=1)
    replica.prepare([B], LOSSES)
    owner.scheduler.advance(100)
    state = replica.partition(0).transactions
    ((key, _),) = state.open_transactions()
    replica.resolve([], [key])
    owner.scheduler.run_iteration()
    assert (state.first_open_offset, state.is_aborted(7, 1)) == (1, False)
    owner.progress.clear()
    owner.scheduler.advance(100)
    assert (state.first_open_offset, state.is_aborted(7, 1), owner.progress) == (None, True, [0])


def test_retiring_range_takes_no_prepare_or_outcomes() -> None:
    """Its successors read the state from the footer at the retire entry."""
    _, replica = leader()
    assert replica.retire()
    for append in (lambda: replica.prepare([A], LOSSES), lambda: replica.resolve([A], [])):
        with pytest.raises(KafkaError) as caught:
            append()
        assert caught.value.code is ErrorCode.not_leader_or_follower


def test_revoked_batches_stay_aborted_after_a_restart() -> None:
    chain = Chain(1, tail=0)
    entry = Outcomes([], [], [(0, 70, 0, 0)])
    chain.replica.write(
        None, [Entry(1, chain.replica.last_index + 1, NORMAL, encode_transaction_entry(entry))]
    )
    chain.roll(3)
    chain.settle()
    chain.replica.close()
    assert open_one(chain.disk, chain.scheduler).partition(0).transactions.is_aborted(70, 0)


def run_worlds() -> Counter[str]:
    counts: Counter[str] = Counter()
    for seed in range(sized(6, soak=12)):
        world = TransactionWorld(seed)
        world.run(200)
        counts += world.counts
    return counts


def test_state_equals_a_replay_of_the_whole_history() -> None:
    counts = run_worlds()
    assert len(counts) == 9, counts
    assert min(counts.values()) >= 3, counts


def _only_the_last_prepare(real: Any, self: Any, entry: Prepare, term: int) -> None:
    real(self, entry, term)
    for key in entry.keys:
        self._unresolved[key].prepares = ((term, entry.loss_terms),)


def _ignoring_aborted(real: Any, segment: Any, spans: Any) -> Any:
    with patch.object(segment, "aborted", {}):
        return real(segment, spans)


FAULTS: dict[str, tuple[FaultPoint, Callable[..., Any]]] = {
    "a later Prepare replaces the vote": (fault_point("range-transactions.prepare"), _only_the_last_prepare),
    "a Prepare from before the join votes": (
        fault_point("range-transactions.vote"),
        lambda real, self, key, first, last, _: real(self, key, first, last, 0),
    ),
    "a merge inherits from one parent only": (
        fault_point("range-transactions.restore"),
        lambda real, self, snapshots: real(self, list(snapshots)[:1]),
    ),
    "a checkpoint omits uncommitted entries": (
        fault_point("replica.transactions-at-end"),
        lambda _, self: Transactions(self.chain.active.aborted, self.transactions.snapshot()),
    ),
    "a start loads no aborted ranges": (fault_point("recovery.load-aborted"), lambda *_: None),
    "compaction drops the transactions": (fault_point("compaction.keep-transactions"), lambda *_: None),
    "a child omits segments that only abort": (fault_point("ancestry.has-any"), _ignoring_aborted),
}


@pytest.mark.parametrize(("point", "fault"), FAULTS.values(), ids=FAULTS)
def test_comparison_finds_a_planted_fault(point: FaultPoint, fault: Callable[..., Any]) -> None:
    real = point.function
    with patch.object(*point, lambda *arguments: fault(real, *arguments)), pytest.raises(AssertionError):
        run_worlds()
