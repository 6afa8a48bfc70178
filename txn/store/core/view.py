"""A copy-on-write view of the record map, which is created in constant time and read in steps.

The steps return every record exactly once, in key order and with the value it had when the view was created,
however the map changes in between.
"""

from __future__ import annotations

from collections.abc import Mapping

from txn.store.core.ops import Record
from txn.store.core.sorted_set import LazySortedSet


class FrozenView:
    """A point-in-time iterator over the map. The map's owner must call `keep` before each change."""

    def __init__(self, records: Mapping[str, Record], keys: LazySortedSet[str]) -> None:
        self._records = records
        self._keys = keys
        self._cursor = ""
        """The last key returned. Keys are never empty."""
        self._kept: dict[str, Record | None] = {}
        """The original records of the keys after the cursor that have changed since the view was created."""
        self._kept_keys: LazySortedSet[str] = LazySortedSet()

    def keep(self, key: str, old: Record | None) -> None:
        """Save `old`, the record that is about to be replaced or deleted (None if the key is new)."""
        if key > self._cursor and key not in self._kept:
            self._kept[key] = old
            self._kept_keys.add(key)

    def take(self, max_records: int) -> list[tuple[str, Record]] | None:
        """Return up to `max_records` further records, or None at the end. The list may be empty earlier."""
        kept_keys = self._kept_keys.between(self._cursor, None, max_records, above=True)
        keys = set(self._keys.between(self._cursor, None, max_records, above=True))
        keys.update(kept_keys)
        if not keys:
            return None
        stretch = sorted(keys)[:max_records]
        taken = []
        for key in stretch:
            record = self._kept.pop(key) if key in self._kept else self._records[key]
            if record is not None:
                taken.append((key, record))
        self._cursor = stretch[-1]
        for key in kept_keys:
            if key <= self._cursor:
                self._kept_keys.remove(key)
        return taken
