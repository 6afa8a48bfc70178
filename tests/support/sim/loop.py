"""A deterministic event loop in virtual time, without threads or a real clock.

As in asyncio, `call_soon` preserves call order and runs the callback in the next iteration. Time advances only when
no callback is ready, and then jumps to the next timer. With a seed, timers that are due at the same instant run in
a pseudo-random order.
"""

from __future__ import annotations

import heapq
import itertools
import random
from collections import deque
from collections.abc import Callable
from typing import Any


class SimTimer:
    __slots__ = ("args", "callback", "cancelled")

    def __init__(self, callback: Callable[..., Any], args: tuple[Any, ...]) -> None:
        self.callback = callback
        self.args = args
        self.cancelled = False

    def cancel(self) -> None:
        # Like asyncio, release what the callback refers to.
        self.cancelled, self.callback, self.args = True, lambda: None, ()

    def fire(self) -> None:
        # An earlier callback of the same iteration may have cancelled it.
        if not self.cancelled:
            self.callback(*self.args)


class SimScheduler:
    """A `storage.io.clock.Scheduler` that the test drives explicitly."""

    def __init__(self, *, start_ms: int = 1_700_000_000_000, seed: int | None = None) -> None:
        self._now_ms = float(start_ms)
        self._ready: deque[tuple[Callable[..., Any], tuple[Any, ...]]] = deque()
        self._timers: list[tuple[float, float, int, SimTimer]] = []
        self._counter = itertools.count()
        self._random = random.Random(seed) if seed is not None else None
        self.turns = 0

    # The `Scheduler` interface.

    def now_ms(self) -> int:
        return int(self._now_ms)

    def monotonic_ms(self) -> int:
        return int(self._now_ms)

    def call_soon(self, callback: Callable[..., Any], *args: Any) -> None:
        self._ready.append((callback, args))

    def call_later(self, delay_ms: float, callback: Callable[..., Any], *args: Any) -> SimTimer:
        timer = SimTimer(callback, args)
        due_ms = self._now_ms + delay_ms if delay_ms > 0 else self._now_ms
        tie = self._random.random() if self._random is not None else 0.0
        heapq.heappush(self._timers, (due_ms, tie, next(self._counter), timer))
        return timer

    # Controls for tests.

    def run_iteration(self) -> int:
        """Run one iteration: only the callbacks that are ready now. Returns their number."""
        ready, timers = self._ready, self._timers
        while timers and timers[0][0] <= self._now_ms:
            timer = heapq.heappop(timers)[3]
            if not timer.cancelled:
                ready.append((timer.fire, ()))
        count = len(ready)
        for _ in range(count):
            callback, args = ready.popleft()
            callback(*args)
        self.turns += 1
        return count

    def run_ready(self, *, max_turns: int = 100_000) -> None:
        """Run iterations, without advancing time, until no callback is ready."""
        for _ in range(max_turns):
            if not self.run_iteration():
                return
        raise AssertionError(f"still busy after {max_turns} turns")

    def advance(self, delay_ms: float) -> None:
        """Advance time by `delay_ms`, and run each timer on the way at its due time."""
        end = self._now_ms + delay_ms
        self.run_ready()
        while (due := self._next_due()) is not None and due <= end:
            self._now_ms = max(self._now_ms, due)
            self.run_ready()
        self._now_ms = end

    def fast_forward(self, delay_ms: float, *, steps: int = 200) -> None:
        """Advance time by hours at little cost: timers run only at `steps` points in time, and so are late."""
        for _ in range(steps):
            self.run_ready()
            self._now_ms += delay_ms / steps
        self.run_ready()

    def run_until_idle(self, *, max_ms: float = 600_000.0) -> None:
        """Run until no callback or timer is left. Fails if that takes more than `max_ms` of virtual time."""
        end = self._now_ms + max_ms
        self.run_ready()
        while (due := self._next_due()) is not None:
            if due > end:
                raise AssertionError(f"timers still pending after {max_ms} ms of virtual time")
            self._now_ms = max(self._now_ms, due)
            self.run_ready()

    def run_until(self, condition: Callable[[], bool], *, max_ms: float = 600_000.0) -> None:
        """Run until `condition` holds. Fails if it does not hold within `max_ms` of virtual time."""
        end = self._now_ms + max_ms
        while not condition():
            if self.run_iteration():
                continue
            due = self._next_due()
            if due is None or due > end:
                raise AssertionError("the condition never came true")
            self._now_ms = max(self._now_ms, due)

    def _next_due(self) -> float | None:
        while self._timers and self._timers[0][3].cancelled:
            heapq.heappop(self._timers)
        return self._timers[0][0] if self._timers else None
