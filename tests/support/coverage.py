"""Excludes code from coverage measurement."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator


@contextlib.contextmanager
def without_tracing() -> Iterator[None]:
    """Suspend tracing, which slows long simulations three- to fourfold. Other tests cover the same code."""
    trace = sys.gettrace()
    sys.settrace(None)
    try:
        yield
    finally:
        sys.settrace(trace)
