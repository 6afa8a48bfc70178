"""The Prepare and Outcomes entries of a replica that are not committed yet."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

from storage.segment.payloads import LossTerms, Outcomes, Prepare, TxnKey

MAX_KEYS_PER_ENTRY: Final = 1_000
"""Keeps an entry below 25 KB."""


class ClosingEntries:
    """Collects the keys of one event-loop iteration into entries, and remembers entries until they are committed."""

    __slots__ = ("_outcomes", "_prepares", "has_queued", "uncommitted")

    def __init__(self) -> None:
        self._prepares: list[Prepare] = []
        self._outcomes: list[Outcomes] = []
        self.has_queued = False
        self.uncommitted: deque[Prepare | Outcomes] = deque()
        """The proposed and written entries, in log order."""

    def queue_prepare(self, keys: Iterable[TxnKey], loss_terms: LossTerms) -> None:
        entries = self._prepares
        for key in keys:
            if (
                not entries
                or len(entries[-1].keys) >= MAX_KEYS_PER_ENTRY
                or entries[-1].loss_terms != loss_terms
            ):
                entries.append(Prepare(loss_terms, []))
                self.has_queued = True
            entries[-1].keys.append(key)

    def queue_outcomes(self, keys: Iterable[TxnKey], *, committed: bool) -> None:
        entries, left = self._outcomes, list(keys)
        while left:
            room = (
                MAX_KEYS_PER_ENTRY - len(entries[-1].committed) - len(entries[-1].aborted) if entries else 0
            )
            if room:
                (entries[-1].committed if committed else entries[-1].aborted).extend(left[:room])
                del left[:room]
            else:
                entries.append(Outcomes([], []))
                self.has_queued = True

    def take_queued(self) -> list[Prepare | Outcomes]:
        """Return the queued entries. Outcomes come last, so that no Prepare reopens a transaction that they resolve."""
        entries: list[Prepare | Outcomes] = [*self._prepares, *self._outcomes]
        self._prepares, self._outcomes = [], []
        self.has_queued = False
        return entries

    def __contains__(self, key: TxnKey) -> bool:
        """Return whether a queued or uncommitted entry names the transaction."""
        if not self.has_queued and not self.uncommitted:
            return False
        return any(
            key in entry.keys
            if isinstance(entry, Prepare)
            else key in entry.committed or key in entry.aborted
            for entry in (*self.uncommitted, *self._prepares, *self._outcomes)
        )
