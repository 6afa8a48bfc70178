"""The write-ahead log of a local store, with one write per event-loop iteration and group commit.

Invariants:

- Batches become durable in lsn order.
- At most one asynchronous flush is in flight. The next one covers everything appended meanwhile.
- A batch is flushed after the linger time even if no caller waits for it.
- The first failed write or flush fails the log permanently and notifies all waiters. It is never retried.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum

from storage.io.clock import Scheduler, Timer
from storage.io.disk import Disk, File
from txn.store import frames
from txn.store.core.errors import StoreFailed
from txn.store.core.schema import Options
from txn.store.core.state import Batch
from txn.store.core.uncommitted import UncommittedBatches
from txn.store.core.waiters import Callback, Waiters


class LogState(Enum):
    OPEN = "open"
    CLOSING = "closing"
    FAILED = "failed"
    CLOSED = "closed"


_OPEN, _CLOSING = LogState.OPEN, LogState.CLOSING  # looking up an enum member is slow
_TRANSITIONS = {
    LogState.OPEN: {LogState.CLOSING, LogState.FAILED},
    LogState.CLOSING: {LogState.CLOSED, LogState.FAILED},
    LogState.FAILED: {LogState.CLOSED},
    LogState.CLOSED: set[LogState](),
}


@dataclass(slots=True, eq=False)
class LogFile:
    """One file of the log, open for writing."""

    number: int
    file: File
    end: int
    """The byte position of the next frame."""
    allocated: int
    last_lsn: int
    """The lsn of the last batch written to this file or an earlier one."""


class Log:
    """The writable end of the log. It continues in `current` after `lsn`, which must be durable."""

    def __init__(
        self,
        disk: Disk,
        scheduler: Scheduler,
        options: Options,
        current: LogFile,
        *,
        lsn: int,
        claimed_lsn: int,
    ) -> None:
        self.after_write: Callable[[], None] | None = None
        """Called at the end of each event-loop iteration in which the log grew."""
        self.before_close: Callable[[], None] | None = None
        """Called at the start of every `close`."""
        self.written_bytes = 0
        """Total bytes written by this instance."""
        self.flushes = 0
        """The number of successful flushes."""
        self._disk = disk
        self._scheduler = scheduler
        self._options = options
        self._current = current
        self._retired: deque[LogFile] = deque()
        """Earlier files that still hold batches that are not durable."""
        self._state = LogState.OPEN
        self._failure: StoreFailed | None = None
        self._pending: list[bytes] = []
        self._pending_bytes = 0
        self._appended_lsn = self._written_lsn = self._durable_lsn = self._wanted_lsn = lsn
        self._claimed_lsn = claimed_lsn
        """The highest durable lsn recorded in a frame, which is what recovery would see."""
        self._flushing = False
        self._run_scheduled = False
        self._linger: Timer | None = None
        self._linger_until_ms: float | None = None
        """When unflushed data must be flushed. The timer may fire earlier, as resetting it per flush is costly."""
        self._mark: Timer | None = None
        self._durable_waiters = Waiters(scheduler)
        self._written_waiters = Waiters(scheduler)
        self._failure_waiters = Waiters(scheduler)
        self._close_callbacks: list[Callback] = []
        self._arm_timers()

    @property
    def state(self) -> LogState:
        return self._state

    @property
    def failure(self) -> StoreFailed | None:
        return self._failure

    @property
    def closed(self) -> bool:
        return self._state is LogState.CLOSED

    @property
    def unpublished(self) -> UncommittedBatches:
        """Always empty, because a local store publishes a batch to watches as soon as it is applied."""
        return UncommittedBatches()

    @property
    def file_number(self) -> int:
        return self._current.number

    @property
    def durable_lsn(self) -> int:
        return self._durable_lsn

    # -- called by the store

    def begin(self) -> int:
        """Return the lsn of the next batch. Raises `StoreFailed` if the log is closed or has failed."""
        if self._state is not _OPEN:
            raise self._failure or StoreFailed("the store is closed")
        return self._appended_lsn + 1

    def append(self, batch: Batch, payload: bytes) -> None:
        """Queue a batch; the log must be open."""
        lsn = batch.lsn
        self._append(frames.BATCH, lsn, payload)
        self._appended_lsn = lsn

    def flush_now(self) -> None:
        """Do nothing: batches are written every iteration and flushed on demand or after the linger time."""

    def when_written(self, callback: Callback) -> None:
        """Call back when everything appended so far is in the page cache."""
        self._written_waiters.add(self._appended_lsn, callback)
        self._wake()

    when_replicated = when_written

    def when_durable(self, lsn: int, callback: Callback) -> None:
        """Call back when all batches up to `lsn` are durable, starting a flush if necessary."""
        if lsn > self._appended_lsn:
            raise ValueError(f"lsn {lsn} has not been given yet, the last is {self._appended_lsn}")
        self._durable_waiters.add(lsn, callback)
        self._wanted_lsn = max(self._wanted_lsn, lsn)
        if not self._flushing or lsn <= self._durable_lsn:
            self._wake()

    def when_recorded(self, lsn: int, callback: Callback) -> None:
        """Like `when_durable`, but always report an error if the log is closed or has failed."""
        try:
            self.begin()
        except StoreFailed as failure:
            self._scheduler.call_soon(callback, failure)
        else:
            self.when_durable(lsn, callback)

    def when_failed(self, callback: Callback) -> None:
        """Call back if the log ever fails."""
        self._failure_waiters.add(0, callback)
        if self._failure is not None:
            self._wake()

    def close(self, done: Callback) -> None:
        """Write and flush synchronously, then notify the waiters and close the files.

        If a flush is in flight, closing waits for its result, because the kernel reports an I/O error to only one
        of two concurrent flushes of a file.
        """
        if self.before_close is not None:
            self.before_close()
        if self._state is LogState.CLOSED:
            done(self._failure)
            return
        self._close_callbacks.append(done)
        if len(self._close_callbacks) > 1:
            return
        self._cancel_timers()
        if self._state is LogState.OPEN:
            self._move(LogState.CLOSING)
            try:
                self._write()
                for log_file in (*self._retired, self._current):
                    log_file.file.flush()
            except OSError as error:
                self.fail(error)
        if not self._flushing:
            self._finish_close()

    def switch(self, successor: LogFile) -> bool:
        """Continue in a new, durably created file. Returns False if writing the pending batches failed."""
        try:
            self._write()
        except OSError as error:
            self.fail(error)
            return False
        if self._current.last_lsn > self._durable_lsn:
            self._retired.append(self._current)
        else:
            self._current.file.close()
        self._current = successor
        successor.last_lsn = self._appended_lsn
        self._wake()
        return True

    def fail(self, error: OSError) -> None:
        """Fail the log permanently after a failed write or flush of a log file or its directory."""
        self._failure = StoreFailed(f"the log of the store failed: {error}")
        self._failure.__cause__ = error
        self._move(LogState.FAILED)
        self._pending = []
        self._cancel_timers()
        self._wake()

    # -- end-of-iteration work

    def _wake(self) -> None:
        if not self._run_scheduled:
            self._run_scheduled = True
            self._scheduler.call_soon(self._run_pending)

    def _run_pending(self) -> None:
        self._run_scheduled = False
        if self._state is _OPEN:
            before = self.written_bytes
            try:
                self._write()
                self._start_flush()
            except OSError as error:
                self.fail(error)
                return
            self._arm_timers()
            if self.after_write is not None and self.written_bytes > before:
                self.after_write()
        if self._state is not _CLOSING:
            self._notify()

    def _append(self, kind: int, lsn: int, payload: bytes) -> None:
        current = self._current
        position = current.end + self._pending_bytes
        header = frames.encode_frame_header(current.number, position, kind, lsn, self._durable_lsn, payload)
        self._claimed_lsn = self._durable_lsn
        self._pending += (header, payload)
        self._pending_bytes += len(header) + len(payload)
        self._wake()

    def _write(self) -> None:
        if not self._pending:
            return
        current = self._current
        size = self._pending_bytes
        if current.end + size > current.allocated:
            step = self._options.allocate_bytes
            target = ((current.end + size) // step + 1) * step
            # Preallocation is only an optimization. The write reports a full disk.
            with contextlib.suppress(OSError):
                current.file.allocate(current.allocated, target - current.allocated)
            current.allocated = target
        data = b"".join(self._pending)
        self._pending = []
        self._pending_bytes = 0
        current.file.pwritev([data], current.end)
        current.end += size
        current.last_lsn = self._written_lsn = self._appended_lsn
        self.written_bytes += size

    def _notify(self) -> None:
        # Notify the remaining waiters even if a callback raises.
        try:
            self._written_waiters.fire(self._written_lsn)
        finally:
            try:
                self._durable_waiters.fire(self._durable_lsn)
            finally:
                if self._failure is not None:
                    self._notify_failure(self._failure)

    def _notify_failure(self, failure: StoreFailed) -> None:
        with contextlib.ExitStack() as calls:  # callbacks run in reverse order
            calls.callback(self._failure_waiters.fire_all, failure)
            calls.callback(self._durable_waiters.fire_all, failure)
            calls.callback(self._written_waiters.fire_all, failure)

    # -- flushing

    def _start_flush(self) -> None:
        if self._flushing or self._wanted_lsn <= self._durable_lsn:
            return
        target = self._retired[0] if self._retired else self._current
        covered = target.last_lsn
        self._disk.start_flush(target.file, lambda error: self._flushed(target, covered, error))
        self._flushing = True
        self._linger_until_ms = None

    def _flushed(self, target: LogFile, covered_lsn: int, error: OSError | None) -> None:
        self._flushing = False
        if error is not None and self._state is not LogState.FAILED:
            self.fail(error)
        if self._state is LogState.FAILED:
            if self._close_callbacks:
                self._finish_close()
            return
        self.flushes += 1
        self._durable_lsn = covered_lsn
        if target is not self._current and target.last_lsn == covered_lsn:
            self._retired.popleft().file.close()
        if self._state is LogState.CLOSING:
            self._finish_close()
            return
        if self._wanted_lsn > covered_lsn:
            self._wake()
        self._arm_timers()
        self._durable_waiters.fire(covered_lsn)

    def _arm_timers(self) -> None:
        if self._written_lsn > self._durable_lsn:
            if self._linger_until_ms is None and not self._flushing:
                self._linger_until_ms = self._scheduler.monotonic_ms() + self._options.flush_linger_ms
                if self._linger is None:
                    self._linger = self._scheduler.call_later(self._options.flush_linger_ms, self._lingered)
        elif self._claimed_lsn < self._durable_lsn and self._mark is None:
            self._mark = self._scheduler.call_later(self._options.mark_idle_ms, self._idled)

    def _lingered(self) -> None:
        self._linger = None
        if self._linger_until_ms is None:
            return
        left_ms = self._linger_until_ms - self._scheduler.monotonic_ms()
        if left_ms > 0:
            # Do not flush early: an unnecessary flush would delay the next commit's flush.
            self._linger = self._scheduler.call_later(left_ms, self._lingered)
            return
        self._wanted_lsn = max(self._wanted_lsn, self._written_lsn)
        self._wake()

    def _idled(self) -> None:
        """Append an unflushed MARK frame to record that the last batches are durable."""
        self._mark = None
        if self._appended_lsn == self._durable_lsn and self._claimed_lsn < self._durable_lsn:
            self._append(frames.MARK, self._durable_lsn, b"")

    def _cancel_timers(self) -> None:
        for timer in (self._linger, self._mark):
            if timer is not None:
                timer.cancel()
        self._linger = self._mark = None

    # -- closing

    def _finish_close(self) -> None:
        if self._state is LogState.CLOSING:
            self._durable_lsn = self._appended_lsn
            try:
                if self._claimed_lsn < self._durable_lsn:
                    self._append(frames.MARK, self._durable_lsn, b"")
                    self._write()
                    self._current.file.flush()
            except OSError as error:
                self.fail(error)
        for log_file in (*self._retired, self._current):
            log_file.file.close()
        self._retired.clear()
        self._move(LogState.CLOSED)
        with contextlib.ExitStack() as calls:
            for done in reversed(self._close_callbacks):
                calls.callback(done, self._failure)
            calls.callback(self._notify)

    def _move(self, state: LogState) -> None:
        if state not in _TRANSITIONS[self._state]:
            raise AssertionError(f"the log cannot go from {self._state.value} to {state.value}")
        self._state = state
