"""One flush round of a range, which flushes all of its dirty files in parallel.

High watermarks move only when every file of the round is durable. Data in a child segment therefore never counts
before its parent's, and an entry's durable watermark covers everything before it. Each file is flushed by only one
log, because the kernel reports a failed flush only once. If the parent belongs to another range, the round waits
for that range's log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from storage.io.disk import Disk, FlushDone
from storage.log.partition import PartitionLog
from storage.segment.segment_file import Segment

Predecessor = Callable[[Callable[[Exception | None], None]], None]
"""Calls back, never synchronously, when a log that this one continues is completely durable."""


class FlushRound:
    """Flushes the segments with unflushed bytes. `ends` are the partition end offsets that this makes durable."""

    def __init__(self, segments: list[Segment], ends: dict[PartitionLog, int], done: FlushDone) -> None:
        self.ends = ends
        self._marks = [(segment, segment.end) for segment in segments if segment.durable_end < segment.end]
        self._awaited = len(self._marks)
        self._done = done

    @property
    def has_marks(self) -> bool:
        """Whether any file has to be flushed."""
        return bool(self._marks)

    def start(self, disk: Disk, predecessors: Iterable[Predecessor] = (), folder: str | None = None) -> None:
        """Start the flushes, of which there must be at least one. `done` is called once, with None or the first
        error.

        `folder`, if given, is a directory to flush as well because it has a new file.
        """
        if folder is not None:
            self._awaited += 1
            disk.start_flush_dir(folder, self._flushed)
        for predecessor in predecessors:
            self._awaited += 1
            predecessor(self._flushed)
        for segment, _ in self._marks:
            disk.start_flush(segment.file(), self._flushed)

    def _flushed(self, error: Exception | None) -> None:
        if self._awaited <= 0:
            return
        if error is not None:
            self._awaited = 0
            self._done(error if isinstance(error, OSError) else OSError(str(error)))
            return
        self._awaited -= 1
        if self._awaited:
            return
        for segment, end in self._marks:
            segment.durable_end = end
        for log, end_offset in self.ends.items():
            log.high_watermark = end_offset
        self._done(None)

    def cut(self, segment: Segment, end: int) -> None:
        """Limit the round after `segment` was durably truncated to `end`. An `end` of 0 means that it was removed."""
        self._marks = [
            (one, min(mark, end) if one is segment else mark)
            for one, mark in self._marks
            if end or one is not segment
        ]

    def abandon(self) -> None:
        """Ignore the remaining flush results, because the range is closed or has failed."""
        self._awaited = 0
