"""Deletes the `/resolved/` and `/aborted/` records of removed segments, in bounded background batches.

Nothing refers to these segments any more, so deletion can be interrupted at any point. Startup removes the rest.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator
from itertools import islice

from storage.io.clock import Scheduler
from txn import keys
from txn.retry import AGAIN_MS
from txn.store import Delete, MetaStore, Op, Put, StoreFailed, TryAgain

BATCH_OPS = 2_000
"""Deletions per batch. A segment can have hundreds of thousands of records, too many for one loop iteration."""


def forget_segments(store: MetaStore, scheduler: Scheduler, segment_ids: Iterable[int]) -> None:
    """Delete the outcome records of these segments."""

    def paths() -> Iterator[str]:
        for segment_id in segment_ids:
            if store.get(keys.resolved(segment_id)) is not None:
                yield keys.resolved(segment_id)
            yield from (key for key, _ in store.scan(keys.aborted_in(segment_id)))

    delete_in_batches(store, scheduler, paths)


def delete_in_batches(store: MetaStore, scheduler: Scheduler, paths: Callable[[], Iterable[str]]) -> None:
    """Delete the keys that `paths` returns, one batch per event-loop iteration, calling it again for each batch."""
    ops: list[Op] = [Delete(path) for path in islice(paths(), BATCH_OPS)]
    if not ops:
        return
    try:
        store.apply(ops)
    except TryAgain:
        scheduler.call_later(AGAIN_MS, delete_in_batches, store, scheduler, paths)
        return
    except StoreFailed:
        return  # the store reports its own failure, and the next startup removes the rest
    if len(ops) == BATCH_OPS:
        scheduler.call_soon(delete_in_batches, store, scheduler, paths)


def merge_resolved(store: MetaStore, segment_ids: Iterable[int], into: int) -> list[Op]:
    """Return the operations that merge these segments' resolved offsets into those of segment `into`."""
    merged: dict[int, int] = {}
    for segment_id in (*segment_ids, into):
        record = store.get(keys.resolved(segment_id))
        for partition, offset in record.value.items() if record is not None else ():
            merged[partition] = max(offset, merged.get(partition, 0))
    return [Put(keys.resolved(into), merged)] if merged else []


def forget_left_over(store: MetaStore, scheduler: Scheduler, named: Container[int]) -> None:
    """Delete the outcome records of segments that are not in `named`, which is read only during this call."""
    left = [
        key
        for prefix in (keys.RESOLVED, keys.ABORTED)
        for key, _ in store.scan(prefix)
        if int(key.split("/")[2]) not in named
    ]
    # Segment ids are never reused, so these keys cannot become live again.
    delete_in_batches(store, scheduler, lambda: (key for key in left if store.get(key) is not None))
