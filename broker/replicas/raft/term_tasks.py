"""The scheduler of one Raft term. When the term ends, its timers, deferred calls and coroutines end with it.

This keeps a deposed leader from doing anything more.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

from raftish.tasks import TaskScope
from storage.io.clock import Scheduler, Timer


class _Timer:
    def __init__(self) -> None:
        self.inner: Timer | None = None
        self.is_cancelled = False

    def cancel(self) -> None:
        self.is_cancelled = True
        if self.inner is not None:
            self.inner.cancel()
            self.inner = None


class TermTasks:
    """A `Scheduler` that holds back its calls until `release` and drops them after `end`.

    Another thread may schedule calls while they are held back. `release` and `end` belong to the event loop's thread.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._held: list[Callable[[], None]] | None = []
        self._tasks = TaskScope()
        self.is_over = False

    def now_ms(self) -> int:
        return self._scheduler.now_ms()

    def monotonic_ms(self) -> int:
        return self._scheduler.monotonic_ms()

    def call_soon(self, callback: Callable[..., Any], *args: Any) -> None:
        if self.is_over:
            return
        if self._held is not None:
            self._held.append(lambda: self.call_soon(callback, *args))
        else:
            self._scheduler.call_soon(self._run, callback, args)

    def call_later(self, delay_ms: float, callback: Callable[..., Any], *args: Any) -> Timer:
        timer = _Timer()
        if self.is_over:
            return timer
        if self._held is not None:
            self._held.append(lambda: self._arm(timer, delay_ms, callback, args))
        else:
            self._arm(timer, delay_ms, callback, args)
        return timer

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Start a coroutine that `end` cancels. See `TaskScope.spawn`."""
        self._tasks.spawn(coroutine)

    def _arm(
        self, timer: _Timer, delay_ms: float, callback: Callable[..., Any], args: tuple[Any, ...]
    ) -> None:
        if not timer.is_cancelled:
            timer.inner = self._scheduler.call_later(delay_ms, self._run, callback, args)

    def _run(self, callback: Callable[..., Any], args: tuple[Any, ...]) -> None:
        if not self.is_over:
            callback(*args)

    def release(self) -> None:
        held, self._held = self._held, None
        for act in held or ():
            act()

    def end(self) -> None:
        # `_held` is left alone, because another thread may be appending to it.
        self.is_over = True
        self._tasks.close()
