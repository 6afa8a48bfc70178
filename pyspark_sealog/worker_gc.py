"""Garbage collector tuning for Spark's long-lived Python workers."""

from __future__ import annotations

import gc
from functools import cache

from pyspark import TaskContext


def freeze_imported_objects() -> None:
    """Exclude all objects that exist now from garbage collection, once per process and only inside a Spark task.

    Spark runs a full collection in the worker after every task. Without this call, each of them scans all the objects
    that importing pandas, Arrow and PySpark created.
    """
    if TaskContext.get() is not None:
        _freeze()


@cache
def _freeze() -> None:
    gc.collect()
    gc.freeze()
