"""Undo records for the uncommitted entries of a range.

Calling `roll_back` from the newest entry backwards restores offsets, indexes, leader epochs and producer state
exactly. Calling `commit` on the oldest drops its undo state, advances the high watermark and updates the range's
transactions, which therefore need no undo.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgpack
from msgspec import Struct
from typing_extensions import Buffer

from storage.log.checkpoint import producers_snapshot
from storage.log.partition import PartitionLog
from storage.log.transactions import AbortedRange, RangeTransactions
from storage.segment.format import ENTRY_HEADER_BYTES, control_entry_size
from storage.segment.payloads import Outcomes, Prepare, TxnKey
from storage.segment.producers import ProducerState
from storage.segment.segment_file import Segment
from wire.records.batch import BatchHeader


class Uncommitted(Struct, eq=False):
    """One uncommitted entry."""

    log: PartitionLog | None
    """None for a control entry."""
    base_offset: int
    end_offset: int
    size: int
    """The entry's size in the file."""
    lsn: int = 0
    """The append position that this entry's commit reaches. Within a proposal, only the last entry advances it."""
    data: Buffer = b""
    """The batch or the control entry's payload, until it is written. That sets a batch's offset and leader epoch."""
    timestamp: int = 0
    """A batch's max timestamp."""
    producer_id: int = -1
    producer_before: ProducerState | None = None
    transaction: TxnKey | None = None
    index: int = 0
    """0 until the entry is written."""
    segment: Segment | None = None
    position: int = 0
    timestamp_before: int = 0
    untimed_before: bool = False
    """These two are the `max_timestamp` and `has_untimed` of the partition's index before this entry."""
    roll: Rolled | None = None
    closing: Prepare | Outcomes | None = None
    flag: int = 0
    """The kind of a control entry, as in its header."""
    term: int = 0
    """Set for a control entry, once it is written."""

    @staticmethod
    def of_control(
        flag: int, payload: bytes, lsn: int = 0, closing: Prepare | Outcomes | None = None
    ) -> Uncommitted:
        return Uncommitted(None, 0, 0, control_entry_size(payload), lsn, payload, closing=closing, flag=flag)

    @staticmethod
    def of_batch(
        log: PartitionLog, header: BatchHeader, batch: Buffer, txn_seq: int, lsn: int, now_ms: int
    ) -> Uncommitted:
        """Give a batch the partition's next offsets, and apply it to the producer state."""
        base_offset, producer_id = log.end_offset, header.producer_id
        log.end_offset = end_offset = base_offset + header.last_offset_delta + 1
        return Uncommitted(
            log,
            base_offset,
            end_offset,
            ENTRY_HEADER_BYTES + header.size_bytes,
            lsn,
            batch,
            header.max_timestamp,
            producer_id,
            log.producers.update(header, base_offset, now_ms) if producer_id >= 0 else None,
            (producer_id, header.producer_epoch, txn_seq) if txn_seq else None,
        )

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

    def into_index(self, segment: Segment, position: int, term: int, run_bytes: int) -> None:
        """Add the entry to the segment's index, just before it is written at `position`."""
        self.segment = segment
        self.position = position
        log = self.log
        if log is None:
            self.term = term
            return
        index = segment.indexes.get(log.partition)
        if index is None or not index.runs:
            index = segment.index_of(log.partition, self.base_offset)
            log.add_index(index)
        self.timestamp_before, self.untimed_before = index.max_timestamp, index.has_untimed
        if index.add(self.base_offset, self.end_offset, position, self.size, term, self.timestamp, run_bytes):
            segment.runs += 1

    def roll_back(self) -> None:
        """Roll back this entry, which must be the newest of its partition and of its file."""
        log = self.log
        if log is None:
            return
        log.end_offset = self.base_offset
        if self.producer_id >= 0:
            log.producers.revert(self.producer_id, self.producer_before)
        segment = self.segment
        if segment is None:
            return
        index = segment.indexes[log.partition]
        runs = index.runs
        index.roll_back(self.base_offset, self.size, self.timestamp_before, self.untimed_before)
        segment.runs -= runs - index.runs
        if not index.runs:
            log.roll_back_index()
            del segment.indexes[log.partition]

    def commit(self, transactions: RangeTransactions) -> None:
        """Commit this entry, which must be the oldest uncommitted one."""
        segment = self.segment
        assert segment is not None
        segment.committed_end = self.position + self.size
        log = self.log
        if log is not None:
            if self.transaction is not None:
                transactions.add_batch(self.transaction, log.partition, self.base_offset, self.end_offset - 1)
            log.high_watermark = self.end_offset
        elif self.closing is not None:
            if aborted := transactions.apply(self.closing, self.term):
                segment.add_aborted(aborted)
        elif self.roll is not None:
            segment.unresolved = transactions.snapshot()


class Rolled:
    """The state of a roll from its entry until the sealing of the parent begins."""

    __slots__ = ("committed", "ends", "parent", "producers")

    def __init__(self, parent: Segment, partitions: Sequence[PartitionLog]) -> None:
        """`partitions` must have applied all entries before the roll, and no others."""
        self.parent = parent
        self.ends = {log.partition: log.end_offset for log in partitions if log.end_offset}
        """The end offset of each non-empty partition at the roll, for the footer."""
        self.producers: bytes = msgpack.packb(producers_snapshot(partitions))
        """The encoded producer snapshot at the roll."""
        self.committed = False
