"""A timer heap for deadlines that are postponed far more often than they fire.

`tick` fires due deadlines, earliest first, and never one that was cancelled or postponed. Postponing a deadline, as
every heartbeat does, is one assignment and no heap operation. `tick` only inspects entries that are due, so its
cost does not grow with the number of live members.
"""

from __future__ import annotations

from collections.abc import Callable
from heapq import heapify, heappop, heappush

WORK_PER_TICK = 250
"""Maximum heap entries per tick. Needed because all sessions get the same deadline after a restart."""


class Deadline:
    """A deadline that can be set, moved and cancelled. `fire(now_ms)` runs when it expires."""

    __slots__ = ("_armed_ms", "_due_ms", "fire")

    def __init__(self, fire: Callable[[int], None]) -> None:
        self.fire = fire
        self._due_ms: int | None = None
        # The time of this deadline's valid heap entry; never later than the due time.
        self._armed_ms: int | None = None

    @property
    def due_ms(self) -> int | None:
        """The expiry time, or None if the deadline is not set."""
        return self._due_ms


class Deadlines:
    """A heap of deadlines whose stale entries are removed lazily."""

    def __init__(self) -> None:
        self._heap: list[tuple[int, int, Deadline]] = []
        self._sequence = 0
        self._live = 0

    def __len__(self) -> int:
        """Return the number of deadlines that are set."""
        return self._live

    def set(self, deadline: Deadline, due_ms: int) -> None:
        """Set or move a deadline."""
        if deadline._due_ms is None:
            self._live += 1
        deadline._due_ms = due_ms
        if deadline._armed_ms is None or due_ms < deadline._armed_ms:
            self._arm(deadline, due_ms)

    def cancel(self, deadline: Deadline) -> None:
        """Cancel a deadline. Does nothing if it is not set."""
        if deadline._due_ms is not None:
            deadline._due_ms = None
            self._live -= 1

    def next_ms(self) -> int | None:
        """Return a lower bound on the next expiry time, or None if no deadline is set."""
        heap = self._heap
        while heap:
            at_ms, _, deadline = heap[0]
            if deadline._armed_ms == at_ms and deadline._due_ms is not None:
                return at_ms
            self._drop_first()
        return None

    def tick(self, now_ms: int) -> None:
        """Fire the deadlines due at `now_ms`, including those that the callbacks set meanwhile.

        Handles at most `WORK_PER_TICK` entries. If more are due, `next_ms` returns a time at or before `now_ms`.
        """
        heap = self._heap
        for _ in range(WORK_PER_TICK):
            if not heap or heap[0][0] > now_ms:
                break
            at_ms, deadline = self._drop_first()
            due_ms = deadline._due_ms
            if due_ms is None or deadline._armed_ms is not None:
                continue  # cancelled, or superseded by another heap entry
            if due_ms > at_ms:
                self._arm(deadline, due_ms)
            else:
                deadline._due_ms = None
                self._live -= 1
                deadline.fire(now_ms)

    def _drop_first(self) -> tuple[int, Deadline]:
        at_ms, _, deadline = heappop(self._heap)
        if deadline._armed_ms == at_ms:
            deadline._armed_ms = None
        return at_ms, deadline

    def _arm(self, deadline: Deadline, at_ms: int) -> None:
        deadline._armed_ms = at_ms
        self._sequence += 1
        heappush(self._heap, (at_ms, self._sequence, deadline))
        # Stale entries stay in the heap until their time. Sweep them so that client churn cannot grow the heap.
        if len(self._heap) > 64 + 4 * self._live:
            self._sweep()

    def _sweep(self) -> None:
        kept: list[tuple[int, int, Deadline]] = []
        for entry in self._heap:
            at_ms, _, deadline = entry
            if deadline._armed_ms != at_ms:
                continue
            if deadline._due_ms is None:
                deadline._armed_ms = None
            else:
                kept.append(entry)
        heapify(kept)
        self._heap[:] = kept  # in place, because tick and next_ms hold a reference
