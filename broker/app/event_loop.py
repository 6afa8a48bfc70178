"""The real event loop behind the `Scheduler` interface."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any

from storage.io.clock import Timer


class LoopScheduler:
    """A `Scheduler` on an asyncio loop and the system clock.

    `now_ms` never goes back or stands still. If the system clock is set back, it advances with the monotonic clock
    until the system clock is ahead again, so that transactions still time out on schedule.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._wall_ahead_ms = time.time_ns() // 1_000_000 - time.monotonic_ns() // 1_000_000
        """The offset of the wall clock from the monotonic clock."""
        self.call_soon: Callable[..., Any] = loop.call_soon

    def now_ms(self) -> int:
        steady_ms = time.monotonic_ns() // 1_000_000
        ahead_ms = time.time_ns() // 1_000_000 - steady_ms
        if ahead_ms > self._wall_ahead_ms:
            self._wall_ahead_ms = ahead_ms
        return steady_ms + self._wall_ahead_ms

    def monotonic_ms(self) -> int:
        return int(self._loop.time() * 1000)

    def call_later(self, delay_ms: float, callback: Callable[..., Any], *args: Any) -> Timer:
        return self._loop.call_later(delay_ms / 1000, callback, *args)
