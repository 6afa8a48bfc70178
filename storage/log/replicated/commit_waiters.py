"""Tracks which append positions of a range are committed or rolled back, and who waits for them.

A rolled-back position is never reported as committed, however far the log advances. Memory is bounded: positions
older than the remembered intervals are all treated as lost, which is the safe answer.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

from storage.io.flusher import Outcome

REMEMBERED: Final = 1000


class LostPositions:
    """A set of lost positions ("lsn"), stored as ordered intervals (after, upto]."""

    def __init__(self) -> None:
        self._upto: list[int] = []
        self._after: list[int] = []
        self._unknown_upto = 0
        self.highest = 0
        """No later position is lost."""

    def add(self, after: int, upto: int) -> None:
        """Mark the positions in (after, upto] as lost."""
        while self._after and self._after[-1] >= after:
            self._after.pop()
            self._upto.pop()
        self._after.append(after)
        self._upto.append(upto)
        self.highest = upto
        if len(self._upto) > REMEMBERED:
            self._unknown_upto = self._upto.pop(0)
            self._after.pop(0)

    def __contains__(self, lsn: int) -> bool:
        at = bisect_left(self._upto, lsn)
        return 0 < lsn <= self._unknown_upto or (at < len(self._upto) and self._after[at] < lsn)


class CommitWaiters:
    """Callbacks by append position. The methods remove and return those that are due, and the owner calls them."""

    def __init__(self) -> None:
        self.lost = LostPositions()
        self.waiting: dict[int, list[Outcome]] = {}

    def take_up_to(self, lsn: int) -> list[Outcome]:
        """Take the waiters of the positions up to `lsn`, in the order of their positions."""
        callbacks: list[Outcome] = []
        for position in sorted(self.waiting):
            if position > lsn:
                break
            callbacks += self.waiting.pop(position)
        return callbacks

    def roll_back(self, after: int, upto: int) -> list[Outcome]:
        """Mark the newest positions, (after, upto], as lost, and take their waiters."""
        self.lost.add(after, upto)
        return [one for lsn in sorted(self.waiting) if lsn > after for one in self.waiting.pop(lsn)]
