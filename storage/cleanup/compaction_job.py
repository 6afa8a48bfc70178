"""The request and the response of a cleanup job. Both are plain data, because the job runs in another process."""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, Protocol

import msgspec

from storage.log.replicated.compacted_names import Compacted
from storage.segment.sidecar import ResolvedPartition

Task = Literal["compact", "trim", "join"]
"""`compact` keeps the last value of each key. `trim` only drops batches below the log start offsets, which every
rewrite does. `join` makes one file of all the job's segments, under the id of the last."""


class JobSegment(msgspec.Struct, frozen=True, kw_only=True):
    """One sealed segment of a job."""

    segment_id: int
    generation: int
    becomes: int
    """The generation of the new file."""
    is_ancestor: bool = False
    """It was inherited from a split or merge, and only the partitions in `outcomes` count."""
    partitions: frozenset[int] = frozenset()
    """The partitions to compact. The batches of the others are copied unchanged."""
    dirty: frozenset[int] = frozenset()
    """The partitions whose batches in this segment have never been compacted."""
    cleaned_ms: int | None = None
    tombstones: bool = False
    """This and the field above are the segment's `Compacted` state before the job."""
    without_tombstones: bool = False
    """Remove the tombstones of those `partitions` that are not `dirty`."""
    settled: bool = True
    """`outcomes` is final for every partition, so the new file gets a sidecar."""
    outcomes: dict[int, ResolvedPartition]


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """The work for one call of `rewrite`. The offsets are by partition."""

    task: Task
    topic: str
    directory: str
    segments: list[JobSegment]
    """In log order."""
    max_keys: int
    """Bounds the job's memory, at about 150 bytes per key."""
    disk_reserve_bytes: int = 0
    """The job fails rather than use more than half of this reserve (`storage.io.disk_guard`)."""
    log_starts: dict[int, int] = {}
    log_ends: dict[int, int] = {}


class Rewritten(msgspec.Struct, frozen=True, kw_only=True):
    """The result for one segment. `generation` equals `before` if there was nothing to remove."""

    segment_id: int
    before: int
    generation: int
    size_before: int
    size_bytes: int
    cleaned_ms: int | None
    restarts_clock: bool = False
    """`delete.retention.ms` counts from the moment this result is published, instead of from `cleaned_ms`."""
    tombstones: bool = False
    dirty: tuple[int, ...] = ()

    @property
    def is_new(self) -> bool:
        """Whether the job wrote a new file."""
        return self.generation != self.before

    def state(self, now_ms: int) -> Compacted:
        """Return the state to record if the result is published at `now_ms`."""
        cleaned_ms = now_ms if self.restarts_clock else self.cleaned_ms
        dirty = self.dirty if cleaned_ms is not None else ()
        return Compacted(self.generation, cleaned_ms, self.tombstones, dirty)


class BadBatch(msgspec.Struct, frozen=True):
    """A stored batch that has a valid checksum but cannot be decoded."""

    partition: int
    base_offset: int
    last_offset: int
    reason: str


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a job. It lacks the segments that did not fit into `max_keys`."""

    segments: list[Rewritten]
    bad_batches: list[BadBatch] = []


JobDone = Callable[[Outcome | str], None]
"""Called on the event loop with the outcome, or with the reason why the job failed."""


class Worker(Protocol):
    """Runs jobs, one at a time."""

    def run(self, job: Job, done: JobDone) -> None: ...
