"""Value types that identify partitions and ranges of their records."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple

EARLIEST: Final = -2
"""Stands for the log start offset, in ListOffsets and in the Kafka connector's options."""
LATEST: Final = -1
"""Stands for the end offset: the last stable offset under read_committed, otherwise the high watermark."""
LATEST_TIERED: Final = -5
"""In ListOffsets, stands for the last offset in the object store, or -1 if there is none (KIP-1005)."""


class TopicPartition(NamedTuple):
    """One partition of a topic."""

    topic: str
    partition: int

    def __str__(self) -> str:
        return f"{self.topic}-{self.partition}"


@dataclass(frozen=True, slots=True)
class OffsetRange:
    """The records of one partition with start <= offset < end."""

    part: TopicPartition
    start: int
    end: int

    def __len__(self) -> int:
        return self.end - self.start
