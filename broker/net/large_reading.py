"""Paces the reading of large requests, so that other clients are still served.

Connections take turns in FIFO order. In total, one piece is read per pause, however many connections are waiting.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final

REST_MS: Final = 2.0
"""The pause between pieces. It allows about 100 MB/s in total, and leaves the event loop mostly free."""


class LargeReading:
    """The queue of connections that wait to read their next piece."""

    def __init__(self, call_later: Callable[[float, Callable[[], None]], Any]) -> None:
        """`call_later` takes its delay in milliseconds."""
        self._call_later = call_later
        self._waiting: deque[Callable[[], None]] = deque()

    def wait(self, turn: Callable[[], None]) -> None:
        """Call `turn` after a pause, once all earlier waiters have had their turns."""
        self._waiting.append(turn)
        if len(self._waiting) == 1:
            self._call_later(REST_MS, self._next)

    def _next(self) -> None:
        turn = self._waiting.popleft()
        if self._waiting:
            self._call_later(REST_MS, self._next)
        turn()
