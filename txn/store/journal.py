"""The interface that makes batches durable in order: a local `Log`, or a Raft group (`LeaderJournal`)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from txn.store.core.errors import StoreFailed
from txn.store.core.state import Batch
from txn.store.core.uncommitted import UncommittedBatches
from txn.store.core.waiters import Callback


class Journal(Protocol):
    """The durability layer of a `MetaStore`. The `when_*` methods never run their callback synchronously."""

    @property
    def failure(self) -> StoreFailed | None:
        """The error that stopped appends, or None."""
        ...

    @property
    def closed(self) -> bool: ...

    @property
    def durable_lsn(self) -> int: ...

    @property
    def flushes(self) -> int:
        """The number of successful flushes that the journal itself performed."""
        ...

    @property
    def unpublished(self) -> UncommittedBatches:
        """Applied batches that have not been published to watches yet, in order."""
        ...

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

    def when_written(self, callback: Callback) -> None: ...

    def when_replicated(self, callback: Callback) -> None: ...

    def when_durable(self, lsn: int, callback: Callback) -> None: ...

    def when_recorded(self, lsn: int, callback: Callback) -> None: ...

    def when_failed(self, callback: Callback) -> None: ...

    def close(self, done: Callable[[Exception | None], None]) -> None: ...


class Snapshots(Protocol):
    """The statistics that a snapshot writer provides for `MetaStore.stats`."""

    written: int
    last_error: OSError | None

    @property
    def log_bytes(self) -> int: ...
