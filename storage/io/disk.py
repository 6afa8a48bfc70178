"""The file system interface used by all of sealog.

All file access goes through `Disk` and `File`, so the simulator can inject lost, torn, delayed and failed writes.
Paths are relative to the disk's root and use "/". Reads and writes are synchronous and go through the page cache.
The `start_*` methods wait for the device off the event loop, and `pread_cached` and `append` move there when they
would have to wait (docs/design.md, "Waiting for the disk"). A flush covers the writes made before it started.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Final, Protocol

from typing_extensions import Buffer

FlushDone = Callable[[OSError | None], None]
Span = tuple[int, int]
"""A part of a file: (position, size in bytes)."""

MAX_LOADS: Final = 8
"""After this many `ColdRead`s for one read, a caller lets it block. It then ends even if the cache keeps nothing."""
HEAD_BYTES: Final = 4 << 10
TAIL_BYTES: Final = 64 << 10


class ColdRead(Exception):
    """A read would have to wait for the device. The caller should call `load` and then repeat it.

    Attributes:
        spans: What `load` reads. Code that knows what will be read next may add to it.
    """

    def __init__(self, file: File, spans: list[Span]) -> None:
        super().__init__(file.path)
        self.spans = spans
        self._file = file

    def load(self, done: Callable[[], None]) -> None:
        """Bring the spans into the page cache off the event loop, and call `done` on it."""
        self._file.start_load(self.spans, done)


class File(Protocol):
    """An open file. Positions and sizes are bytes. Every method may raise OSError."""

    path: str

    def pread(self, size_bytes: int, position: int) -> bytes:
        """Read `size_bytes` at `position`. Returns fewer bytes only at the end of the file."""
        ...

    def pread_cached(self, size_bytes: int, position: int) -> bytes | bytearray:
        """Like `pread`, but raises `ColdRead` instead of waiting for the device."""
        ...

    def start_load(self, spans: Sequence[Span], done: Callable[[], None]) -> None:
        """See `ColdRead.load`. Never raises: an error is raised by the next `pread_cached` that would wait."""
        ...

    def will_read(self, size_bytes: int, position: int) -> None:
        """Hint that this range will be read soon, so read-ahead can start. Does not block."""
        ...

    def pwritev(self, buffers: Sequence[Buffer], position: int) -> int:
        """Write all buffers consecutively at `position` and return the total size. Never writes partially."""
        ...

    def append(self, buffers: Sequence[Buffer], position: int) -> int:
        """Like `pwritev`, but if the file's writes have been slow, queue this one for a thread and set `is_behind`.

        All other methods see the queued data. It does not survive a crash of the process until `when_written` calls
        back. If it cannot be written, `when_written`, flushes and later writes fail.
        """
        ...

    @property
    def is_behind(self) -> bool: ...

    def when_written(self, done: FlushDone) -> None:
        """Call `done(error)` later, when all appends so far are in the page cache. Requires `is_behind`."""
        ...

    def drain(self) -> None:
        """Block until the queued appends are written. Raises OSError if one of them has failed."""
        ...

    def size(self) -> int: ...

    def allocate(self, position: int, size_bytes: int) -> None:
        """Reserve zero-filled space, growing the file if necessary (posix_fallocate)."""
        ...

    def truncate(self, size_bytes: int) -> None: ...

    def flush(self) -> None:
        """Block until all writes are durable (fdatasync). Intended for startup and shutdown."""
        ...

    def close(self) -> None: ...


class SharedMemory(Protocol):
    """Regions of memory that outlive a process, and that no fault of the disk affects. One may vanish as a whole."""

    def read(self, key: int) -> bytes | None:
        """Return the content of a region, or None if it is gone."""
        ...

    def extend(self, key: int, size_bytes: int) -> memoryview:
        """Create a region or add to its end, and map the new bytes, which are zero. Raises OSError."""
        ...

    def remove(self, key: int) -> None: ...

    def remove_abandoned(self) -> None:
        """Remove the regions of this disk's earlier processes, and those of disks that no longer exist."""
        ...


class Disk(Protocol):
    """A tree of files below one root."""

    @property
    def memory(self) -> SharedMemory: ...

    def open(self, path: str, *, create: bool = False) -> File:
        """Open for reading and writing. With `create` the file must not exist yet (FileExistsError)."""
        ...

    def open_readonly(self, path: str) -> File: ...

    def space(self) -> tuple[int, int]:
        """Return the file system's size and the space available to this process, in bytes."""
        ...

    def exists(self, path: str) -> bool: ...

    def list(self, path: str) -> list[str]:
        """Return the sorted names in a directory, or an empty list if it does not exist."""
        ...

    def make_dir(self, path: str) -> None:
        """Create a directory and its parents, unless they exist."""
        ...

    def remove(self, path: str) -> None: ...

    def remove_dir(self, path: str) -> None:
        """Remove an empty directory."""
        ...

    def rename(self, old: str, new: str) -> None:
        """Rename a file atomically, replacing `new` if it exists."""
        ...

    def link(self, existing: str, new: str) -> None:
        """Create a hard link. Raises FileExistsError if `new` exists."""
        ...

    def flush_dir(self, path: str) -> None:
        """Block until the directory's entries are durable."""
        ...

    def start_flush(self, file: File, done: FlushDone) -> None:
        """Flush off the event loop and call `done(error)` on it.

        Callers start at most one flush per file at a time, because only one would get an error. A flush that was
        abandoned by closing its `File` does not count: Linux reports an error to each descriptor that was open.
        """
        ...

    def start_flush_dir(self, path: str, done: FlushDone) -> None:
        """Run `flush_dir` off the event loop and call `done(error)` on it."""
        ...

    def start_remove(self, path: str, done: FlushDone) -> None:
        """Run `remove` off the event loop, since freeing a large file is slow, and call `done(error)` on it."""
        ...

    def oldest_operations(self) -> Sequence[object]:
        """Return a token for the oldest pending operation of each queue. No two operations have equal tokens."""
        ...


def join(directory: str, name: str) -> str:
    """Return the path of `name` in `directory`, which is "" for the disk's root."""
    return f"{directory}/{name}" if directory else name


def load_ends(disk: Disk, path: str, done: Callable[[], None]) -> None:
    """Call `done`, possibly at once, when a file's first `HEAD_BYTES` and last `TAIL_BYTES` are in the page cache.

    They hold all of a small file, and usually all that opening a sealed segment reads. The caller's own read
    reports any error.
    """
    try:
        with closing(disk.open_readonly(path)) as file:
            size = file.size()
            spans = [(0, min(size, HEAD_BYTES)), (max(0, size - TAIL_BYTES), min(size, TAIL_BYTES))]
            try:
                for position, size_bytes in spans:
                    file.pread_cached(size_bytes, position)
            except ColdRead:
                file.start_load(spans, done)
                return
    except OSError:
        pass
    done()
