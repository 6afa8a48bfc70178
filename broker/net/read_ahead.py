"""Reads ahead for a lagging consumer while it processes its last Fetch response.

A client fetches again only when it has consumed the previous response, so it would wait for all of the disk reads.
Once a response is sent, the broker therefore reads what did not fit and then what follows: one slice per event-loop
iteration, at most one response's worth, within a budget for all connections. The next fetch takes the slices that
match it, and the rest are dropped. Cached slices cannot go stale, because data below the last stable offset never
changes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from storage.io.clock import Scheduler
from storage.io.disk import ColdRead
from txn.participant.partition import Partition, Slice
from wire.errors import KafkaError


class Wanted(NamedTuple):
    """A planned read: at most `max_bytes` of batches, starting with the one that contains `offset`."""

    partition: Partition
    offset: int
    read_committed: bool
    max_bytes: int


class Budget:
    """The read-ahead memory of all connections of a node. At the limit, the oldest holder's cache is dropped."""

    def __init__(self, limit_bytes: int) -> None:
        self._left = limit_bytes
        self._holders: dict[ReadAhead, None] = {}

    def take(self, size_bytes: int, holder: ReadAhead) -> bool:
        while size_bytes > self._left and self._holders:
            oldest = next(iter(self._holders))
            if oldest is holder:
                return False
            oldest.drop()
        if size_bytes > self._left:
            return False
        self._left -= size_bytes
        self._holders[holder] = None
        return True

    def give_back(self, size_bytes: int) -> None:
        self._left += size_bytes

    def leave(self, holder: ReadAhead) -> None:
        """Forget a holder that has returned all its bytes."""
        self._holders.pop(holder, None)


class ReadAhead:
    """One connection's cache. `plan` sets the next reads, `run_next` runs them, and `take` returns a result."""

    __slots__ = (
        "_budget",
        "_is_expected",
        "_is_scheduled",
        "_kept",
        "_left_bytes",
        "_loads_left",
        "_scheduler",
        "planned",
    )

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._budget = Budget(0)
        self._kept: dict[Partition, tuple[Wanted, Slice]] = {}
        self.planned: deque[Wanted] = deque()
        self._left_bytes = self._loads_left = 0
        self._is_expected = False
        self._is_scheduled = False

    def __contains__(self, partition: Partition) -> bool:
        return partition in self._kept

    @property
    def is_empty(self) -> bool:
        return not self._kept

    def take(self, wanted: Wanted) -> Slice | None:
        """Remove the partition's cached slice, and return it if it matches `wanted` and fits its size limit."""
        kept = self._kept.pop(wanted.partition, None)
        if kept is None:
            return None
        planned, piece = kept
        self._budget.give_back(piece.size_bytes)
        if planned[1:3] != wanted[1:3] or piece.size_bytes > wanted.max_bytes:
            return None
        return piece

    def plan(self, wanted: Sequence[Wanted], size_bytes: int, budget: Budget) -> None:
        """Replace the cache and the plan: read up to `size_bytes` of `wanted`, in order."""
        self.drop()
        self.planned.extend(wanted)
        self._left_bytes = size_bytes
        self._loads_left = 2 * len(wanted)  # the index and the data of each
        self._is_expected = False
        self._budget = budget

    def drop(self) -> None:
        for _, piece in self._kept.values():
            self._budget.give_back(piece.size_bytes)
        self._kept.clear()
        self.planned.clear()
        self._budget.leave(self)

    def run_next(self) -> None:
        """Schedule the next planned read. Call this when the responses have been sent."""
        if self.planned and not self._is_scheduled:
            self._is_scheduled = True
            self._scheduler.call_soon(self._step if self._is_expected else self._expect)

    def _expect(self) -> None:
        """Ask the kernel to prefetch the data of the next two responses."""
        self._is_scheduled = False
        self._is_expected = True
        left = 2 * self._left_bytes
        try:
            for wanted in self.planned:
                size = min(wanted.max_bytes, left)
                wanted.partition.expect(wanted.offset, read_committed=wanted.read_committed, size_bytes=size)
                left -= size
                if left <= 0:
                    break
        except KafkaError:
            self.planned.clear()
        self.run_next()

    def _load(self, cold: ColdRead, wanted: Wanted) -> None:
        """Continue with the plan once the data of `wanted` is cached."""

        def loaded() -> None:
            self._is_scheduled = False
            self.run_next()

        self._loads_left -= 1
        if self._loads_left < 0:
            self.planned.clear()
            return
        self.planned.appendleft(wanted)
        self._is_scheduled = True
        cold.load(loaded)

    def _step(self) -> None:
        self._is_scheduled = False
        if not self.planned:
            return
        wanted = self.planned.popleft()
        allowed = min(wanted.max_bytes, self._left_bytes)
        if allowed <= 0 or not self._budget.take(allowed, self):
            self.planned.clear()
            return
        size = 0
        try:
            piece = wanted.partition.fetch(
                wanted.offset,
                read_committed=wanted.read_committed,
                max_bytes=allowed,
                at_least_one=False,
                cached_only=True,
            )
            size = piece.size_bytes
        except ColdRead as cold:
            self._budget.give_back(allowed)
            self._load(cold, wanted)
            return
        except KafkaError:
            # The next fetch repeats the read and reports the error.
            self.planned.clear()
        self._budget.give_back(allowed - size)
        if size:
            self._left_bytes -= size
            self._kept[wanted.partition] = (wanted, piece)
            self.run_next()
        else:
            # The next batch does not fit, so the response would end here too.
            self.planned.clear()
