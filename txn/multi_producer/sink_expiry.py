"""Deletes the last-batch record of sinks that have not committed for a long time.

A sink with an undecided batch is kept. A sweep inspects a bounded number of sinks per event-loop iteration.

Once a sink has expired, a replay of its last batch would be written twice. The expiration time must therefore be
much longer than a query can stall between committing a batch and recording it in its checkpoint.
"""

from __future__ import annotations

from collections.abc import Callable, Set

from txn import keys
from txn.store import Delete, MetaStore

SINKS_PER_STEP = 1_000


class SinkExpiry:
    def __init__(self, store: MetaStore, undecided: Callable[[], Set[str]]) -> None:
        """`undecided` returns the sinks that have an undecided batch."""
        self._store = store
        self._undecided = undecided
        self._after: str | None = None
        """The last key that the current sweep has inspected."""

    def part(self, before_ms: int) -> bool:
        """Expire some sinks unused since `before_ms`, and return whether more remain. Raises StoreFailed."""
        found = list(self._store.scan(keys.SINKS, self._after, SINKS_PER_STEP))
        kept = set(map(keys.sink, self._undecided()))
        gone = [key for key, record in found if record.value["done_ms"] < before_ms and key not in kept]
        if gone:
            self._store.apply([Delete(key) for key in gone])
        self._after = found[-1][0] if len(found) == SINKS_PER_STEP else None
        return self._after is not None
