"""Undo records for the uncommitted entries of a replicated range.

Calling `roll_back` from the newest entry backwards restores offsets, indexes, leader epochs and producer state
exactly. Calling `commit` on the oldest drops its undo state, advances the high watermark and updates the range's
transactions, which therefore need no undo.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from storage.log.partition import PartitionLog
from storage.log.transactions import AbortedRange, RangeTransactions
from storage.segment.index import NO_OFFSETS, Undo
from storage.segment.payloads import BadPayload, ForgetSequences, Outcomes, Prepare, TransactionEntry
from storage.segment.producers import RevocableProducerStates
from storage.segment.segment_file import Segment


class Uncommitted(Struct, eq=False):
    """One uncommitted entry."""

    log: PartitionLog | None
    """None for a control entry."""
    base_offset: int
    end_offset: int
    size: int
    """The entry's size in the file."""
    has_producer: bool = False
    transaction: tuple[int, int, int] | None = None
    """(producer id, epoch, txn_seq) if the batch is transactional."""
    index: int = 0
    """0 until Raft assigns one, which on a leader is after the offsets."""
    after: int = 0
    lsn: int = 0
    """The append positions before and after this entry. Within a proposal, only the last entry advances `lsn`."""
    payload: bytes = b""
    """Kept until the entry is written, so that the leader can recognize its own proposal."""
    segment: Segment | None = None
    position: int = 0
    undo: Undo = (False, False, 0, False, NO_OFFSETS)
    roll: Rolled | None = None
    closing: Prepare | Outcomes | None = None
    term: int = 0
    """Set for a control entry, once it is written."""
    forgotten: Sequence[PartitionLog] = ()
    """The partitions in which a `ForgetSequences` entry removed a producer's state."""

    def take_effect(self, entry: TransactionEntry, partitions: Sequence[PartitionLog]) -> None:
        """Apply the part of a transaction entry that does not wait for its commit. Raises BadPayload."""
        if not isinstance(entry, ForgetSequences):
            self.closing = entry
            return
        first = partitions[0].partition
        if not all(0 <= partition - first < len(partitions) for partition in entry.partitions):
            raise BadPayload(f"an entry names partitions {entry.partitions}, which are not all in this range")
        self.forgotten = [partitions[partition - first] for partition in entry.partitions]
        for log in self.forgotten:
            revocable(log).forget_revocably(entry.producer_id)

    def apply_to(self, transactions: RangeTransactions) -> Sequence[AbortedRange]:
        """Pass this entry to `transactions` as committed, and return the offset ranges that it aborts."""
        if self.transaction is not None:
            assert self.log is not None
            transactions.add_batch(
                self.transaction, self.log.partition, self.base_offset, self.end_offset - 1
            )
        elif self.closing is not None:
            return transactions.apply(self.closing, self.term)
        return ()

    def into_index(self, segment: Segment, position: int, term: int, timestamp: int, run_bytes: int) -> None:
        """Add the entry to the segment's index, just before it is written at `position`."""
        self.segment, self.position = segment, position
        segment.entries += 1
        log = self.log
        if log is None:
            self.term = term
            return
        index = segment.indexes.get(log.partition)
        if index is None:
            index = segment.index_of(log.partition, self.base_offset)
        if not index.runs:
            log.add_index(index)
        terms = len(index.epochs)
        before = index.max_timestamp, index.has_untimed, index.transactional
        began_run = index.add(
            self.base_offset, self.end_offset, position, self.size, term, timestamp, run_bytes
        )
        segment.runs += began_run
        if self.transaction is not None:
            index.mark_transactional(self.base_offset, self.end_offset)
        self.undo = (began_run, len(index.epochs) > terms, *before)

    def roll_back(self) -> None:
        """Roll back this entry, which must be the newest of its partition and of its file."""
        log = self.log
        if log is None:
            for partition in self.forgotten:
                revocable(partition).revoke()
            return
        log.end_offset = self.base_offset
        if self.has_producer:
            revocable(log).revoke()
        segment = self.segment
        if segment is None:
            return
        index = segment.indexes[log.partition]
        index.roll_back(self.base_offset, self.size, self.undo)
        segment.runs -= self.undo[0]
        if not index.runs:
            log.roll_back_index()
            del segment.indexes[log.partition]

    def commit(self, transactions: RangeTransactions) -> None:
        """Commit this entry, which must be the oldest uncommitted one."""
        segment = self.segment
        assert segment is not None
        segment.committed_end = self.position + self.size
        log = self.log
        if log is None:
            if self.closing is not None:
                segment.add_aborted(transactions.apply(self.closing, self.term))
            elif self.roll is not None:
                segment.unresolved = transactions.snapshot()
            for partition in self.forgotten:
                revocable(partition).committed()
            return
        if self.transaction is not None:
            transactions.add_batch(self.transaction, log.partition, self.base_offset, self.end_offset - 1)
        log.high_watermark = self.end_offset
        if self.has_producer:
            revocable(log).committed()


class Rolled:
    """The state of a roll from its entry until the sealing of the parent begins."""

    __slots__ = ("committed", "ends", "producers", "segments")

    def __init__(self, ends: dict[int, int], producers: bytes) -> None:
        self.segments: tuple[Segment, Segment]
        """(parent, child), set when the roll entry is written."""
        self.ends = ends
        """The end offset of each non-empty partition at the roll, for the footer."""
        self.producers = producers
        """The encoded producer snapshot at the roll."""
        self.committed = False


def revocable(log: PartitionLog) -> RevocableProducerStates:
    """Return a replicated partition's producer states, which support undo."""
    producers = log.producers
    assert isinstance(producers, RevocableProducerStates)
    return producers
