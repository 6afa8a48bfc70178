"""The `Disk` interface on a real file system.

A failed flush is reported once and never retried. Flushes of different files run in parallel, through kernel AIO
(`kernel_flush.py`) if available and otherwise in a thread pool.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import logging
import os
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from storage.io.disk import File, FlushDone
from storage.io.histogram import Histogram, stopwatch
from storage.io.kernel_flush import KernelFlush, Unsupported
from storage.io.real_file import RealFile, close_descriptor
from storage.io.shared_memory import TmpfsMemory
from storage.io.threads import CallSoonThreadsafe, Threads

log = logging.getLogger(__name__)

DEFAULT_FLUSH_THREADS = 16
"""Maximum size of the flush thread pool, which grows on demand.

A commit flushes every range that it wrote to. With fewer threads than ranges, it would take several flush delays.
"""
READ_THREADS = WRITE_THREADS = 8
"""Cold reads, and slow writes and removals, have their own pools, so they cannot take the threads that commits need."""


class Readers(Protocol):
    """The reader registration methods of an asyncio loop."""

    def add_reader(self, fd: int, callback: Callable[[], Any]) -> object: ...

    def remove_reader(self, fd: int) -> object: ...


class LockHeld(RuntimeError):
    """Another process holds the lock file; the message names its process id."""


class Lock:
    """An exclusive lock on a file; held until `release` or the end of the process."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def release(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


