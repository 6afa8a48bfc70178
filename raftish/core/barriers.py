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


class PendingBarriers(deque[tuple[Any, int, int]]):
    """(context, index, round), oldest first. Neither index nor round ever decreases."""

    @property
    def last_index(self) -> int:
        """The index that the newest barrier waits for."""
        return self[-1][1]

    @property
    def first_round(self) -> int:
        """The round that the oldest barrier waits for."""
        return self[0][2]

    def complete(self, replicated_index: int, confirmed_round: int) -> list[BarrierResult]:
        """Remove and return the barriers that a majority has satisfied."""
        results = []
        while self and self[0][1] <= replicated_index and self[0][2] <= confirmed_round:
            context, index, _ = self.popleft()
            results.append(BarrierResult(context, index))
        return results

    def fail_all(self) -> list[BarrierResult]:
        results = [BarrierResult(context, None) for context, _, _ in self]
        self.clear()
        return results
