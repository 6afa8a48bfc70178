"""The view of a log that retention, compaction and the sidecar writers share.

A `CleanupLog` is one replica of a range: the set of segments in one directory.

An *extent* is what one partition has in one segment, described by a `PartitionIndex`. It corresponds to a Kafka log
segment, and it is the unit in which retention and compaction decide.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Final, NamedTuple
from uuid import UUID

from storage.cleanup.policy import CleanupPolicy
from storage.cleanup.replica_compaction import Generations, ReplicaCompaction
from storage.log.partition import PartitionLog
from storage.log.replicated.compacted_names import Compacted
from storage.segment.segment_file import PartitionIndex, Segment
from storage.segment.sidecar import Aborted, ResolvedPartition

ROLL_OVERLAP_MS: Final = 60_000
"""A segment may still take appends for a moment after its successor was created, for example during a split."""


class ActiveSegment(NamedTuple):
    """A segment that this node appends to, and the function that starts to replace it."""

    segment: Segment
    roll: Callable[[], object]


class CleanupLog(ABC):
    """A replica's segments and partitions. The subclass adds what only the node knows, such as the settings."""

    def __init__(self, topic: str, topic_id: UUID, compaction: ReplicaCompaction) -> None:
        self.topic = topic
        self.topic_id = topic_id
        self.compaction = compaction
        self.replica = compaction.replica
        self.directory = self.replica.directory

    @property
    @abstractmethod
    def is_open(self) -> bool:
        """False once the topic was deleted or the replica was closed or replaced."""

    @property
    @abstractmethod
    def may_rewrite(self) -> bool:
        """Whether a cleanup job may start now."""

    @abstractmethod
    def policy(self) -> CleanupPolicy: ...

    # Partitions.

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

    # Segments.

    def segments(self) -> Sequence[Segment]:
        """Return all segments, parents before children."""
        return self.replica.segments

    @abstractmethod
    def active_segments(self) -> Sequence[ActiveSegment]:
        """Return the segments that this node may roll. A follower has none."""

    def compaction_states(self) -> Mapping[Segment, Compacted]:
        """Return what cleanup jobs have recorded. A segment that no job has seen may be absent."""
        names = self.replica.names
        slots = ((segment, self.replica.slot_of(segment)) for segment in self.replica.segments)
        return {segment: names[slot] for segment, slot in slots if slot in names}

    def join_parents(self) -> Mapping[Segment, Segment]:
        """Map each segment that directly continues another one, with the same partitions, to that one."""
        replica = self.replica
        return {
            segment: parent
            for parent, segment in pairwise(replica.segments)
            if segment.header.parents == (parent.segment_id,)
            and (parent.header.first, parent.header.last) == (segment.header.first, segment.header.last)
            and replica.spans_of(segment) == replica.spans_of(parent)
        }

    def next_generations(self, segments: Sequence[Segment]) -> list[int]:
        """Return an unused generation number for a new file of each segment."""
        generations = Generations(self.replica)
        return [generations.next(segment.segment_id) for segment in segments]

    @abstractmethod
    def pinned_segments(self) -> set[Segment]:
        """Return the sealed segments that must not be rewritten now."""

    def is_ancestor(self, segment: Segment) -> bool:
        """Whether the segment is a hard link inherited from a split or merge, of which only some partitions count."""
        return self.replica.is_ancestor(segment)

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
            rolled = (
                later.header.created_ms + ROLL_OVERLAP_MS
                for later in self.segments()
                if later.segment_id > extent.segment.segment_id
                and later.header.first <= extent.partition <= later.header.last
            )
            extent.untimed_seen_ms = min(now_ms, min(rolled, default=now_ms))
        return max(extent.max_timestamp, extent.untimed_seen_ms)


def extents_of(segment: Segment) -> Iterator[PartitionIndex]:
    """Yield the indexes of the partitions that have batches in the segment."""
    return (index for index in segment.indexes.values() if index.runs)
