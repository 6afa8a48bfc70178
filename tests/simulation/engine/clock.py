"""A node's own clock, which may run at any rate or stand still."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tests.support.sim.loop import Process, SimTimer

FROZEN = 1e-6
"""The rate of a clock that stands still. It is not zero, so that pending timers keep their order."""


class DriftingClock:
    """A `storage.io.clock.Scheduler` whose times and timers advance at `rate` times the loop's time.

    The network and the disk use the process directly, so messages still arrive while the clock stands still.
    """

    def __init__(self, process: Process) -> None:
        self.rate = 1.0
        self.call_soon = process.call_soon
        self._process = process
        self._loop = process.loop
        self._offset_ms = 0.0
        self._wall_correction_ms = 0

    def monotonic_ms(self) -> int:
        return int(self._loop.time_ms * self.rate + self._offset_ms)

    def now_ms(self) -> int:
        return self._process.now_ms() + self._error_ms() + self._wall_correction_ms

    def call_later(self, delay_ms: float, callback: Callable[..., Any], *args: Any) -> SimTimer:
        timer = self._process.call_later(delay_ms / self.rate, callback, *args)
        timer.clock = self
        return timer

    def set_rate(self, rate: float) -> None:
        """Continue from the present reading at a new rate."""
        self._offset_ms += self._loop.time_ms * (self.rate - rate)
        self._loop.stretch_timers(self, self.rate / rate)
        self.rate = rate

    def synchronize(self) -> None:
        """Return to the true rate, and remove the accumulated drift from the wall clock, as NTP would."""
        self.set_rate(1.0)
        self._wall_correction_ms = -self._error_ms()

    def _error_ms(self) -> int:
        return self.monotonic_ms() - int(self._loop.time_ms)
