"""A latency histogram that is cheap enough for the request path.

It has no lock and no labels, because only the event loop's thread uses it. `broker.http.metrics` converts it to
Prometheus's format when the node is scraped. This module is compiled where a C compiler exists (`wire.native`).
"""

from __future__ import annotations

from bisect import bisect_left
from time import perf_counter
from typing import Final

import cython

stopwatch: Final = perf_counter
"""Seconds, for latencies only: the scheduler's clock is too coarse for them. No decision may depend on it."""

BOUNDS_S: Final = (
    0.0001,
    0.00025,
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    10.0,
)
"""Inclusive upper bounds of the buckets, in seconds. One more bucket takes everything above."""


@cython.cclass
class Histogram:
    """Counts durations by bucket. `counts` is not cumulative."""

    counts = cython.declare(list, visibility="readonly")
    sum_s = cython.declare(cython.double, visibility="readonly")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        self.sum_s = 0.0

    def observe(self, seconds: float) -> None:
        """Count one duration."""
        self.counts[bisect_left(BOUNDS_S, seconds)] += 1
        self.sum_s += seconds
