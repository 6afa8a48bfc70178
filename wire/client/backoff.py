"""The pauses between the attempts of a client."""

from __future__ import annotations

import time
from typing import Final

FIRST_PAUSE_S: Final = 0.05
MAX_PAUSE_S: Final = 1.0


class Backoff:
    """Exponential backoff that ends `timeout_s` after its creation."""

    def __init__(self, timeout_s: float) -> None:
        self._deadline = time.monotonic() + timeout_s
        self._pause_s = FIRST_PAUSE_S

    def next_pause_s(self) -> float | None:
        """How long to wait before the next attempt, or None if the time is up."""
        pause_s = min(self._pause_s, self._deadline - time.monotonic())
        self._pause_s = min(2 * self._pause_s, MAX_PAUSE_S)
        return pause_s if pause_s > 0 else None
