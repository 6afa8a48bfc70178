"""What a range's leader has appended and not yet proposed, normally within one event-loop iteration. No I/O."""

from __future__ import annotations

from collections.abc import Collection
from operator import attrgetter
from typing import Final

from msgspec import Struct

from storage.log.replicated.uncommitted import Uncommitted
from storage.segment.format import TRANSACTION_FLAG
from storage.segment.payloads import (
    LossTerms,
    Outcomes,
    Prepare,
    TransactionEntry,
    TxnKey,
    encode_transaction_entry,
)

MAX_KEYS_PER_ENTRY: Final = 1_000
"""Keeps a Prepare or Outcomes entry below 25 KB."""
_PARTITION: Final = attrgetter("log.partition")


class AppendQueue(Struct, eq=False):
    """The content of one proposal. The replica starts a new queue after each."""

    batches: list[Uncommitted] = []
    """In append order. Their offsets and producer state are already applied."""
    size_bytes: int = 0
    """At least what the entries will add to the segment."""
    needs_flush: bool = False
    now_ms: int = 0
    """The wall-clock time, read once for all batches."""
    closed: set[TxnKey] = set()
    """The transactions that the queued Prepare and Outcomes entries name."""
    _prepared: dict[LossTerms, list[TxnKey]] = {}
    _committed: list[TxnKey] = []
    _aborted: list[TxnKey] = []

    def add_prepare(self, keys: Collection[TxnKey], loss_terms: LossTerms) -> None:
        self._prepared.setdefault(loss_terms, []).extend(keys)
        self.closed.update(keys)

    def add_outcomes(self, committed: Collection[TxnKey], aborted: Collection[TxnKey]) -> None:
        self._committed += committed
        self._aborted += aborted
        self.closed.update(committed, aborted)

    def entries(self, lsn: int) -> list[Uncommitted]:
        """Return the entries in log order. `lsn` is the append position before the queue.

        A partition's batches are adjacent, which makes index runs long. Outcomes come last, so that no Prepare
        reopens a transaction that they resolve.
        """
        entries = sorted(self.batches, key=_PARTITION)
        if self.closed:
            for content in self._transaction_entries():
                payload = encode_transaction_entry(content)
                entries.append(Uncommitted.of_control(TRANSACTION_FLAG, payload, lsn, content))
        return entries

    def _transaction_entries(self) -> list[TransactionEntry]:
        entries: list[TransactionEntry] = [
            Prepare(loss_terms, keys[at : at + MAX_KEYS_PER_ENTRY])
            for loss_terms, keys in self._prepared.items()
            for at in range(0, len(keys), MAX_KEYS_PER_ENTRY)
        ]
        resolved = self._committed + self._aborted
        for at in range(0, len(resolved), MAX_KEYS_PER_ENTRY):
            keys, commits = resolved[at : at + MAX_KEYS_PER_ENTRY], max(0, len(self._committed) - at)
            entries.append(Outcomes(keys[:commits], keys[commits:]))
        return entries

    def roll_back(self) -> None:
        """Restore the offsets and the producer state from before the queued batches."""
        for record in reversed(self.batches):
            record.roll_back()
