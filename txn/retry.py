"""Retries a mandatory store write for as long as the store raises `TryAgain`.

The caller changes its in-memory state first and keeps its request waiting, so no step is left half done.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from storage.io.clock import Scheduler
from txn.store import MetaStore, Op, StoreFailed, TryAgain

AGAIN_MS: Final = 20

Ops = Sequence[Op] | Callable[[], Sequence[Op]]
"""A batch, or a function that builds it for each attempt if other requests can invalidate it in between."""


def apply_with_retry(
    store: MetaStore,
    scheduler: Scheduler,
    ops: Ops,
    applied: Callable[[int], None],
    failed: Callable[[StoreFailed], None],
    lazily: bool = False,
) -> None:
    """Apply `ops` and call `applied(lsn)`, synchronously unless a retry is needed.

    Calls `failed` if the store has failed permanently. `lazily` is passed to `MetaStore.apply`.
    """
    try:
        lsn = store.apply(ops() if callable(ops) else ops, lazily=lazily).lsn
    except TryAgain:
        scheduler.call_later(AGAIN_MS, apply_with_retry, store, scheduler, ops, applied, failed, lazily)
        return
    except StoreFailed as failure:
        failed(failure)
        return
    applied(lsn)
