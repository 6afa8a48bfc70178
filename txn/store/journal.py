"""The interface that makes batches durable in order: a Raft group of the store's own, or a partition of a range."""

from __future__ import annotations

from typing import Protocol

from txn.store.core.errors import StoreFailed
from txn.store.core.state import Batch
from txn.store.core.waiters import Callback


class Journal(Protocol):
    """The durability layer of a `MetaStore`. The `when_*` methods never run their callback synchronously."""

    @property
    def failure(self) -> StoreFailed | None:
        """The error that stopped appends, or None."""
        ...

    @property
    def durable_lsn(self) -> int: ...

    def begin(self) -> int:
        """Return the lsn of the next batch. Raises `StoreFailed` if the journal cannot accept one."""
        ...

    def append(self, batch: Batch, payload: bytes) -> None:
        """Append a batch before it is applied. Its lsn must come from `begin` in the same event-loop iteration.

        Raises `StoreFailed` if the journal cannot accept it.
        """
        ...

    def flush_now(self) -> None:
        """Send appended batches now instead of waiting to group them with later ones."""
        ...

    def when_replicated(self, callback: Callback) -> None: ...

    def when_durable(self, lsn: int, callback: Callback) -> None: ...
