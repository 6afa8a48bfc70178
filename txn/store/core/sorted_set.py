"""A lazily sorted set, in which members added and removed between two reads are never sorted.

Additions and removals are buffered until an ordered read or until the buffer is full, which bounds the cost of a
read.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Any, Generic, TypeVar

from sortedcontainers import SortedList

T = TypeVar("T")

MAX_BUFFERED = 512
"""Enough for the records of a few hundred transactions, which are deleted again within moments."""


class LazySortedSet(Generic[T]):
    """A set of hashable, mutually comparable members. The caller must track which members are present."""

    def __init__(self, members: Iterable[T] = ()) -> None:
        self._sorted: Any = SortedList(members)
        self._added: set[T] = set()
        self._removed: set[T] = set()

    def __len__(self) -> int:
        return len(self._sorted) + len(self._added) - len(self._removed)

    def add(self, member: T) -> None:
        """Add a member that is not in the set."""
        if member in self._removed:
            self._removed.remove(member)
        else:
            self._added.add(member)
            if len(self._added) >= MAX_BUFFERED:
                self._apply_buffered()

    def remove(self, member: T) -> None:
        """Remove a member that is in the set."""
        if member in self._added:
            self._added.remove(member)
        else:
            self._removed.add(member)
            if len(self._removed) >= MAX_BUFFERED:
                self._apply_buffered()

    def between(self, low: object, high: object, limit: int, *, above: bool = False) -> list[T]:
        """Return up to `limit` members in [low, high), or in (low, high) if `above`. None means unbounded."""
        self._apply_buffered()
        return list(islice(self._sorted.irange(low, high, (not above, False)), limit))

    def rank(self, bound: object) -> int:
        """Return the number of members less than `bound`."""
        self._apply_buffered()
        return int(self._sorted.bisect_left(bound))

    def _apply_buffered(self) -> None:
        if self._removed:
            for member in self._removed:
                self._sorted.remove(member)
            self._removed.clear()
        if self._added:
            self._sorted.update(self._added)
            self._added.clear()
