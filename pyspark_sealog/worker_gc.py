"""Garbage collector tuning for Spark's long-lived Python workers."""

from __future__ import annotations

import gc
import os
import sys
from functools import lru_cache


def freeze_imported_objects() -> None:
    """In a worker that Spark reuses, exclude all objects that exist now from garbage collection.

    Spark runs a full collection in the worker after every task and every planning step. Without this call, each of them
    scans all the objects that importing pandas, Arrow and PySpark created. A repeated call has an effect only if more
    modules were imported in between.
    """
    if os.environ.get("SPARK_REUSE_WORKER"):
        _freeze(len(sys.modules))


@lru_cache(maxsize=1)
def _freeze(_module_count: int) -> None:
    gc.collect()
    gc.freeze()
