"""Barriers that wait on a leader. See docs/raft.md, "Barriers".

A barrier is a ReadIndex round (dissertation, 6.4) that also waits for replication. It completes when:

1. a majority has answered a barrier request that was sent after the barrier began, so the node was still the leader;
2. a majority has written, but not necessarily flushed, the log up to where it ended when the barrier began; and
3. the leader has committed an entry of its own term, so its commit index covers every earlier term.
"""

from __future__ import annotations

from collections import deque
from typing import Any

from msgspec import Struct


class BarrierResult(Struct, frozen=True):
    context: Any
    """The value that was passed to `Raft.barrier`."""
    index: int | None
    """The log is replicated up to this index. None if the node lost its leadership first."""


class PendingBarriers:
    def __init__(self) -> None:
        self._waiting: deque[tuple[Any, int, int]] = deque()
        """(context, index, round), oldest first. Neither index nor round ever decreases."""

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def last_index(self) -> int:
        """The index that the newest barrier waits for."""
        return self._waiting[-1][1]

    @property
    def first_round(self) -> int:
        """The round that the oldest barrier waits for."""
        return self._waiting[0][2]

    def add(self, context: Any, index: int, barrier_round: int) -> None:
        self._waiting.append((context, index, barrier_round))

    def complete(self, replicated_index: int, confirmed_round: int) -> list[BarrierResult]:
        """Remove and return the barriers that a majority has satisfied."""
        results = []
        waiting = self._waiting
        while waiting and waiting[0][1] <= replicated_index and waiting[0][2] <= confirmed_round:
            context, index, _ = waiting.popleft()
            results.append(BarrierResult(context, index))
        return results

    def fail_all(self) -> list[BarrierResult]:
        results = [BarrierResult(context, None) for context, _, _ in self._waiting]
        self._waiting.clear()
        return results