class RealDisk:
    """A `Disk` rooted at a directory of the real file system.

    Args:
        call_soon_threadsafe: The event loop's method, used to deliver flush results.
        flush_threads: The maximum number of flush threads, which are started on demand.
        readers: The event loop. If given, files are flushed through kernel AIO where it is available.
        make: Whether to create the root directory.
    """

    def __init__(
        self,
        root: str | Path,
        call_soon_threadsafe: CallSoonThreadsafe,
        *,
        flush_threads: int = DEFAULT_FLUSH_THREADS,
        readers: Readers | None = None,
        make: bool = True,
    ) -> None:
        self._root = os.fspath(root)
        self.memory = TmpfsMemory(self._root)
        self._call_soon_threadsafe = call_soon_threadsafe
        self._threads = Threads("flush", flush_threads, call_soon_threadsafe)
        self._reads = Threads("read", READ_THREADS, call_soon_threadsafe)
        self._writes = Threads("write", WRITE_THREADS, call_soon_threadsafe)
        self.flush_latency = Histogram()
        """From `start_flush` until its callback."""
        self._closed = False
        self._spare: int | None = None
        self._readers = readers
        self._kernel = self._kernel_flush(readers) if readers is not None else None
        if make:
            os.makedirs(self._root, exist_ok=True)

    def _kernel_flush(self, readers: Readers) -> KernelFlush | None:
        try:
            kernel = KernelFlush()
        except Unsupported as error:
            log.info("kernel AIO is unavailable, flushing files in threads: %s", error)
            return None
        readers.add_reader(kernel.fileno(), self._collect)
        return kernel

    @property
    def flushed_by_kernel(self) -> bool:
        return self._kernel is not None

    def _path(self, path: str) -> str:
        return os.path.join(self._root, path) if path else self._root

    # Files and directories.

    def open(self, path: str, *, create: bool = False) -> RealFile:
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT | os.O_EXCL if create else 0)
        return RealFile(path, os.open(self._path(path), flags, 0o644), self._reads, self._writes)

    def open_readonly(self, path: str) -> RealFile:
        return RealFile(
            path, os.open(self._path(path), os.O_RDONLY | os.O_CLOEXEC), self._reads, self._writes
        )

    def space(self) -> tuple[int, int]:
        found = os.statvfs(self._root)
        return found.f_blocks * found.f_frsize, found.f_bavail * found.f_frsize

    def exists(self, path: str) -> bool:
        return os.path.exists(self._path(path))

    def list(self, path: str) -> list[str]:
        try:
            return sorted(os.listdir(self._path(path)))
        except FileNotFoundError:
            return []

    def make_dir(self, path: str) -> None:
        os.makedirs(self._path(path), exist_ok=True)

    def remove(self, path: str) -> None:
        # While this descriptor is open, unlink only removes the name.
        fd = os.open(self._path(path), os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
        try:
            os.unlink(self._path(path))
        finally:
            close_descriptor(fd, self._writes)

    def remove_dir(self, path: str) -> None:
        os.rmdir(self._path(path))

    def rename(self, old: str, new: str) -> None:
        os.replace(self._path(old), self._path(new))

    def link(self, existing: str, new: str) -> None:
        os.link(self._path(existing), self._path(new))

    def reserve_descriptor(self) -> None:
        """Keep a file descriptor for flushing directories when none is left. A failed flush would stop a log."""
        self._spare = os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)

    def flush_dir(self, path: str) -> None:
        try:
            self._sync_dir(path)
        except OSError as error:
            if error.errno != errno.EMFILE or self._spare is None:
                raise
            os.close(self._spare)
            self._spare = None
            try:
                self._sync_dir(path)
            finally:
                self.reserve_descriptor()

    def _sync_dir(self, path: str) -> None:
        fd = os.open(self._path(path), os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)

    # Background flushes.

    def start_flush(self, file: File, done: FlushDone) -> None:
        if not isinstance(file, RealFile):
            raise TypeError("start_flush takes a file of this disk")
        file.pin()
        if file.is_behind:
            file.when_written(partial(self._flush_after_writes, file, done))
            return
        self._flush_pinned(file, done)

    def _flush_after_writes(self, file: RealFile, done: FlushDone, error: OSError | None) -> None:
        if error is None and not self._closed:
            self._flush_pinned(file, done)
        else:
            file.unpin()
            done(error or OSError(errno.EBADF, "the disk is closed", self._root))

    def _flush_pinned(self, file: RealFile, done: FlushDone) -> None:
        started = stopwatch()

        if self._kernel is not None and not self._closed:

            def ended(error: OSError | None) -> None:
                file.unpin()
                self.flush_latency.observe(stopwatch() - started)
                done(error)

            if self._kernel.start(file.fileno(), ended):
                return

        def flush() -> None:
            try:
                file.flush_written()
            finally:
                file.unpin()

        def timed(error: OSError | None) -> None:
            self.flush_latency.observe(stopwatch() - started)
            done(error)

        self._threads.submit(flush, timed)

    def _collect(self) -> None:
        assert self._kernel is not None
        self._tell(self._kernel.collect())

    def _tell(self, ends: Sequence[tuple[FlushDone, OSError | None]]) -> None:
        for place, (ended, error) in enumerate(ends):
            try:
                ended(error)
            except BaseException:
                # Still deliver the remaining results.
                self._call_soon_threadsafe(self._tell, ends[place + 1 :])
                raise

    def start_flush_dir(self, path: str, done: FlushDone) -> None:
        def flushed(error: OSError | None) -> None:
            if error is not None and error.errno == errno.EMFILE:
                # On the event loop, so that no new connection can take the spare descriptor.
                try:
                    self.flush_dir(path)
                    error = None
                except OSError as failure:
                    error = failure
            done(error)

        self._threads.submit(partial(self._sync_dir, path), flushed)

    def start_remove(self, path: str, done: FlushDone) -> None:
        self._writes.submit(partial(os.unlink, self._path(path)), done)

    def oldest_operations(self) -> Sequence[object]:
        queues = (self._kernel, self._threads, self._reads, self._writes)
        return [queue.oldest for queue in queues if queue is not None and queue.oldest is not None]

    # Locking and shutdown.

    def lock(self, path: str) -> Lock:
        """Create and exclusively lock a file, and write this process's id into it. Raises `LockHeld` if it is
        locked.
        """
        fd = os.open(self._path(path), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = os.pread(fd, 32, 0).decode("ascii", "replace").strip() or "unknown"
            os.close(fd)
            raise LockHeld(f"{self._path(path)} is locked by process {holder}") from None
        except BaseException:
            os.close(fd)
            raise
        # The id serves only the message above, so a full disk must not keep the process from starting.
        with contextlib.suppress(OSError):
            os.ftruncate(fd, os.pwrite(fd, f"{os.getpid()}\n".encode(), 0))
        return Lock(fd)

    def close(self) -> None:
        """Wait for pending flushes and stop the threads. Open files must be closed by their owners."""
        if self._closed:
            return
        self._closed = True
        if self._kernel is not None and self._readers is not None:
            self._readers.remove_reader(self._kernel.fileno())
            ends = self._kernel.close()
            with contextlib.suppress(RuntimeError):  # the loop may be closed
                self._call_soon_threadsafe(self._tell, ends)
        for threads in (self._writes, self._threads, self._reads):
            threads.close()
        if self._spare is not None:
            os.close(self._spare)
            self._spare = None
