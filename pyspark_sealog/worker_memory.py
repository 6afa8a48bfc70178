"""Tunes the garbage collector and the allocator in Spark's long-lived Python workers."""

from __future__ import annotations

import gc
import os
import sys
from functools import lru_cache
from typing import Final

_LARGE_BLOCK_BYTES: Final = 30 << 20
"""Just below the largest size to which glibc adapts its thresholds."""


def tune_worker_memory() -> None:
    """Call after imports, and again after further ones. Does nothing outside a worker that Spark reuses."""
    if os.environ.get("SPARK_REUSE_WORKER"):
        _tune(len(sys.modules))


@lru_cache(maxsize=1)
def _tune(_module_count: int) -> None:
    # Spark runs a full collection after every task and every planning step. It would scan all the objects that
    # importing pandas, Arrow and PySpark created.
    gc.collect()
    gc.freeze()
    # glibc keeps up to twice as much free memory as the largest block that was ever freed (mallopt(3)). Without this,
    # it returns download buffers to the kernel, and the next ones cost a page fault for every 4 KiB.
    bytes(_LARGE_BLOCK_BYTES)
