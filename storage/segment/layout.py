"""Plain data exchanged between a range log and its owner: the range's identity, hooks and limits."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import NamedTuple

from msgspec import Struct

from storage.io.disk_guard import DiskGuard
from storage.segment.log_ends import LogEnds
from wire.errors import KafkaError


@dataclass(frozen=True, slots=True)
class RangeIdentity:
    """Identifies a range: partitions `first` to `last` of a topic, with its files in `directory`."""

    directory: str
    topic_id: uuid.UUID
    first: int
    last: int


class RangeHooks(NamedTuple):
    """Callbacks into the owner of a range log. They run on the event loop's thread and must not raise."""

    allocate_segment_id: Callable[[], int]
    """Returns the id of the next segment, for a leader's roll."""
    on_progress: Callable[[Iterable[int]], None] | None = None
    """Called with the partitions whose high watermarks moved, before durability waiters are notified."""
    on_sealed: Callable[[int, dict[int, int]], None] | None = None
    """Called with a segment's id and its end offsets by partition, once its footer is durable."""
    on_failed: Callable[[KafkaError], None] | None = None
    """Called when a write or flush error has permanently failed the range log."""
    on_rolled: Callable[[], None] | None = None
    """Called on every replica when a roll entry commits. May repeat after a restart."""
    disk_guard: DiskGuard | None = None
    """Limits the growth of the active segment."""
    on_committed_in_term: Callable[[], None] | None = None
    """Called when a leader has committed the first entry of its term."""
    ends: LogEnds | None = None
    """Verified by recovery, and then kept up to date by the writer."""


class Appended(Struct, frozen=True, gc=False):
    """The location of an appended batch, or of the original if it is a duplicate. Pass `lsn` to `when_durable`."""

    base_offset: int
    last_offset: int
    lsn: int
    duplicate: bool


@dataclass(frozen=True, slots=True)
class LogConfig:
    """Limits of one range log. Sizes are bytes, times milliseconds."""

    segment_bytes: int = 1 << 30
    """A segment is rolled after it exceeds this size."""
    max_index_entries: int = 1 << 17
    """A segment is also rolled when its index has this many entries, of 24 bytes each.

    Every checkpoint contains the whole index, so this limit keeps frequent checkpoints cheap.
    """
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
    """It also gets one after this many entries, because a restart spends about 10 us on each, however small."""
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
    """The broker itself writes the log. It may use the disk's reserve."""

    def __post_init__(self) -> None:
        if not 0 < self.segment_bytes <= MAX_SEGMENT_BYTES // 2:
            raise ValueError(f"segment_bytes must be within 1..{MAX_SEGMENT_BYTES // 2}")
        if self.max_batch_bytes > MAX_SEGMENT_BYTES // 8:
            raise ValueError(f"max_batch_bytes must be at most {MAX_SEGMENT_BYTES // 8}")
        if not 0 < self.preallocate_first_bytes <= self.preallocate_max_bytes <= MAX_SEGMENT_BYTES // 8:
            raise ValueError("preallocation steps must grow from first to max")


MAX_SEGMENT_BYTES = (1 << 32) - 1
"""Positions inside a segment are 32 bits wide."""
