"""A leader's batches that are applied but not yet committed, and therefore hidden from watches."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from txn.store.core.ops import Record
from txn.store.core.state import Batch


class UncommittedBatches:
    """A queue of batches with constant-time lookup of a key's record before all of them."""

    def __init__(self) -> None:
        self._batches: deque[Batch] = deque()
        self._replaced: dict[str, list[Record | None]] = {}

    def __len__(self) -> int:
        return len(self._batches)

    def __iter__(self) -> Iterator[Batch]:
        return iter(self._batches)

    def append(self, batch: Batch) -> None:
        self._batches.append(batch)
        for key, old, _ in batch.effects:
            self._replaced.setdefault(key, []).append(old)

    def popleft(self) -> Batch:
        batch = self._batches.popleft()
        for key, _, _ in batch.effects:
            replaced = self._replaced[key]
            del replaced[0]
            if not replaced:
                del self._replaced[key]
        return batch

    def clear(self) -> None:
        self._batches.clear()
        self._replaced.clear()

    def before(self, key: str, now: Record | None) -> Record | None:
        """Return a key's record before these batches, given its current record `now`."""
        replaced = self._replaced.get(key)
        return now if replaced is None else replaced[0]
