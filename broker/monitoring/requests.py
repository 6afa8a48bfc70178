"""Per-API request counters. The listener updates them for every request, so they are plain attributes."""

from __future__ import annotations

from collections import Counter

from storage.io.histogram import Histogram
from wire.errors import ErrorCode


class ApiStats(Histogram):
    """One API's latencies, from dispatch to response, and the error codes in its responses."""

    __slots__ = ("errors",)

    def __init__(self) -> None:
        super().__init__()
        self.errors: Counter[ErrorCode] = Counter()
