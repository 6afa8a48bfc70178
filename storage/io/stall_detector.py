"""Notices a disk that neither completes nor fails an operation. It only polls, so operations need no timers."""

from __future__ import annotations

from typing import Final

from storage.io.clock import Scheduler
from storage.io.disk import Disk

MIN_POLLS: Final = 3
"""After a pause of the process, the first poll may precede the completions that have been waiting."""


class StallDetector:
    """Measures how long an operation stays the oldest of its queue. A long queue that advances is no stall."""

    def __init__(self, disk: Disk, scheduler: Scheduler, timeout_ms: int) -> None:
        self._disk = disk
        self._scheduler = scheduler
        self._timeout_ms = timeout_ms
        self._polled_ms = scheduler.monotonic_ms()
        self._waited_ms: dict[object, float] = {}

    def is_stalled(self) -> bool:
        """Poll the disk, and return whether an operation has been pending for the timeout."""
        now_ms, before = self._scheduler.monotonic_ms(), self._waited_ms
        step_ms = min(now_ms - self._polled_ms, self._timeout_ms / MIN_POLLS)
        self._polled_ms = now_ms
        self._waited_ms = {
            one: before[one] + step_ms if one in before else 0 for one in self._disk.oldest_operations()
        }
        return max(self._waited_ms.values(), default=0) >= self._timeout_ms
