"""Plain data exchanged between a range log and its owner: segment layout, events, hooks and limits.

The owner stores the layout and passes it in. See docs/design.md, "Segment files" and docs/design.md, "Splits and
merges".
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from msgspec import Struct

from storage.io.disk_guard import DiskGuard
from storage.segment.payloads import TxnKey
from wire.errors import KafkaError

SegmentState = Literal["ACTIVE", "SEALED"]


@dataclass(frozen=True, slots=True)
class RangeIdentity:
    """Identifies a range: partitions `first` to `last` of a topic, with its files in `directory`."""

    directory: str
    topic_id: uuid.UUID
    first: int
    last: int
    term: int
    """The leader's term, written into every batch as its leader epoch. It never decreases."""


@dataclass(frozen=True, slots=True)
class SegmentInfo:
    """One segment as recorded in the layout, used to open a range.

    `first` and `last` are the segment's own partitions, which for the parent of a split extend beyond the range. A
    segment without parents starts at `start_offsets`, or at 0 for partitions that are not listed. If retention has
    dropped the parents and `start_offsets` is not given, the first offsets in the file are trusted.
    """

    segment_id: int
    first: int
    last: int
    state: SegmentState
    parents: tuple[int, ...] = ()
    start_offsets: Mapping[int, int] | None = None
    end_offsets: Mapping[int, int] | None = None
    """A sealed segment's end offsets, if the layout has them. They are checked against the file."""
    generation: int = 0
    """The compaction generation, which selects the segment's current file."""


def tails(segments: Sequence[SegmentInfo]) -> list[SegmentInfo]:
    """Return the segments without children, one per range, ordered by first partition."""
    continued = {parent for segment in segments for parent in segment.parents}
    return sorted(
        (segment for segment in segments if segment.segment_id not in continued),
        key=lambda segment: segment.first,
    )


def chain_of(tail: SegmentInfo, segments: Sequence[SegmentInfo]) -> list[SegmentInfo]:
    """Return the segments of a range's log in the given order: `tail` and its ancestors that share partitions with
    it.

    The parent of several ranges appears in the chain of each.
    """
    by_id = {segment.segment_id: segment for segment in segments}
    chain: set[int] = set()
    wanted = [tail.segment_id]
    while wanted:
        segment_id = wanted.pop()
        if segment_id in by_id and segment_id not in chain:
            chain.add(segment_id)
            wanted += by_id[segment_id].parents
    return [
        segment
        for segment in segments
        if segment.segment_id in chain and segment.first <= tail.last and segment.last >= tail.first
    ]


@dataclass(frozen=True, slots=True)
class RollEvent:
    """A child segment is durable and ready to become active once the layout includes it.

    Appends continue in the parent until the layout is durable, so `parent_end_offsets` is only a lower bound.
    `on_sealed` reports the final offsets.
    """

    parent_id: int
    child_id: int
    parent_end_offsets: Mapping[int, int]


@dataclass(frozen=True, slots=True)
class SplitMergeEvent:
    """The child segments of a split or merge are durable.

    `children` lists (segment id, first partition, last partition). Together they cover the parents' partitions.
    """

    parents: tuple[int, ...]
    children: tuple[tuple[int, int, int], ...]


class LayoutChanged(Exception):
    """A conditional layout write failed because the layout had changed. Nothing was written."""


Publish = Callable[[RollEvent, Callable[[OSError | None], None]], None]


class TransactionalBatch(Struct, frozen=True):
    """The partition and inclusive offset range of a transactional batch."""

    partition: int
    first: int
    last: int
    key: tuple[int, int, int]
    """(producer id, epoch, txn_seq)"""


