"""Base class for periodic expiry of idle state, with bounded work per event-loop iteration."""

from __future__ import annotations

from abc import ABC, abstractmethod

from storage.io.clock import Scheduler, Timer
from txn.retry import AGAIN_MS
from txn.store import StoreFailed, TryAgain


class Sweep(ABC):
    """A periodic sweep. Times are wall-clock milliseconds."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._expiration_ms = 0
        self._interval_ms = 0
        self._timer: Timer | None = None

    @abstractmethod
    def part(self, before_ms: int) -> bool:
        """Expire some entries unused since `before_ms` and return whether more remain. May raise StoreFailed."""

    def configure(self, expiration_ms: int, interval_ms: int) -> None:
        """Set the expiration time and restart the periodic sweep."""
        self._expiration_ms = expiration_ms
        self._interval_ms = interval_ms
        self.close()
        self._timer = self._scheduler.call_later(interval_ms, self._sweep)

    def close(self) -> None:
        """Stop sweeping."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _sweep(self) -> None:
        """Run one step. Schedule the next immediately if more work remains, otherwise after the interval."""
        try:
            more = self.part(self._scheduler.now_ms() - self._expiration_ms)
        except TryAgain:
            self._timer = self._scheduler.call_later(AGAIN_MS, self._sweep)
        except StoreFailed:
            return  # the store reports its own failure
        else:
            self._timer = self._scheduler.call_later(0 if more else self._interval_ms, self._sweep)
