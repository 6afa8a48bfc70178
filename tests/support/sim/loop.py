"""A deterministic event loop in virtual time, without threads or a real clock.

As in asyncio, `call_soon` preserves call order and runs the callback in the next iteration. Time advances only when
no callback is ready, and then jumps to the next timer. With a seed, timers that are due at the same instant run in
a pseudo-random order.

A callback may belong to a `Process`. Its timers wait while that process is suspended, and are dropped when it dies.
"""

from __future__ import annotations

import heapq
import itertools
import math
import random
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from typing import Any, Generic, TypeVar

from tests.support.sim.disk import PowerCut

T = TypeVar("T")
START_MS = 1_700_000_000_000


class SimTimer:
    __slots__ = ("args", "callback", "cancelled", "clock", "process")

    def __init__(self, callback: Callable[..., Any], args: tuple[Any, ...]) -> None:
        self.callback = callback
        self.args = args
        self.cancelled = False
        self.process: Process | None = None
        self.clock: object = None
        """The `DriftingClock` that measures the delay, or None for the loop's own time."""

    def cancel(self) -> None:
        # Like asyncio, release what the callback refers to.
        self.cancelled, self.callback, self.args = True, lambda: None, ()

    def fire(self) -> None:
        # An earlier callback of the same iteration may have cancelled it.
        if not self.cancelled:
            self.callback(*self.args)


class SimScheduler:
    """A `storage.io.clock.Scheduler` that the test drives explicitly."""

    def __init__(self, *, start_ms: int = START_MS, seed: int | str | None = None) -> None:
        self._now_ms = float(start_ms)
        self._epoch_ms = START_MS - start_ms
        self._ready: deque[tuple[Process | None, Callable[..., Any], tuple[Any, ...]]] = deque()
        self._timers: list[tuple[float, float, int, SimTimer]] = []
        self._counter = itertools.count()
        self._random = random.Random(seed) if seed is not None else None
        self.turns = 0
        self.running: Process | None = None
        """The process whose callback has started last."""

    @property
    def time_ms(self) -> float:
        """The exact virtual time."""
        return self._now_ms

    # The `Scheduler` interface.

    def now_ms(self) -> int:
        return int(self._now_ms)

    def monotonic_ms(self) -> int:
        return int(self._now_ms)

    def call_soon(self, callback: Callable[..., Any], *args: Any) -> None:
        self._ready.append((None, callback, args))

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
            process = timer.process
            if process is not None and process.missed is not None:
                process.missed.append(timer)
            elif not timer.cancelled:
                ready.append((process, timer.fire, ()))
        count = len(ready)
        for _ in range(count):
            process, callback, args = ready.popleft()
            if process is None:
                callback(*args)
            elif process.alive and not (process.fuse and process.burn()):
                self.running = process
                try:
                    callback(*args)
                except (Exception, PowerCut) as error:
                    if process.failed is None:
                        raise
                    process.failed(error)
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
        if not self.run(condition, max_ms=max_ms):
            raise AssertionError("the condition never came true")

    def run(
        self, until: Callable[[], bool], *, max_ms: float = math.inf, max_steps: float = math.inf
    ) -> bool:
        """Run until the condition holds. Return False if that takes more virtual time or callbacks than given."""
        end = self._now_ms + max_ms
        while not until():
            if max_steps < 0:
                return False
            if count := self.run_iteration():
                max_steps -= count
                continue
            due = self._next_due()
            if due is None or due > end:
                return False
            self._now_ms = max(self._now_ms, due)
        return True

    def skip(self, delay_ms: int) -> None:
        """Drop all callbacks and timers, and jump ahead to a whole millisecond."""
        self._ready.clear()
        self._timers.clear()
        self._now_ms = float(self.now_ms() + delay_ms)

    def stretch_timers(self, clock: object, factor: float) -> None:
        """Multiply the remaining delay of each timer of `clock` by `factor`."""
        now_ms = self._now_ms
        self._timers[:] = [
            (now_ms + (due_ms - now_ms) * factor if timer.clock is clock else due_ms, draw, number, timer)
            for due_ms, draw, number, timer in self._timers
        ]
        heapq.heapify(self._timers)

    def _next_due(self) -> float | None:
        while self._timers and self._timers[0][3].cancelled:
            heapq.heappop(self._timers)
        return self._timers[0][0] if self._timers else None


