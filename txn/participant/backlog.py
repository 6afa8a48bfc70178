"""Items that wait until a partition's last stable offset passes their offset.

One long-running transaction can hold back thousands of others per second. Each partition has a heap, so an item
costs logarithmic time once and is not inspected until it is due.
"""

from __future__ import annotations

import math
from heapq import heappop, heappush
from itertools import count
from typing import Generic, TypeVar

from txn.participant.partition import Partition

T = TypeVar("T")


class Backlog(Generic[T]):
    """Per-partition queues ordered by offset. An item may wait in several partitions and is taken from each
    separately.
    """

    def __init__(self) -> None:
        self._heaps: dict[Partition, list[tuple[int, int, T]]] = {}
        self._order = count()

    def __bool__(self) -> bool:
        return bool(self._heaps)

    def partitions(self) -> list[Partition]:
        """Return the partitions that have waiting items."""
        return list(self._heaps)

    def add(self, partition: Partition, offset: int, item: T) -> None:
        heappush(self._heaps.setdefault(partition, []), (offset, next(self._order), item))

    def lowest(self, partition: Partition) -> int | None:
        """Return the lowest offset at which an item waits in the partition."""
        heap = self._heaps.get(partition)
        return heap[0][0] if heap else None

    def take(self, partition: Partition, below: float = math.inf) -> list[T]:
        """Remove and return the partition's items with offsets less than `below`, in offset order."""
        heap = self._heaps.get(partition)
        due = []
        while heap and heap[0][0] < below:
            due.append(heappop(heap)[2])
        if not heap:
            self._heaps.pop(partition, None)
        return due
