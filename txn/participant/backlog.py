"""What waits for a partition's last stable offset to pass an offset of its own.

One transaction that stays open holds back all that finish behind it, by the thousand each second. Guarantee: what is
not due is not looked at, so each costs the logarithm of their number, once. Pure.
"""

from __future__ import annotations

import math
from heapq import heappop, heappush
from itertools import count
from typing import Generic, TypeVar

from txn.participant.partition import Partition

T = TypeVar("T")


class Backlog(Generic[T]):
    """An item may wait in several partitions, and is taken out of each by itself."""

    def __init__(self) -> None:
        self._heaps: dict[Partition, list[tuple[int, int, T]]] = {}
        self._order = count()

    def __bool__(self) -> bool:
        return bool(self._heaps)

    def partitions(self) -> list[Partition]:
        """Those in which something waits."""
        return list(self._heaps)

    def add(self, partition: Partition, offset: int, item: T) -> None:
        heappush(self._heaps.setdefault(partition, []), (offset, next(self._order), item))

    def lowest(self, partition: Partition) -> int | None:
        """Return the lowest offset at which an item waits in the partition."""
        heap = self._heaps.get(partition)
        return heap[0][0] if heap else None

    def take(self, partition: Partition, below: float = math.inf) -> list[T]:
        """What waits at lower offsets than that, in their order; it waits no more."""
        heap = self._heaps.get(partition)
        due = []
        while heap and heap[0][0] < below:
            due.append(heappop(heap)[2])
        if not heap:
            self._heaps.pop(partition, None)
        return due