class RangeHooks(NamedTuple):
    """Callbacks into the owner of a range log. They run on the event loop's thread and must not raise."""

    allocate_segment_id: Callable[[], int]
    """Returns a segment id that is unique across all topics and never reused."""
    publish: Publish
    """Durably adds the child to the layout, then calls back. An error fails the range log."""
    on_progress: Callable[[Iterable[int]], None] | None = None
    """Called with the partitions whose high watermarks moved, before durability waiters are notified."""
    on_sealed: Callable[[int, dict[int, int]], None] | None = None
    """Called with a segment's id and its end offsets by partition, once its footer is durable."""
    on_failed: Callable[[KafkaError], None] | None = None
    """Called when a write or flush error has permanently failed the range log."""
    on_rolled: Callable[[RollEvent], None] | None = None
    """Called on every replica when a roll entry commits, so the layout may include the child. May repeat after a
    restart.
    """
    on_transactional: Callable[[list[TransactionalBatch]], None] | None = None
    """Called on every replica with newly committed transactional batches, in log order, before readers see them.

    Batches that were already committed at startup are not reported.
    """
    disk_guard: DiskGuard | None = None
    """Limits the growth of the active segment."""
    on_transactions: Callable[[list[TxnKey], list[TxnKey]], None] | None = None
    """Called on every replica with the transactions that newly committed entries have begun and have resolved.

    Those that were unresolved at startup are not reported as begun.
    """


class Appended(Struct, frozen=True):
    """The location of an appended batch, or of the original if it is a duplicate. Pass `lsn` to `when_durable`."""

    base_offset: int
    last_offset: int
    segment_id: int
    lsn: int
    duplicate: bool


@dataclass(frozen=True, slots=True)
class LogConfig:
    """Limits of one range log. Sizes are bytes, times milliseconds."""

    segment_bytes: int = 1 << 30
    """A segment is rolled after it exceeds this size. Appends continue during the roll, so it can end up larger."""
    max_index_entries: int = 1_000_000
    """A segment is also rolled when its index exceeds this many entries (24 bytes each in memory)."""
    max_batch_bytes: int = 1_048_588
    run_bytes: int = 16 << 10
    """An index entry covers at most this much, unless one batch alone is larger."""
    preallocate_first_bytes: int = 64 << 10
    preallocate_max_bytes: int = 16 << 20
    flush_linger_ms: float = 20.0
    """Data that no request waits for is flushed after this time, so that the high watermark always advances."""
    checkpoint_bytes: int = 64 << 20
    """An active segment gets a checkpoint when a restart would have to scan this many bytes of it."""
    checkpoint_entries: int = 1 << 14
    """It also gets one after this many entries, if they amount to at least an eighth of its index.

    With small batches, restart time is dominated by the entry count (about 5 us each). Every checkpoint contains
    the whole index, so the ratio limits a segment's total checkpoint writes to nine times the index size.
    """
    close_checkpoint_bytes: int = 1 << 20
    """A clean close writes a checkpoint only when a restart would have to scan more than this."""
    producer_ttl_ms: int = 86_400_000
    producer_idle_ms: int = 900_000
    """At `max_producers`, producers idle for longer than this are evicted, oldest first."""
    max_producers: int = 100_000
    """Per range, counting a producer once for every partition it writes to."""
    skip_scan_bytes: int = 8 << 20
    """A read stops after skipping this many bytes and reports how far it got."""
    footer_step_bytes: int = 1 << 20
    """Footer bytes written per event-loop iteration."""
    is_internal: bool = False
    """The broker itself writes the log. It asks for each flush that it needs, and may use the disk's reserve."""

    def __post_init__(self) -> None:
        if not 0 < self.segment_bytes <= MAX_SEGMENT_BYTES // 2:
            raise ValueError(f"segment_bytes must be within 1..{MAX_SEGMENT_BYTES // 2}")
        if self.max_batch_bytes > MAX_SEGMENT_BYTES // 8:
            raise ValueError(f"max_batch_bytes must be at most {MAX_SEGMENT_BYTES // 8}")
        if not 0 < self.preallocate_first_bytes <= self.preallocate_max_bytes <= MAX_SEGMENT_BYTES // 8:
            raise ValueError("preallocation steps must grow from first to max")


MAX_SEGMENT_BYTES = (1 << 32) - 1
"""Positions inside a segment are 32 bits wide."""
