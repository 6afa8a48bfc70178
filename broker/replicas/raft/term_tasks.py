"""The scheduler of one Raft term. When the term ends, its timers, deferred calls and coroutines end with it.

This keeps a deposed leader from doing anything more.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

from raftish.tasks import TaskScope
from storage.io.clock import Scheduler, Timer


class TermTasks:
    """A `Scheduler` that drops its calls after `end`."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._tasks = TaskScope()
        self.is_over = False
        self.now_ms = scheduler.now_ms
        self.monotonic_ms = scheduler.monotonic_ms

    def call_soon(self, callback: Callable[..., Any], *args: Any) -> None:
        if not self.is_over:
            self._scheduler.call_soon(self._run, callback, args)

    def call_later(self, delay_ms: float, callback: Callable[..., Any], *args: Any) -> Timer:
        timer = self._scheduler.call_later(delay_ms, self._run, callback, args)
        if self.is_over:
            timer.cancel()
        return timer

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Start a coroutine that `end` cancels. See `TaskScope.spawn`."""
        self._tasks.spawn(coroutine)

    def _run(self, callback: Callable[..., Any], args: tuple[Any, ...]) -> None:
        if not self.is_over:
            callback(*args)

    def end(self) -> None:
        self.is_over = True
        self._tasks.close()
