"""A small thread pool for calls that wait for the device."""

from __future__ import annotations

import contextlib
import errno
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any, Protocol

from storage.io.disk import FlushDone


class CallSoonThreadsafe(Protocol):
    """The signature of asyncio's `loop.call_soon_threadsafe`."""

    def __call__(self, callback: Callable[..., Any], *args: Any) -> object: ...


class Threads:
    """Starts up to `limit` threads on demand. Its methods must be called on the event loop.

    Attributes:
        call_soon: The event loop's `call_soon_threadsafe`.
    """

    def __init__(self, name: str, limit: int, call_soon: CallSoonThreadsafe) -> None:
        self.call_soon = call_soon
        self.is_closed = False
        self._name = name
        self._limit = limit
        self._queue: SimpleQueue[tuple[Callable[[], None], object] | None] = SimpleQueue()
        self._threads: list[threading.Thread] = []
        self._pending: dict[object, FlushDone] = {}
        """The callback of each unfinished job, by a token, oldest first."""

    def __len__(self) -> int:
        return len(self._threads)

    @property
    def oldest(self) -> object | None:
        """The token of the oldest unfinished job."""
        return next(iter(self._pending), None)

    def submit(self, work: Callable[[], None], done: FlushDone) -> None:
        """Run `work` in a thread, then call `done` on the event loop with its OSError or None.

        Raises:
            OSError: EBADF after `close`.
        """
        if self.is_closed:
            raise OSError(errno.EBADF, "the disk is closed")
        token = object()
        self._pending[token] = done
        if len(self._threads) < min(len(self._pending), self._limit):
            thread = threading.Thread(
                target=self._run, name=f"{self._name}-{len(self._threads)}", daemon=True
            )
            self._threads.append(thread)
            thread.start()
        self._queue.put((work, token))

    def _run(self) -> None:
        while (item := self._queue.get()) is not None:
            work, token = item
            outcome: OSError | None = None
            try:
                work()
            except OSError as error:
                outcome = error
            # A closed loop raises RuntimeError, and then no caller is waiting for the result.
            with contextlib.suppress(RuntimeError):
                self.call_soon(self._finished, token, outcome)
            # An idle thread must not keep the last job's buffers alive.
            del item, work

    def _finished(self, token: object, outcome: OSError | None) -> None:
        self._pending.pop(token)(outcome)

    def close(self) -> None:
        """Wait for the submitted work and stop the threads."""
        self.is_closed = True
        for _ in self._threads:
            self._queue.put(None)
        for thread in self._threads:
            thread.join()
