"""The injected interface for time and deferred calls, implemented by the real event loop and by the simulator."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol


class Timer(Protocol):
    def cancel(self) -> None: ...


class Scheduler(Protocol):
    """The event-loop services that sealog's components use. `LoopScheduler` implements it for asyncio."""

    def now_ms(self) -> int:
        """Wall-clock time in milliseconds since the epoch."""
        ...

    def monotonic_ms(self) -> int:
        """Monotonic time in milliseconds from an arbitrary origin, unaffected by changes to the wall clock."""
        ...

    def call_soon(self, callback: Callable[..., Any], *args: Any) -> None:
        """Run the callback after the current event-loop iteration. Callbacks run in the order scheduled."""
        ...

    def call_later(self, delay_ms: float, callback: Callable[..., Any], *args: Any) -> Timer:
        """Run the callback after a monotonic delay."""
        ...


class Periodic:
    """Calls `work` every `interval_ms`, the first time after one interval, until it is closed."""

    def __init__(self, scheduler: Scheduler, interval_ms: int, work: Callable[[], None]) -> None:
        self._scheduler = scheduler
        self._interval_ms = interval_ms
        self._work = work
        self._timer: Timer | None = scheduler.call_later(interval_ms, self._tick)

    def _tick(self) -> None:
        # Reschedule first, so that an exception in `work` does not stop the timer.
        self._timer = self._scheduler.call_later(self._interval_ms, self._tick)
        self._work()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class Paced:
    """Calls `work` soon after a `wake`, but at most once per `interval_ms`. Wakes in between are coalesced."""

    def __init__(self, scheduler: Scheduler, interval_ms: int, work: Callable[[], None]) -> None:
        self._scheduler = scheduler
        self._interval_ms = interval_ms
        self._work = work
        self._not_before_ms = scheduler.monotonic_ms()
        self._is_due = self._is_closed = False

    def wake(self) -> None:
        if self._is_due or self._is_closed:
            return
        self._is_due = True
        wait_ms = self._not_before_ms - self._scheduler.monotonic_ms()
        if wait_ms > 0:
            self._scheduler.call_later(wait_ms, self._run)
        else:
            self._scheduler.call_soon(self._run)

    def _run(self) -> None:
        self._is_due = False
        if not self._is_closed:
            self._not_before_ms = self._scheduler.monotonic_ms() + self._interval_ms
            self._work()

    def close(self) -> None:
        self._is_closed = True
