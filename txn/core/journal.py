"""The journal of a range of coordinator shards as the coordinator sees it, and the shards' stores on top of it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Final, Protocol

from txn.records import Change, StoreBatch
from txn.store import MetaStore, Options, Record, StoreFailed, Value
from txn.store.core.state import Batch, State
from txn.store.core.waiters import Callback

STORE_OPTIONS: Final = Options()
STALL_RETRY_MS: Final = 20
"""How long new work waits before it checks `Journal.is_stalled` again."""


class Journal(Protocol):
    """Stores changes in order, during one term of the range's leader.

    The changes and the waits of one event-loop iteration form a *step*, which appends one record and starts at most one
    barrier and one flush. Callbacks never run synchronously. They get an error only after the term has ended. The
    connections that wait for the coordinator are closed by then (C2), so the coordinator does not answer them.
    """

    @property
    def lsn(self) -> int:
        """The position of the last `add`."""

    @property
    def durable_lsn(self) -> int:
        """The position up to which the changes are committed."""

    @property
    def failure(self) -> StoreFailed | None:
        """Why the term has ended, or None."""

    @property
    def is_stalled(self) -> bool:
        """Whether changes only collect in memory for now. New work must then wait, so that they stay bounded."""

    def add(self, *changes: Change) -> int:
        """Add changes that a crash keeps or loses together, and return their position. Never fails or flushes."""

    def in_next_step(self, work: Callable[[], None]) -> None:
        """Run `work` at the end of this event-loop iteration. Its changes and waits belong to the same step."""

    def flush_now(self) -> None:
        """Have all changes so far flushed."""

    def when_replicated(self, callback: Callback) -> None:
        """Call back when a majority has written all changes so far and has confirmed this leader."""

    def when_durable(self, lsn: int, callback: Callback) -> None:
        """Have the changes up to `lsn` flushed, and call back when they are committed."""


def unless_failed(callback: Callable[..., None], *arguments: object) -> Callback:
    """Return a callback for the journal that calls `callback(*arguments)` unless the term has ended."""
    return lambda error: callback(*arguments) if error is None else None


class ShardStores:
    """The `MetaStore` of each shard of a range. Iterating yields (shard, store) for the shards in use.

    Args:
        shard_of: Returns the shard of a transactional id, a sink or a consumer group.
    """

    def __init__(self, journal: Journal, shard_of: Callable[[str], int]) -> None:
        self.shard_of = shard_of
        self._journal = journal
        self._stores: dict[int, MetaStore] = {}

    def __iter__(self) -> Iterator[tuple[int, MetaStore]]:
        return iter(list(self._stores.items()))

    def __getitem__(self, shard: int) -> MetaStore:
        if shard not in self._stores:
            self.load(shard, {})
        return self._stores[shard]

    def of(self, name: str) -> MetaStore:
        return self[self.shard_of(name)]

    def load(self, shard: int, values: Mapping[str, Value]) -> None:
        """Create a shard's store from its committed values."""
        lsn = self._journal.durable_lsn
        records = {key: Record(value, lsn) for key, value in values.items()}
        state = State(max_key_bytes=STORE_OPTIONS.max_key_bytes, records=records, lsn=lsn)
        self._stores[shard] = MetaStore(STORE_OPTIONS, state, _StoreJournal(self._journal, shard))


class _StoreJournal:
    """Implements `txn.store.journal.Journal` for one shard."""

    def __init__(self, journal: Journal, shard: int) -> None:
        self._journal = journal
        self._shard = shard
        self.flush_now = journal.flush_now
        self.when_replicated = journal.when_replicated
        self.when_durable = journal.when_durable

    @property
    def failure(self) -> StoreFailed | None:
        return self._journal.failure

    @property
    def durable_lsn(self) -> int:
        return self._journal.durable_lsn

    def begin(self) -> int:
        if self._journal.failure is not None:
            raise self._journal.failure
        return self._journal.lsn + 1

    def append(self, batch: Batch, payload: bytes) -> None:
        self._journal.add(StoreBatch(self._shard, batch.puts, batch.deletes))
