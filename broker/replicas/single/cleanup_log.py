"""A topic on a single broker, as retention and compaction see it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from broker.metadata.topic import Topic
from broker.replicas.single import layouts
from broker.replicas.single.topics import Topics
from storage.cleanup.log import ActiveSegment, CleanupLog
from storage.cleanup.policy import CleanupPolicy
from storage.log.partition import PartitionLog
from storage.log.replicated.compacted_names import Compacted
from storage.segment.segment_file import Segment
from txn.coordinator.resolution import Resolution


class TopicLog(CleanupLog):
    """All ranges of one topic. They share a directory, and after a split they share segments too."""

    def __init__(self, topic: Topic, topics: Topics, resolution: Resolution) -> None:
        super().__init__(topic.name, topic.id, layouts.directory(topic.name, topic.id))
        self.owner = topic
        self._topics = topics
        self._resolution = resolution

    @property
    def is_open(self) -> bool:
        return self._topics.get(self.topic) is self.owner

    @property
    def may_rewrite(self) -> bool:
        return self._topics.layout_store.get(self.topic) is not None

    def policy(self) -> CleanupPolicy:
        return self.owner.rules.cleanup

    def partition_numbers(self) -> range:
        return range(len(self.owner.partitions))

    def partition(self, number: int) -> PartitionLog:
        return self.owner.partitions[number].log.partition(number)

    def last_stable_offset(self, number: int) -> int:
        return self.owner.partitions[number].last_stable_offset

    def cleanable_offset(self, number: int) -> int:
        # Until an outcome is recorded under its segment, recovery needs the transaction's batches.
        return self._resolution.resolved_offset(self.owner.partitions[number])

    def has_older_remote_records(self, number: int) -> bool:
        partition = self.owner.partitions[number]
        return partition.earliest_offset < partition.log_start_offset

    def aborted_within(self, number: int, first: int, last: int) -> list[tuple[int, int, int]]:
        return self.owner.partitions[number].transactions.aborted_within(first, last)

    def segments(self) -> Sequence[Segment]:
        # A segment's id is higher than the ids of its parents.
        return [segment for _, segment in sorted(self.owner.segments().items())]

    def active_segments(self) -> Sequence[ActiveSegment]:
        # A roll that fails is tried again by the next sweep.
        return [ActiveSegment(log.active, partial(log.roll, lambda _: None)) for log in self.owner.ranges]

    def compaction_states(self) -> Mapping[Segment, Compacted]:
        layout = self._topics.layout_store.get(self.topic)
        states = layouts.compaction_states(layout) if layout is not None else {}
        return {
            segment: states[number] for number, segment in self.owner.segments().items() if number in states
        }

    def join_parents(self) -> Mapping[Segment, Segment]:
        segments = self.owner.segments()
        found = {}
        for segment in segments.values():
            header = segment.header
            parent = segments.get(header.parents[0]) if len(header.parents) == 1 else None
            if parent is not None and (parent.header.first, parent.header.last) == (
                header.first,
                header.last,
            ):
                found[segment] = parent
        return found

    def next_generations(self, segments: Sequence[Segment]) -> list[int]:
        return [segment.generation + 1 for segment in segments]
