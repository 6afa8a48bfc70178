"""Verifies every checksum of a sealed segment file, in small steps."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import closing
from typing import Final

from storage.io.disk import ColdRead, Disk
from storage.segment.cache import SegmentCache
from storage.segment.format import CorruptLog
from storage.segment.scan import CHUNK_BYTES, scan_sealed
from storage.segment.segment_file import Segment

STEP_BYTES: Final = 256 << 10
MIN_ENTRY_BYTES: Final = 1 << 10
"""A smaller entry counts as this large, because its cost is CPU time rather than I/O."""


def scrub(disk: Disk, path: str) -> Generator[int | ColdRead, None, None]:
    """Read the file again from its header to its footer. After each step, yield the work done, in bytes.

    A yielded `ColdRead` has what the next steps read. A caller on the event loop should load it before it continues.

    Raises:
        CorruptLog: The file is damaged.
        OSError: It cannot be read.
    """
    with closing(Segment.open_path(disk, path, SegmentCache())) as segment:
        if segment.state != "SEALED":
            raise CorruptLog(path, segment.file_size, "the trailer of this sealed segment is damaged")
        work_bytes = 0
        loaded_to = 2 * CHUNK_BYTES
        yield ColdRead(segment.file(), [(0, min(loaded_to, segment.file_size))])
        for entry in scan_sealed(segment):
            # The scanner reads a whole chunk at a time, from the entry that it has reached.
            if entry.position + CHUNK_BYTES + STEP_BYTES > loaded_to and loaded_to < segment.file_size:
                start, loaded_to = loaded_to, min(entry.position + 2 * CHUNK_BYTES, segment.file_size)
                yield ColdRead(segment.file(), [(start, loaded_to - start)])
            work_bytes += max(entry.size, MIN_ENTRY_BYTES)
            if work_bytes >= STEP_BYTES:
                yield work_bytes
                work_bytes = 0
        if loaded_to < segment.file_size:
            yield ColdRead(segment.file(), [(loaded_to, segment.file_size - loaded_to)])
        for index in segment.indexes.values():
            segment.load(index)
        segment.load_producers_packed()
        segment.load_unresolved()
        segment.load_numbering()
        yield work_bytes + segment.file_size - segment.end
