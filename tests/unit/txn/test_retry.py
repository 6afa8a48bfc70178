"""A mandatory write is retried while the metadata store temporarily rejects batches."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from tests.support.sim.loop import SimScheduler
from txn.retry import apply_with_retry
from txn.store import Delete, StoreFailed, TryAgain


class Store:
    def __init__(self, paths, errors):
        self.paths = paths
        self.errors = errors

    def apply(self, ops, *, lazily=False):
        if self.errors:
            raise self.errors.pop()
        for op in ops:
            self.paths.remove(op.key)
        return SimpleNamespace(lsn=7)


@pytest.mark.parametrize(
    ("error", "is_applied"), [(TryAgain("a leadership transfer"), True), (StoreFailed("no disk"), False)]
)
def test_a_batch_is_applied_once_the_store_accepts_batches(error, is_applied):
    scheduler = SimScheduler()
    store = Store(["/txn/1", "/txn/2"], [error])
    applied, failed = [], []
    apply_with_retry(store, scheduler, [Delete(path) for path in store.paths], applied.append, failed.append)
    scheduler.advance(1000)
    assert (applied, failed, len(store.paths)) == (([7], [], 0) if is_applied else ([], [error], 2))
