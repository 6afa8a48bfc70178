"""The `File` interface on a real file system.

A write is never partial. A file that is closed while a thread flushes or reads it keeps its descriptor until that
ends, so the descriptor cannot be reused meanwhile.
"""

from __future__ import annotations

import ctypes
import errno
import logging
import os
import threading
from collections.abc import Callable, Sequence
from functools import partial

from typing_extensions import Buffer

from storage.io.disk import ColdRead, FlushDone, Span
from storage.io.histogram import stopwatch
from storage.io.threads import Threads
from storage.io.write_behind import SLOW_WRITE_S, WriteBehind
from wire.framing import total_bytes

log = logging.getLogger(__name__)

IOV_MAX = 1024
LARGE_FILE_BYTES = 8 << 20
"""The blocks of a removed file of this size are freed in a thread."""
_LOAD_STEP_BYTES = 1 << 20
RWF_NOWAIT: int | None = getattr(os, "RWF_NOWAIT", None)
"""None in a Python that was built against an old C library, such as conda-forge's."""
_UNSUPPORTED = (errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS, errno.EPERM)
"""How a file system, an old kernel or a sandbox refuses an optional system call."""

_unfilled_bytearray = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_char_p, ctypes.c_ssize_t)(
    ("PyByteArray_FromStringAndSize", ctypes.pythonapi)
)
"""With None as its first argument, returns a bytearray that is not zeroed first, as `os.pread` uses internally."""
_UNFILLED_FROM_BYTES = 32 << 10


class RealFile:
    """An open file. All methods are called on the event loop's thread."""

    __slots__ = (
        "_closed",
        "_fd",
        "_guard",
        "_load_error",
        "_pins",
        "_reads",
        "_write_behind",
        "_writes",
        "path",
    )

    def __init__(self, path: str, fd: int, reads: Threads, writes: Threads) -> None:
        self.path = path
        self._reads = reads
        self._writes = writes
        self._write_behind: WriteBehind | None = None
        self._load_error: OSError | None = None
        self._fd = fd
        self._guard = threading.Lock()
        self._pins = 0
        self._closed = False

    def pread(self, size_bytes: int, position: int) -> bytes:
        if self._write_behind is not None and (
            queued := self._write_behind.queued_part(size_bytes, position)
        ):
            return (
                self.pread(size_bytes - len(queued), position) + queued
                if len(queued) < size_bytes
                else queued
            )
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

    def pread_cached(self, size_bytes: int, position: int) -> bytes | bytearray:
        if self._write_behind is not None and (
            queued := self._write_behind.queued_part(size_bytes, position)
        ):
            return (
                self.pread_cached(size_bytes - len(queued), position) + queued
                if len(queued) < size_bytes
                else queued
            )
        if RWF_NOWAIT is None:
            return self.pread(size_bytes, position)
        data: bytearray = (
            bytearray(size_bytes)
            if size_bytes < _UNFILLED_FROM_BYTES
            else _unfilled_bytearray(None, size_bytes)
        )
        try:
            got = count = os.preadv(self._fd, (data,), position, RWF_NOWAIT)
            while count and got < size_bytes:
                count = os.preadv(self._fd, (memoryview(data)[got:],), position + got, RWF_NOWAIT)
                got += count
        except BlockingIOError:
            error, self._load_error = self._load_error, None
            raise error or ColdRead(self, [(position, size_bytes)]) from None
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
            # The file system, for example tmpfs, does not have RWF_NOWAIT.
            return self.pread(size_bytes, position)
        # Linux 5.9 and 5.10 may report the end of the file instead of EAGAIN, so `pread` confirms it.
        return data if got == size_bytes else self.pread(size_bytes, position)

    def start_load(self, spans: Sequence[Span], done: Callable[[], None]) -> None:
        def load() -> None:
            try:
                # Request all spans first, so that the device can work on them in parallel.
                for position, size_bytes in spans:
                    self.will_read(size_bytes, position)
                for position, size_bytes in spans:
                    for at in range(position, position + size_bytes, _LOAD_STEP_BYTES):
                        os.pread(self._fd, min(_LOAD_STEP_BYTES, position + size_bytes - at), at)
            finally:
                self.unpin()

        def loaded(error: OSError | None) -> None:
            self._load_error = error
            done()

        if self._closed or self._reads.is_closed:
            self._reads.call_soon(done)
        else:
            self.pin()
            self._reads.submit(load, loaded)

    def will_read(self, size_bytes: int, position: int) -> None:
        _optional_call("posix_fadvise", self._fd, position, size_bytes, os.POSIX_FADV_WILLNEED)

    def append(self, buffers: Sequence[Buffer], position: int) -> int:
        if self._write_behind is not None:
            if self._write_behind.is_needed:
                return self._write_behind.append(buffers, position)
            self._write_behind = None
        began = stopwatch()
        size_bytes = self._write(buffers, position)
        if stopwatch() - began > SLOW_WRITE_S:
            self._write_behind = WriteBehind(self._write, self._writes)
        return size_bytes

    @property
    def is_behind(self) -> bool:
        return self._write_behind is not None and self._write_behind.is_behind

    def when_written(self, done: FlushDone) -> None:
        assert self._write_behind is not None
        self._write_behind.when_written(done)

    def _empty_queue(self) -> None:
        if self._write_behind is not None:
            self._write_behind.drain()

    def drain(self) -> None:
        self._empty_queue()
        if self._write_behind is not None and self._write_behind.error is not None:
            raise self._write_behind.error

    def pwritev(self, buffers: Sequence[Buffer], position: int) -> int:
        self.drain()
        return self._write(buffers, position)

    def _write(self, buffers: Sequence[Buffer], position: int) -> int:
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
        self._empty_queue()
        return os.fstat(self._fd).st_size

    def allocate(self, position: int, size_bytes: int) -> None:
        is_allocated = _optional_call("posix_fallocate", self._fd, position, size_bytes)
        if not is_allocated and self.size() < position + size_bytes:
            os.ftruncate(self._fd, position + size_bytes)  # A sparse region also reads as zeros.

    def truncate(self, size_bytes: int) -> None:
        self.drain()
        os.ftruncate(self._fd, size_bytes)

    def flush(self) -> None:
        self.drain()
        self.flush_written()

    def flush_written(self) -> None:
        """Flush what is in the page cache. May run in any thread while the file is pinned."""
        os.fdatasync(self._fd)

    def fileno(self) -> int:
        return self._fd

    def close(self) -> None:
        self._empty_queue()
        with self._guard:
            if self._closed:
                return
            self._closed = True
            if not self._pins:
                close_descriptor(self._fd, self._writes)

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


def _optional_call(name: str, *arguments: int) -> bool:
    """Call a function of `os`. Returns False if Python, the kernel or the file system lacks it. Raises OSError."""
    function = getattr(os, name, None)
    if function is None:
        return False
    try:
        function(*arguments)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
        return False
    return True


def close_descriptor(fd: int, threads: Threads) -> None:
    """Close a file. The last close of a removed file frees its blocks, which for a large one happens in a thread."""
    try:
        status = os.fstat(fd)
    except OSError:
        os.close(fd)
        raise
    if status.st_nlink or status.st_size < LARGE_FILE_BYTES or threads.is_closed:
        os.close(fd)
    else:
        threads.submit(partial(os.close, fd), _log_close_error)


def _log_close_error(error: OSError | None) -> None:
    if error is not None:
        log.warning("cannot close a removed file: %s", error)
