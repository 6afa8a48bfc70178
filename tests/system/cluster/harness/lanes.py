"""Measures when service resumes after a fault, by tracking sequences of small operations called lanes."""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from collections.abc import Iterable


class Lanes:
    """Tracks the progress of lanes. Each lane represents one capability, such as writing to one log or one kind of
    commit.

    Only operations that began after the last `mark` count. Times come from time.monotonic().
    """

    def __init__(self, names: Iterable[str]) -> None:
        self.names = tuple(names)
        self._lock = threading.Lock()
        self._moment = 0.0
        self._first: dict[str, float] = {}
        self.done: dict[str, int] = defaultdict(int)

    def mark(self) -> float:
        """Start a new measurement: only operations that begin from now on count."""
        with self._lock:
            self._moment = time.monotonic()
            self._first.clear()
            return self._moment

    def succeeded(self, lane: str, began: float) -> None:
        with self._lock:
            self.done[lane] += 1
            if began >= self._moment:
                self._first.setdefault(lane, time.monotonic())

    def missing(self, wanted: Iterable[str] | None = None) -> list[str]:
        """Return the lanes on which no operation begun after the mark has succeeded."""
        with self._lock:
            return [name for name in wanted or self.names if name not in self._first]

    def back_after_s(self, wanted: Iterable[str] | None = None) -> float:
        """Return the time from the mark until the last lane made progress. All lanes must have made progress."""
        with self._lock:
            return max(self._first[name] for name in wanted or self.names) - self._moment
