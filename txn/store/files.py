"""File names and file operations in a store's directory.

    log-0000000001       batches in order; log files are numbered without gaps
    snapshot-0000000003  the state before the first batch of log file 3
    *.new                unfinished; renamed after a flush, so a file with its final name has a complete header

Recovery reads the newest snapshot and the log files from its number on, and removes older files.
"""

from __future__ import annotations

import contextlib
import re
from dataclasses import dataclass

from storage.io.disk import Disk, File
from txn.store import frames

_NAME = re.compile(r"(log|snapshot)-(\d{10})")
_UNFINISHED = ".new"


@dataclass(frozen=True, slots=True)
class Listing:
    """The store's files in a directory. Unrelated files are ignored."""

    logs: tuple[int, ...]
    snapshots: tuple[int, ...]
    unfinished: tuple[str, ...]


class Directory:
    """The directory of one store."""

    def __init__(self, disk: Disk, path: str) -> None:
        self.disk = disk
        self.path = path

    def log_path(self, number: int) -> str:
        return self._path(f"log-{number:010d}")

    def snapshot_path(self, number: int) -> str:
        return self._path(f"snapshot-{number:010d}")

    def list(self) -> Listing:
        found: dict[str, list[int]] = {"log": [], "snapshot": []}
        unfinished = []
        for name in self.disk.list(self.path):
            match = _NAME.fullmatch(name.removesuffix(_UNFINISHED))
            if match is None:
                continue
            if name.endswith(_UNFINISHED):
                unfinished.append(self._path(name))
            else:
                found[match[1]].append(int(match[2]))
        return Listing(tuple(sorted(found["log"])), tuple(sorted(found["snapshot"])), tuple(unfinished))

    def make(self) -> None:
        """Create the directory and flush its ancestors."""
        self.disk.make_dir(self.path)
        path = self.path
        while path:
            path = path.rpartition("/")[0]
            self.disk.flush_dir(path)

    def create(self, path: str, kind: int, number: int) -> File:
        """Create `path`.new with an unflushed header, replacing any leftover file of that name."""
        unfinished = path + _UNFINISHED
        if self.disk.exists(unfinished):
            self.disk.remove(unfinished)
        file = self.disk.open(unfinished, create=True)
        try:
            file.pwritev([frames.encode_file_header(kind, number)], 0)
        except OSError:
            file.close()
            self.give_up(path)
            raise
        return file

    def give_up(self, path: str) -> None:
        """Try to remove `path`.new. If that fails, the next startup removes it."""
        with contextlib.suppress(OSError):
            self.disk.remove(path + _UNFINISHED)

    def finish(self, path: str) -> None:
        """Rename `path`.new to `path`. The rename is durable only after the directory is flushed."""
        self.disk.rename(path + _UNFINISHED, path)

    def _path(self, name: str) -> str:
        return f"{self.path}/{name}" if self.path else name
