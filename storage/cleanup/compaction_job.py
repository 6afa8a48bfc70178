"""What a compaction is told and what it answers: plain data, as it goes to another process and back."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from storage.segment.settled import SettledPartition


class JobSegment(msgspec.Struct, frozen=True, kw_only=True):
    """One segment of a job, with its outcomes per partition. `becomes`: the generation of the file that is made of it.

    `recorded`: per partition, the offset below which outcomes are on record. Transactional batches from there on stay
    as they are, for somebody may yet look for them. A partition that is not named: all outcomes are.

    `is_ancestor`: it came before the range, and what counts of it are the partitions of `outcomes` alone."""

    segment_id: int
    generation: int
    becomes: int
    is_ancestor: bool = False
    learn: bool
    without_tombstones: bool
    outcomes: dict[int, SettledPartition]
    recorded: dict[int, int] = {}


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """What `rewrite` does. Segments in layout order; `max_keys` bounds its memory (about 150 bytes a key).

    `join`: nothing is learned or taken, the segments become one, under the last one's id."""

    topic: str
    directory: str
    segments: list[JobSegment]
    max_keys: int
    join: bool = False


class Rewritten(msgspec.Struct, frozen=True, kw_only=True):
    """What became of one segment. `generation` is that of before where there was nothing to take from it. `pending`: it
    holds batches of transactions whose outcome is not on record."""

    segment_id: int
    before: int
    generation: int
    pending: bool = False
    size_before: int
    size_bytes: int
    records_before: int
    records: int
    tombstones: bool

    @property
    def is_new(self) -> bool:
        """Whether a file was written of it."""
        return self.generation != self.before


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """What a job did. `learned`: the segments that were learned from; the others had too many keys for one job."""

    segments: list[Rewritten]
    learned: list[int]
    joined: list[int] = []
    """The segments whose content the one in `segments` has taken over; they go."""


JobDone = Callable[[Outcome | None], None]
"""Called on the loop: the outcome, or None where the job failed, which has been logged."""
