"""Undo records for the uncommitted entries of a replicated range.

Calling `roll_back` from the newest entry backwards restores offsets, indexes, leader epochs and producer state
exactly. Calling `commit` on the oldest drops its undo state and advances the high watermark.
"""

from __future__ import annotations

from msgspec import Struct

from storage.log.partition import PartitionLog
from storage.segment.index import NO_OFFSETS, Undo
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

    def into_index(self, segment: Segment, position: int, term: int, timestamp: int, run_bytes: int) -> None:
        """Add the entry to the segment's index, just before it is written at `position`."""
        self.segment, self.position = segment, position
        segment.entries += 1
        log = self.log
        if log is None:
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

    def commit(self) -> None:
        """Commit this entry, which must be the oldest uncommitted one."""
        segment = self.segment
        assert segment is not None
        segment.committed_end = self.position + self.size
        log = self.log
        if log is None:
            return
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
