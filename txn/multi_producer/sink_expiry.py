"""Deletes the last-batch record of sinks that have not committed for a long time.

A sink with an undecided batch is kept. An index orders sinks by their last commit, so a sweep inspects only those
that are due, a bounded number per event-loop iteration.

Once a sink has expired, a replay of its last batch would be written twice. The expiration time must therefore be
much longer than a query can stall between committing a batch and recording it in its checkpoint.
"""

from __future__ import annotations

from collections.abc import Callable, Set
from urllib.parse import unquote

from txn import keys
from txn.store import Delete, IndexKey, MetaStore

SINKS_PER_STEP = 1_000


class SinkExpiry:
    def __init__(self, store: MetaStore, undecided: Callable[[], Set[str]]) -> None:
        """`undecided` returns the sinks that have an undecided batch."""
        self._store = store
        self._undecided = undecided
        self._after: IndexKey | None = None
        """The position of the current sweep in the index, needed to get past sinks that are kept."""

    def part(self, before_ms: int) -> bool:
        """Expire some sinks unused since `before_ms`, and return whether more remain. Raises StoreFailed."""
        found = list(self._store.scan_index(keys.SINKS_BY_AGE, self._after, (before_ms,), SINKS_PER_STEP))
        if found:
            kept = self._undecided()
            gone = [key for _, key in found if unquote(key.removeprefix(keys.SINKS)) not in kept]
            if gone:
                self._store.apply([Delete(key) for key in gone])
        more = len(found) == SINKS_PER_STEP
        self._after = (*found[-1][0], "") if more else None
        return more
