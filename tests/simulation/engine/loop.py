"""A deterministic event loop that runs many simulated processes in virtual time.

A `Process` is a broker's `Scheduler`, and also runs the coroutines of clients.

- The callbacks of a process run in the order in which they were scheduled, and never after the process dies.
- Time advances only when no callback is ready. Timers that are due together fire in a seeded order.
- The wall clock of a process may jump. The loop's time is monotonic.
"""

from __future__ import annotations

import heapq
import random
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from typing import Any, Generic, TypeVar

from tests.support.sim.disk import PowerCut

T = TypeVar("T")
START_MS = 1_700_000_000_000


class Timer:
    __slots__ = ("args", "callback", "clock", "process")

    def __init__(self, process: Process, callback: Callable[..., Any], args: tuple[Any, ...]) -> None:
        self.process = process
        self.callback: Callable[..., Any] | None = callback
        self.args = args
        self.clock: object = None
        """The `DriftingClock` that measures the delay, or None for the loop's own time."""

    def cancel(self) -> None:
        self.callback = None

    def fire(self) -> None:
        if self.callback is not None:
            self.callback(*self.args)


class Loop:
    """Runs the callbacks of all processes. Times in ms."""

    def __init__(self, seed: str) -> None:
        self.now_ms = 0.0
        self.steps = 0
        """Callbacks run so far."""
        self._random = random.Random(seed).random
        self.ready: deque[tuple[Process, Callable[..., Any], tuple[Any, ...]]] = deque()
        self._timers: list[tuple[float, float, int, Timer]] = []
        self._counter = 0

    def later(
        self, process: Process, delay_ms: float, callback: Callable[..., Any], args: tuple[Any, ...]
    ) -> Timer:
        timer = Timer(process, callback, args)
        self._counter += 1
        due_ms = self.now_ms + delay_ms if delay_ms > 0 else self.now_ms
        heapq.heappush(self._timers, (due_ms, self._random(), self._counter, timer))
        return timer

    def stretch_timers(self, clock: object, factor: float) -> None:
        """Multiply the remaining delay of each timer of `clock` by `factor`."""
        now_ms = self.now_ms
        self._timers[:] = [
            (now_ms + (due_ms - now_ms) * factor if timer.clock is clock else due_ms, draw, number, timer)
            for due_ms, draw, number, timer in self._timers
        ]
        heapq.heapify(self._timers)

    def run(self, until: Callable[[], bool], *, max_steps: int) -> bool:
        """Run until the condition holds. Return False if the loop runs out of work or exceeds `max_steps`."""
        ready, timers = self.ready, self._timers
        limit = self.steps + max_steps
        while not until():
            while timers and timers[0][0] <= self.now_ms:
                timer = heapq.heappop(timers)[3]
                if timer.process.missed is not None:
                    timer.process.missed.append(timer)
                elif timer.callback is not None:
                    ready.append((timer.process, timer.fire, ()))
            count = len(ready)
            if not count:
                while timers and timers[0][3].callback is None:
                    heapq.heappop(timers)
                if not timers:
                    return False
                self.now_ms = max(self.now_ms, timers[0][0])
                continue
            if self.steps > limit:
                return False
            self.steps += count
            for _ in range(count):
                process, callback, args = ready.popleft()
                if not process.alive:
                    continue
                if process.fuse:
                    process.fuse -= 1
                    if not process.fuse:
                        process.burnt()
                        continue
                try:
                    callback(*args)
                except PowerCut:
                    process.cut()
                except Exception as error:  # noqa: BLE001 - whatever a process's callback raises is its own matter
                    process.failed(error)
        return True


class Process:
    """A simulated process. It implements `storage.io.clock.Scheduler` and runs coroutines."""

    def __init__(self, loop: Loop, name: str) -> None:
        self.loop = loop
        self.name = name
        self.alive = True
        self.fuse = 0
        """Counts callbacks down. The one that reaches 0 is replaced by `burnt`. 0 disables the fuse."""
        self.burnt: Callable[[], None] = lambda: None
        self.cut: Callable[[], None] = self._unexpected_cut
        self.failed: Callable[[Exception], None] = self._raise
        self.wall_offset_ms = 0
        """The error of the wall clock."""
        self.missed: list[Timer] | None = None
        """The timers that expired while the process was suspended (SIGSTOP), or None while it runs."""

    def stand_still(self) -> None:
        if self.missed is None:
            self.missed = []

    def resume(self, first: Callable[[Timer], bool] = lambda _: False) -> None:
        """Resume and fire all missed timers, starting with those that `first` selects."""
        missed, self.missed = self.missed or [], None
        for timer in sorted(missed, key=first, reverse=True):
            self.call_soon(timer.fire)

    def _unexpected_cut(self) -> None:
        raise AssertionError(f"{self.name} touched a disk that is gone")

    @staticmethod
    def _raise(error: Exception) -> None:
        raise error

    def now_ms(self) -> int:
        return START_MS + int(self.loop.now_ms) + self.wall_offset_ms

    def monotonic_ms(self) -> int:
        return int(self.loop.now_ms)

    def call_soon(self, callback: Callable[..., Any], *args: Any) -> None:
        self.loop.ready.append((self, callback, args))

    def call_later(self, delay_ms: float, callback: Callable[..., Any], *args: Any) -> Timer:
        return self.loop.later(self, delay_ms, callback, args)

    def spawn(self, coroutine: Coroutine[Any, Any, Any]) -> Task:
        task = Task(self, coroutine)
        self.call_soon(task.step)
        return task

    def sleep(self, delay_ms: float) -> Future[None]:
        future: Future[None] = Future(self)
        self.loop.later(self, delay_ms, future.set, (None,))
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
