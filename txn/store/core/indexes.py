"""Secondary indexes: sorted (index key, key) pairs for the records under a prefix.

`plan` computes a change without applying it and rejects index keys that cannot be sorted, so `apply` cannot fail.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from msgspec import Struct

from txn.store.core.errors import InvalidOperation
from txn.store.core.ops import Effect, Record
from txn.store.core.schema import IndexKey, IndexSpec
from txn.store.core.sorted_set import LazySortedSet

_SORTABLE = frozenset({int, str, bytes, bool})
_CHUNK = 256

Types = tuple[type, ...]


class IndexChange(Struct, frozen=True):
    """The change that one effect makes to one index. Equal index keys mean an update in place."""

    owner: SecondaryIndex
    effect: Effect
    old_key: IndexKey | None
    new_key: IndexKey | None


class SecondaryIndex:
    """One in-memory index, kept in step with the records by `State`."""

    def __init__(self, name: str, spec: IndexSpec) -> None:
        self.name = name
        self.prefix = spec.prefix
        self._key_of = spec.key_of
        self._entries: LazySortedSet[tuple[IndexKey, str]] = LazySortedSet()
        self._by_key: dict[str, IndexKey] = {}
        self._types: Types | None = None
        """The element types of all index keys, enforced so that entries stay comparable."""
        self._planned_types: Types | None = None
        self._planned_by = 0

    def rebuild(self, records: Mapping[str, Record]) -> None:
        """Rebuild the index from all records of the store."""
        self._by_key = {}
        self._types = None
        prefix = self.prefix
        types: Types | None = None
        for key, record in records.items():
            if key.startswith(prefix):
                index_key = self._key_of(key, record.value)
                if index_key is not None:
                    types = self._check(key, index_key, types)
                    self._by_key[key] = index_key
        self._types = types
        self._entries = LazySortedSet((index_key, key) for key, index_key in self._by_key.items())

    def plan(self, effect: Effect, batch_number: int) -> IndexChange | None:
        """Return the index change for an effect on a key under this index's prefix, or None if there is none.

        `batch_number` identifies the planned batch, whether or not it is applied later. Raises `InvalidOperation`,
        or any exception from the index's `key_of`.
        """
        key, _, new = effect
        old_key = self._by_key.get(key)
        if new is None:
            return None if old_key is None else IndexChange(self, effect, old_key, None)
        new_key = self._key_of(key, new.value)
        if new_key is None:
            return None if old_key is None else IndexChange(self, effect, old_key, None)
        if self._by_key:
            self._check(key, new_key, self._types)
        else:
            # The index is empty, so only earlier effects of the same batch constrain the types.
            planned = self._planned_types if self._planned_by == batch_number else None
            self._planned_types = self._check(key, new_key, planned)
            self._planned_by = batch_number
        return IndexChange(self, effect, old_key, new_key)

    def apply(self, change: IndexChange) -> None:
        old_key, new_key = change.old_key, change.new_key
        if old_key == new_key:
            return
        key = change.effect[0]
        if old_key is not None:
            self._entries.remove((old_key, key))
            del self._by_key[key]
        if new_key is not None:
            if not self._by_key:
                self._types = tuple(map(type, new_key))
            self._entries.add((new_key, key))
            self._by_key[key] = new_key

    def revert(self, change: IndexChange) -> None:
        """Undo the most recently applied change."""
        key, old, new = change.effect
        self.apply(IndexChange(self, (key, new, old), change.new_key, change.old_key))

    def scan(self, low: IndexKey | None, high: IndexKey | None) -> Iterator[tuple[IndexKey, str]]:
        """Yield the entries with low <= index key < high, in order.

        The index may change during iteration. Removed entries are skipped, and added entries may be missed.
        """
        start: tuple[Any, ...] | None = None if low is None else (low,)
        stop = None if high is None else (high,)
        above = False
        while True:
            found = self._entries.between(start, stop, _CHUNK, above=above)
            for entry in found:
                if self._by_key.get(entry[1]) == entry[0]:
                    yield entry
            if len(found) < _CHUNK:
                return
            start, above = found[-1], True

    def _check(self, key: str, index_key: object, types: Types | None) -> Types:
        """Validate an index key against `types` (None if not fixed yet) and return its element types."""
        if type(index_key) is not tuple:
            raise InvalidOperation(f"{key}: its key in index {self.name} is not a tuple: {index_key!r}")
        found = tuple(map(type, index_key))
        if found == types:
            return found
        if types is not None:
            raise InvalidOperation(
                f"{key}: its key {index_key!r} in index {self.name} cannot be compared with those before it"
            )
        if not _SORTABLE.issuperset(found):
            raise InvalidOperation(f"{key}: its key {index_key!r} in index {self.name} cannot be sorted")
        return found
