"""Moves the appends to one file into a thread while the file's writes wait for the device.

A buffered write usually takes microseconds, far less than a hand-off to a thread, and ext4 cannot say in advance that
one would wait. So a file gets a `WriteBehind` only after a slow write. See docs/design.md, "Waiting for the disk".
"""

from __future__ import annotations

import resource
import threading
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from typing_extensions import Buffer

from storage.io.disk import FlushDone
from storage.io.histogram import stopwatch
from storage.io.threads import Threads

SLOW_WRITE_S: Final = 0.005
REMEMBERED_S: Final = 2.0
"""For how long after a write that waited the appends go to the thread."""
WATCHED_S: Final = 60.0
"""For how long after a slow write the following ones are examined for why they are slow."""
MAX_QUEUED_BYTES: Final = 64 << 20
"""Beyond this, `append` blocks. Only producers that do not wait for acknowledgements can get that far ahead."""


class WriteBehind:
    """The queue of one file. All public methods run on the event loop.

    Args:
        write: Writes buffers at a position, and may be called in any thread until `drain` has returned.

    Attributes:
        is_behind: An append was queued, and its completion has not been reported yet or it has failed.
        error: The first failure of a queued write. Nothing is written after it.
    """

    def __init__(self, write: Callable[[Sequence[Buffer], int], int], threads: Threads) -> None:
        self.is_behind = False
        self.error: OSError | None = None
        self._write = write
        self._threads = threads
        self._slow_at = stopwatch()
        self._waited_at = self._slow_at - REMEMBERED_S
        self._queue: deque[tuple[int, bytes]] = deque()
        """(position, data) of the appends that are not completely written."""
        self._writing = threading.Lock()
        self._appended_bytes = self._written_bytes = 0
        self._waiters: deque[tuple[int, FlushDone]] = deque()

    @property
    def is_needed(self) -> bool:
        return self.is_behind or stopwatch() - self._slow_at < WATCHED_S

    def queued_part(self, size_bytes: int, position: int) -> bytes:
        """Return the end of this part of the file as far as it is still queued. The rest can be read from the file."""
        queued, end = self._queue.copy(), position + size_bytes
        if not queued or queued[0][0] >= end:
            return b""
        part = b"".join(data[max(position - at, 0) : max(end - at, 0)] for at, data in queued)
        if len(part) == end - max(position, queued[0][0]):
            return part
        self.drain()  # The part extends beyond the appends, which readers of entries never ask for.
        return b""

    def append(self, buffers: Sequence[Buffer], position: int) -> int:
        """See `File.append`."""
        if self._appended_bytes - self._written_bytes > MAX_QUEUED_BYTES or self._threads.is_closed:
            self.drain()
        if self.error is not None:
            raise self.error
        is_prompt = not self.is_behind and stopwatch() - self._waited_at >= REMEMBERED_S
        if is_prompt or self._threads.is_closed:
            return self._examined_write(buffers, position)
        # A copy, because the caller may release its buffers.
        data = b"".join(buffers)
        self._queue.append((position, data))
        self._appended_bytes += len(data)
        if not self.is_behind:
            self.is_behind = True
            self._threads.submit(self._write_some, self._wrote_some)
        return len(data)

    def when_written(self, done: FlushDone) -> None:
        """See `File.when_written`."""
        if self.error is not None and not self._waiters:
            self._threads.call_soon(done, self.error)
        else:
            self._waiters.append((self._appended_bytes, done))

    def drain(self) -> None:
        """Block until the queue is empty. A failure is left in `error`."""
        while self._queue:
            self._write_some()

    def _examined_write(self, buffers: Sequence[Buffer], position: int) -> int:
        # A write that is only large, or is preempted, makes no voluntary context switch. A thread would not help it.
        switches, began = resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw, stopwatch()
        size_bytes = self._write(buffers, position)
        ended = stopwatch()
        if ended - began > SLOW_WRITE_S:
            self._slow_at = ended
            if resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw > switches:
                self._waited_at = ended
        return size_bytes

    def _write_some(self) -> None:
        """Write the adjacent appends at the head of the queue with one call. Runs in any thread."""
        with self._writing:
            queued = self._queue.copy()
            if not queued:
                return
            start = end = queued[0][0]
            buffers = []
            for position, data in queued:
                if position != end:
                    break
                buffers.append(data)
                end += len(data)
            try:
                if self.error is None:
                    self._written_bytes += self._examined_write(buffers, start)
            except OSError as error:
                self.error = error
            for _ in buffers:
                self._queue.popleft()

    def _wrote_some(self, _: OSError | None) -> None:
        if self._threads.is_closed:
            self.drain()
        if self._queue:
            self._threads.submit(self._write_some, self._wrote_some)
        elif self.error is None:
            self.is_behind = False
        while self._waiters:
            wanted_bytes, done = self._waiters[0]
            is_written = wanted_bytes <= self._written_bytes
            if not is_written and self.error is None:
                break
            self._waiters.popleft()
            self._threads.call_soon(done, None if is_written else self.error)
