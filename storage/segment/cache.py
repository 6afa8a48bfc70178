"""An LRU cache, shared by many ranges, that bounds the open files and loaded indexes of sealed segments.

At most `max_files` sealed segments are open and at most `max_runs` index entries are loaded, except that the index
in use is never evicted.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import Protocol

from storage.segment.index import OffsetIndex

DEFAULT_MAX_FILES = 256
DEFAULT_MAX_RUNS = 1_000_000


class CachedFile(Protocol):
    def release_file(self) -> None:
        """Close the file. It is reopened on its next use."""


class SegmentCache:
    """Tracks the use of sealed segments' files and indexes, and releases the least recently used."""

    def __init__(self, *, max_files: int = DEFAULT_MAX_FILES, max_runs: int = DEFAULT_MAX_RUNS) -> None:
        self.max_files = max_files
        self.max_runs = max_runs
        self.runs = 0
        self._files: OrderedDict[CachedFile, None] = OrderedDict()
        self._indexes: OrderedDict[OffsetIndex, None] = OrderedDict()

    @property
    def open_files(self) -> int:
        return len(self._files)

    def used_file(self, segment: CachedFile) -> None:
        files = self._files
        if segment in files:
            files.move_to_end(segment)
            return
        files[segment] = None
        while len(files) > self.max_files:
            oldest, _ = files.popitem(last=False)
            oldest.release_file()

    def used_index(self, index: OffsetIndex) -> None:
        indexes = self._indexes
        if index in indexes:
            indexes.move_to_end(index)
            return
        indexes[index] = None
        self.runs += index.runs
        while self.runs > self.max_runs and len(indexes) > 1:
            oldest, _ = indexes.popitem(last=False)
            self.runs -= oldest.runs
            oldest.unload()

    def forget(self, segment: CachedFile, indexes: Iterable[OffsetIndex]) -> None:
        """Remove a closed or deleted segment and its indexes from the cache."""
        self._files.pop(segment, None)
        for index in indexes:
            if index in self._indexes:
                del self._indexes[index]
                self.runs -= index.runs
