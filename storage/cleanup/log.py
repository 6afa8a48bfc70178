"""The view of a log that retention, compaction and the sidecar writers share.

A `CleanupLog` is one replica of a range: the set of segments in one directory.

An *extent* is what one partition has in one segment, described by a `PartitionIndex`. It corresponds to a Kafka log
segment, and it is the unit in which retention and compaction decide.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from typing import Final
from uuid import UUID

from storage.cleanup.policy import CleanupPolicy
from storage.log.partition import PartitionLog
from storage.log.replicated.replica import RangeReplica
from storage.segment.segment_file import PartitionIndex, Segment
from storage.segment.sidecar import Aborted, ResolvedPartition

ROLL_OVERLAP_MS: Final = 60_000
"""A segment may still take appends for a moment after its successor was created, for example during a split."""


class CleanupLog(ABC):
    """A replica's segments and partitions. The subclass adds what only the node knows, such as the settings."""

    def __init__(self, topic: str, topic_id: UUID, replica: RangeReplica) -> None:
        self.topic = topic
        self.topic_id = topic_id
        self.replica = replica
        self.directory = replica.directory

    @property
    @abstractmethod
    def is_open(self) -> bool:
        """False once the topic was deleted or the replica was closed or replaced."""

    @property
    @abstractmethod
    def leads(self) -> bool:
        """Whether this node leads the range and has committed an entry in its term. Only then does it roll segments."""

    @abstractmethod
    def policy(self) -> CleanupPolicy: ...

    def partition_numbers(self) -> range:
        return range(self.replica.first, self.replica.last + 1)

    def partition(self, number: int) -> PartitionLog:
        return self.replica.partition(number)

    @abstractmethod
    def last_stable_offset(self, number: int) -> int: ...

    def cleanable_offset(self, number: int) -> int:
        """Return the offset below which every transaction's outcome is final."""
        return self.last_stable_offset(number)

    @abstractmethod
    def has_older_remote_records(self, number: int) -> bool:
        """Whether the partition's log begins in tiered storage, before the local log."""

    @abstractmethod
    def pinned_segments(self) -> set[Segment]:
        """Return the sealed segments that must not be rewritten now."""

    # Derived state.

    def log_starts(self) -> dict[int, int]:
        """Return the log start offsets that are above zero, by partition."""
        starts = ((number, self.partition(number).log_start_offset) for number in self.partition_numbers())
        return {number: offset for number, offset in starts if offset}

    def is_expired(self, extent: PartitionIndex) -> bool:
        """Whether the whole extent lies below its partition's log start offset."""
        return extent.end_offset <= self.partition(extent.partition).log_start_offset

    def is_settled(self, segment: Segment) -> bool:
        """Whether the segment is sealed and every transaction in it has a final outcome."""
        return segment.state == "SEALED" and all(
            extent.end_offset <= self.cleanable_offset(extent.partition) for extent in extents_of(segment)
        )

    def aborted_in(self, extent: PartitionIndex) -> list[Aborted]:
        """Return the aborted ranges, clipped to the extent and ordered by first offset."""
        if not extent.runs:
            return []
        first, last = extent.start_offset, extent.end_offset - 1
        clipped = (
            Aborted(producer_id, max(first, begin), min(last, end))
            for producer_id, begin, end in self.partition(extent.partition).transactions.aborted_within(
                first, last
            )
        )
        return sorted(clipped, key=lambda aborted: aborted.first)

    def outcomes(self, segment: Segment) -> Iterator[tuple[int, ResolvedPartition]]:
        """Yield each partition's known outcomes. Outcomes below the log start offset have been forgotten."""
        for number, extent in sorted(segment.indexes.items()):
            first = min(max(extent.start_offset, self.partition(number).log_start_offset), extent.end_offset)
            yield number, ResolvedPartition(first, extent.end_offset, self.aborted_in(extent))

    def newest_ms(self, extent: PartitionIndex, now_ms: int) -> int:
        """Return the time from which the extent's age is counted: that of its newest record.

        A batch without a timestamp counts from its append time. That time is not stored, so the extent remembers an
        upper bound: the first call after the append, or the creation of the next segment if that is earlier.
        """
        if not extent.has_untimed:
            return extent.max_timestamp
        if extent.untimed_seen_ms is None:
            rolled_ms = self.rolled_ms(extent)
            extent.untimed_seen_ms = now_ms if rolled_ms is None else min(now_ms, rolled_ms + ROLL_OVERLAP_MS)
        return max(extent.max_timestamp, extent.untimed_seen_ms)

    def rolled_ms(self, extent: PartitionIndex) -> int | None:
        """Return when the partition's next segment was created, or None for an extent of the active segment."""
        created = (
            later.header.created_ms
            for later in self.replica.segments
            if later.segment_id > extent.segment.segment_id
            and later.header.first <= extent.partition <= later.header.last
        )
        return min(created, default=None)


def extents_of(segment: Segment) -> Iterator[PartitionIndex]:
    """Yield the indexes of the partitions that have batches in the segment."""
    return (index for index in segment.indexes.values() if index.runs)
