"""Tests the transaction state of a range: votes, outcomes, and what survives which change of the files."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import pytest

from storage.log.checkpoint import Transactions
from storage.log.partition_transactions import PartitionTransactions
from storage.log.transactions import RangeTransactions
from storage.segment.payloads import (
    BadPayload,
    Outcomes,
    Prepare,
    TransactionEntry,
    decode,
    encode_transaction_entry,
    is_batch,
)
from tests.support.fault_points import FaultPoint, fault_point
from tests.unit.storage.transaction_model import TransactionWorld

A, B = (7, 0, 1), (7, 0, 2)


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
    assert transactions.take_changes() == ([A], [A], [])


def test_late_batch_does_not_abort_the_next_transaction_of_its_producer() -> None:
    transactions, partition = new()
    transactions.add_batch(A, 0, 0, 0)
    transactions.add_batch(B, 0, 1, 1)
    transactions.apply(Outcomes([B], []), 1)
    transactions.add_batch(A, 0, 2, 2)
    transactions.apply(Outcomes([], [A]), 1)
    assert [partition.is_aborted(7, offset) for offset in range(3)] == [True, False, True]


def test_commit_that_is_shown_early_keeps_its_vote_and_is_hidden_again_by_a_restart() -> None:
    transactions, partition = new()
    transactions.add_batch(A, 0, 4, 5)
    transactions.apply(Prepare(((0, 1, 0),), [A]), 1)
    assert (transactions.show_committed(A), transactions.show_committed(A)) == ([0], [])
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


def run_worlds() -> Counter[str]:
    counts: Counter[str] = Counter()
    for seed in range(12):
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
        lambda _, self: Transactions(self.active.aborted, self.transactions.snapshot()),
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