class Process:
    """A simulated process. It implements `storage.io.clock.Scheduler` and runs coroutines."""

    def __init__(self, loop: SimScheduler, name: str) -> None:
        self.loop = loop
        self.name = name
        self.alive = True
        self.fuse = 0
        """Counts callbacks down. The one that reaches 0 is replaced by `burnt`. 0 disables the fuse."""
        self.burnt: Callable[[], None] = lambda: None
        self.failed: Callable[[BaseException], None] | None = None
        """Gets the exceptions of the callbacks. Without it they reach the test."""
        self.wall_offset_ms = 0
        """The error of the wall clock."""
        self.missed: list[SimTimer] | None = None
        """The timers that expired while the process was suspended (SIGSTOP), or None while it runs."""

    def stand_still(self) -> None:
        if self.missed is None:
            self.missed = []

    def resume(self, first: Callable[[SimTimer], bool] = lambda _: False) -> None:
        """Resume and fire all missed timers, starting with those that `first` selects."""
        missed, self.missed = self.missed or [], None
        for timer in sorted(missed, key=first, reverse=True):
            self.call_soon(timer.fire)

    def burn(self) -> bool:
        """Count one callback against the fuse, and return whether that has burnt."""
        self.fuse -= 1
        if self.fuse:
            return False
        self.burnt()
        return True

    def now_ms(self) -> int:
        return self.loop._epoch_ms + int(self.loop._now_ms) + self.wall_offset_ms

    def monotonic_ms(self) -> int:
        return int(self.loop._now_ms)

    def call_soon(self, callback: Callable[..., Any], *args: Any) -> None:
        self.loop._ready.append((self, callback, args))

    def call_later(self, delay_ms: float, callback: Callable[..., Any], *args: Any) -> SimTimer:
        timer = self.loop.call_later(delay_ms, callback, *args)
        timer.process = self
        return timer

    def spawn(self, coroutine: Coroutine[Any, Any, Any]) -> Task:
        task = Task(self, coroutine)
        self.call_soon(task.step)
        return task

    def sleep(self, delay_ms: float) -> Future[None]:
        future: Future[None] = Future(self)
        self.call_later(delay_ms, future.set, None)
        return future


class Future(Generic[T]):
    """A result that at most one coroutine awaits. Only the first `set` or `fail` has an effect."""

    __slots__ = ("done", "error", "process", "value", "waiter")

    def __init__(self, process: Process) -> None:
        self.process = process
        self.done = False
        self.value: T | None = None
        self.error: Exception | None = None
        self.waiter: Task | None = None

    def set(self, value: T) -> None:
        if not self.done:
            self.done, self.value = True, value
            self._wake()

    def fail(self, error: Exception) -> None:
        if not self.done:
            self.done, self.error = True, error
            self._wake()

    def _wake(self) -> None:
        if self.waiter is not None:
            self.process.call_soon(self.waiter.step)

    def __await__(self) -> Generator[Future[T], None, T]:
        if not self.done:
            yield self
        if self.error is not None:
            raise self.error
        return self.value  # type: ignore[return-value]


class Task:
    """A coroutine on a process. An exception ends the whole run, so actors must catch expected errors."""

    __slots__ = ("_coroutine", "done", "process")

    def __init__(self, process: Process, coroutine: Coroutine[Any, Any, Any]) -> None:
        self.process = process
        self.done = False
        self._coroutine = coroutine

    def step(self) -> None:
        if self.done:
            return
        try:
            future = self._coroutine.send(None)
        except StopIteration:
            self.done = True
            return
        future.waiter = self
        if future.done:
            self.process.call_soon(self.step)

    def cancel(self) -> None:
        """Close the coroutine, so that it never resumes."""
        if not self.done:
            self.done = True
            self._coroutine.close()
