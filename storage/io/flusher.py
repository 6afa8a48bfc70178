"""Group commit for one range: tracks who waits for durability and decides when to flush.

Invariants:

- One flush round runs at a time. It covers everything written before it began, in all files, and completes only
  when all of them are durable. Later appends are covered by the next round.
- Waiters are notified in order.
- A failed flush is final: no further round starts, and all waiters get the error.

A position ("lsn") counts bytes in the range's append order. The owner performs the I/O.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping
from typing import Final, Literal, Protocol

from storage.io.clock import Scheduler, Timer

Outcome = Callable[[Exception | None], None]
"""Called once: with None on success, with the error otherwise. Must not raise."""

State = Literal["IDLE", "FLUSHING", "STOPPED"]

TRANSITIONS: Final[Mapping[State, frozenset[State]]] = {
    "IDLE": frozenset({"FLUSHING", "STOPPED"}),
    "FLUSHING": frozenset({"IDLE", "STOPPED"}),
    "STOPPED": frozenset(),
}


class Round(Protocol):
    """The flush operation that the owner provides to a `GroupFlusher`."""

    def start_round(self) -> None:
        """Start flushing all written data. Call `round_done` or `stop` later, never synchronously."""
        ...


class GroupFlusher:
    """Tracks the written and durable positions and starts flush rounds."""

    def __init__(self, scheduler: Scheduler, owner: Round, linger_ms: float, lsn: int = 0) -> None:
        self._scheduler = scheduler
        self._owner = owner
        self._linger_ms = linger_ms
        self._timer: Timer | None = None
        self._due_ms: float | None = None
        """When the oldest bytes that `linger` was called for, and that no round covers, have waited long enough."""
        self._state: State = "IDLE"
        self._error: Exception | None = None
        self._waiters: deque[tuple[int, Outcome]] = deque()
        self._wanted_lsn = lsn
        self._round_lsn = lsn
        self.written_lsn = lsn
        self.durable_lsn = lsn
        self.lingering_bytes = math.inf
        """If more than this many bytes are unflushed, a round starts without waiting for the linger time."""

    @property
    def state(self) -> State:
        return self._state

    def _change_state(self, state: State) -> None:
        if state not in TRANSITIONS[self._state]:
            raise ValueError(f"a flusher that is {self._state} cannot become {state}")
        self._state = state

    def wrote(self, lsn: int) -> None:
        """Record that everything up to `lsn` has been written."""
        self.written_lsn = lsn
        durable = self.durable_lsn
        is_due = self._wanted_lsn > durable or lsn - durable > self.lingering_bytes
        if is_due and self._state == "IDLE" and lsn > durable:
            self._start()

    def wrote_for_flush(self, lsn: int) -> None:
        """Record that new bytes up to `lsn` have been written, and flush them without lingering."""
        self.written_lsn = self._wanted_lsn = lsn
        if self._state == "IDLE":
            self._start()

    def linger(self) -> None:
        """Flush what has been written after the linger time, unless a round covers it by then."""
        if self._due_ms is None and self.written_lsn > self._round_lsn:
            self._due_ms = self._scheduler.monotonic_ms() + self._linger_ms
            if self._timer is None:
                self._timer = self._scheduler.call_later(self._linger_ms, self._lingered, self._due_ms)

    def when_durable(self, lsn: int, callback: Outcome) -> None:
        """Call back, never synchronously, once `lsn` is durable or the flusher has stopped. Call it in lsn order."""
        if self._state == "STOPPED" or lsn <= self.durable_lsn:
            self._scheduler.call_soon(callback, None if lsn <= self.durable_lsn else self._error)
            return
        self._waiters.append((lsn, callback))
        self.request(lsn)

    def request(self, lsn: int) -> None:
        """Flush up to `lsn` as soon as it is written, without lingering."""
        if lsn > self._wanted_lsn:
            self._wanted_lsn = lsn
        if self._state == "IDLE" and self.durable_lsn < lsn <= self.written_lsn:
            self._start()

    def _lingered(self, due_ms: float) -> None:
        # A round does not cancel the timer, because setting a new one for each transaction would cost more.
        self._timer = None
        if self._due_ms is not None and self._due_ms > due_ms:
            self._timer = self._scheduler.call_later(self._due_ms - due_ms, self._lingered, self._due_ms)
        elif self._due_ms is not None:
            self.request(self.written_lsn)

    def _start(self) -> None:
        self._state = "FLUSHING"
        self._due_ms = None
        self._round_lsn = self.written_lsn
        self._owner.start_round()

    def round_done(self) -> list[Outcome]:
        """Complete the current round and return the callbacks that are now due.

        The owner updates its own state, runs the callbacks and calls `proceed`.
        """
        self.durable_lsn = self._round_lsn
        reached = []
        while self._waiters and self._waiters[0][0] <= self.durable_lsn:
            reached.append(self._waiters.popleft()[1])
        return reached

    def proceed(self) -> None:
        """After a round, start the next one if it is due."""
        self._change_state("IDLE")
        if self.written_lsn > self.durable_lsn:
            self.wrote(self.written_lsn)

    def stop(self, error: Exception | None) -> list[Outcome]:
        """Stop flushing and return the remaining callbacks, which the owner must call with the error."""
        self._change_state("STOPPED")
        self._error = error
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        waiting = [callback for _, callback in self._waiters]
        self._waiters.clear()
        return waiting


def notify_all_callbacks(scheduler: Scheduler, callbacks: list[Outcome], error: Exception | None) -> None:
    """Call every callback with `error`. If one raises, the rest run in the next event-loop iteration."""
    pending = iter(callbacks)
    try:
        for callback in pending:
            callback(error)
    except BaseException:
        if rest := list(pending):
            scheduler.call_soon(notify_all_callbacks, scheduler, rest, error)
        raise
