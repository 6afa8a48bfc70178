"""One flush round of a range, which flushes all of its dirty files in parallel.

A file counts as durable only when every file of the round is. Data in a child segment therefore never counts before
its parent's, and an entry's durable watermark covers everything before it.
"""

from __future__ import annotations

from storage.io.disk import Disk, FlushDone
from storage.segment.segment_file import Segment


class FlushRound:
    """Starts to flush the segments with unflushed bytes, and `folder` if that has a new file.

    `done` is called once, with None or the first error, unless `awaited` is 0 from the start.
    """

    __slots__ = ("_done", "_marks", "awaited")

    def __init__(self, disk: Disk, segments: list[Segment], folder: str | None, done: FlushDone) -> None:
        self._marks: list[tuple[Segment, int]] = []
        self.awaited = 0
        self._done = done
        if folder is not None:
            self.awaited = 1
            disk.start_flush_dir(folder, self._flushed)
        for segment in segments:
            if segment.durable_end < segment.end:
                self._marks.append((segment, segment.end))
                self.awaited += 1
                disk.start_flush(segment.file(), self._flushed)

    def _flushed(self, error: OSError | None) -> None:
        if self.awaited <= 0:
            return
        if error is not None:
            self.awaited = 0
            self._done(error)
            return
        self.awaited -= 1
        if self.awaited:
            return
        for segment, end in self._marks:
            segment.durable_end = end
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
        self.awaited = 0
