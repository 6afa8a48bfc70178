"""A range of a partition's records."""

from __future__ import annotations

from dataclasses import dataclass

from wire.client.metadata import TopicPartition


@dataclass(frozen=True, slots=True)
class OffsetRange:
    """The records of one partition with start <= offset < end."""

    part: TopicPartition
    start: int
    end: int

    def __len__(self) -> int:
        return self.end - self.start
