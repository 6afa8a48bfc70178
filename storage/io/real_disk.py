"""The `Disk` interface on a real file system.

`pwritev` never writes partially. A failed flush is reported once and never retried. A file that is closed during a
flush keeps its descriptor until the flush ends, so the descriptor cannot be reused meanwhile. Flushes of different
files run in parallel, through kernel AIO (`kernel_flush.py`) if available and otherwise in a thread pool.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import logging
import os
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Protocol

from typing_extensions import Buffer

from storage.io.disk import File, FlushDone
from storage.io.histogram import Histogram, stopwatch
from storage.io.kernel_flush import KernelFlush, Unsupported
from wire.framing import total_bytes

log = logging.getLogger(__name__)

IOV_MAX = 1024
DEFAULT_FLUSH_THREADS = 16
"""Maximum size of the flush thread pool, which grows on demand.

A commit flushes every range that it wrote to. With fewer threads than ranges, it would take several flush delays.
"""


class CallSoonThreadsafe(Protocol):
    """The signature of asyncio's `loop.call_soon_threadsafe`."""

    def __call__(self, callback: Callable[..., Any], *args: Any) -> object: ...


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


class RealFile:
    """An open file. All methods but the background flush run on the event loop's thread."""

    __slots__ = ("_closed", "_fd", "_guard", "_pins", "path")

    def __init__(self, path: str, fd: int) -> None:
        self.path = path
        self._fd = fd
        self._guard = threading.Lock()
        self._pins = 0
        self._closed = False

    def pread(self, size_bytes: int, position: int) -> bytes:
        data = os.pread(self._fd, size_bytes, position)
        if len(data) == size_bytes or not data:
            return data
        # A short read means end of file, a signal or the kernel's 2 GiB limit. Retry until a read is empty.
        parts = [data]
        got = len(data)
        while got < size_bytes and (data := os.pread(self._fd, size_bytes - got, position + got)):
            parts.append(data)
            got += len(data)
        return b"".join(parts)

    def will_read(self, size_bytes: int, position: int) -> None:
        os.posix_fadvise(self._fd, position, size_bytes, os.POSIX_FADV_WILLNEED)

    def pwritev(self, buffers: Sequence[Buffer], position: int) -> int:
        total = 0
        for start in range(0, len(buffers), IOV_MAX):
            chunk = buffers[start : start + IOV_MAX] if len(buffers) > IOV_MAX else buffers
            expected = total_bytes(chunk)
            written = os.pwritev(self._fd, chunk, position + total)
            if written < expected:
                self._write_rest(chunk, position + total, written, expected)
            total += expected
        return total

    def _write_rest(self, buffers: Sequence[Buffer], position: int, written: int, expected: int) -> None:
        data = memoryview(b"".join(memoryview(buffer).cast("B") for buffer in buffers))
        while written < expected:
            count = os.pwrite(self._fd, data[written:], position + written)
            if count == 0:
                raise OSError(errno.EIO, "a write made no progress", self.path)
            written += count

    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def allocate(self, position: int, size_bytes: int) -> None:
        try:
            os.posix_fallocate(self._fd, position, size_bytes)
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.ENOTSUP, errno.EINVAL, errno.ENOSYS):
                raise
            # This file system cannot preallocate. A sparse region also reads as zeros.
            if self.size() < position + size_bytes:
                os.ftruncate(self._fd, position + size_bytes)

    def truncate(self, size_bytes: int) -> None:
        os.ftruncate(self._fd, size_bytes)

    def flush(self) -> None:
        os.fdatasync(self._fd)

    def fileno(self) -> int:
        return self._fd

    def close(self) -> None:
        with self._guard:
            if self._closed:
                return
            self._closed = True
            if not self._pins:
                os.close(self._fd)

    def pin(self) -> None:
        with self._guard:
            if self._closed:
                raise OSError(errno.EBADF, "file is closed", self.path)
            self._pins += 1

    def unpin(self) -> None:
        with self._guard:
            self._pins -= 1
            if self._closed and not self._pins:
                os.close(self._fd)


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
        self._call_soon_threadsafe = call_soon_threadsafe
        self._flush_threads = flush_threads
        self._queue: SimpleQueue[tuple[Callable[[], None], FlushDone] | None] = SimpleQueue()
        self._threads: list[threading.Thread] = []
        self.flush_latency = Histogram()
        """From `start_flush` until its callback."""
        self._outstanding = 0
        self._closed = False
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
        return RealFile(path, os.open(self._path(path), flags, 0o644))

    def open_readonly(self, path: str) -> RealFile:
        return RealFile(path, os.open(self._path(path), os.O_RDONLY | os.O_CLOEXEC))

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
        os.unlink(self._path(path))

    def remove_dir(self, path: str) -> None:
        os.rmdir(self._path(path))

    def rename(self, old: str, new: str) -> None:
        os.replace(self._path(old), self._path(new))

    def link(self, existing: str, new: str) -> None:
        os.link(self._path(existing), self._path(new))

    def flush_dir(self, path: str) -> None:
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
                file.flush()
            finally:
                file.unpin()

        def timed(error: OSError | None) -> None:
            self.flush_latency.observe(stopwatch() - started)
            done(error)

        self._submit(flush, timed)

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
        self._submit(lambda: self.flush_dir(path), done)

    def start_remove(self, path: str, done: FlushDone) -> None:
        self._submit(lambda: self.remove(path), done)

    def _submit(self, work: Callable[[], None], done: FlushDone) -> None:
        if self._closed:
            raise OSError(errno.EBADF, "the disk is closed", self._root)
        self._outstanding += 1
        if len(self._threads) < min(self._outstanding, self._flush_threads):
            thread = threading.Thread(
                target=self._flush_loop, name=f"flush-{len(self._threads)}", daemon=True
            )
            self._threads.append(thread)
            thread.start()
        self._queue.put((work, done))

    def _flush_loop(self) -> None:
        while (item := self._queue.get()) is not None:
            work, done = item
            outcome: OSError | None = None
            try:
                work()
            except OSError as error:
                outcome = error
            # A closed loop raises RuntimeError, and then no caller is waiting for the result.
            with contextlib.suppress(RuntimeError):
                self._call_soon_threadsafe(self._finished, done, outcome)

    def _finished(self, done: FlushDone, outcome: OSError | None) -> None:
        self._outstanding -= 1
        done(outcome)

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
        os.ftruncate(fd, 0)
        os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)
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
        for _ in self._threads:
            self._queue.put(None)
        for thread in self._threads:
            thread.join()


def boot_id() -> str:
    """Identify the running kernel, whose page cache holds the unflushed writes.

    Where the system has no boot id, every call returns a new value, so every start is treated as a power cut.
    """
    try:
        with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
            return file.read().strip()
    except OSError:
        return os.urandom(16).hex()
