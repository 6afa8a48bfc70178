"""The metadata store: an ordered map from path-like keys to records, persisted by a `Journal`.

Batches are atomic. They take effect in memory immediately and become durable in order, so after a crash the store
holds a prefix of the batches that includes every batch reported durable. All methods must be called on the event
loop's thread. See docs/design.md, "Metadata store".
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain

import msgpack

from txn.store.core.errors import InvalidOperation, LimitExceeded, StoreFailed, TryAgain
from txn.store.core.ops import RESERVED, Applied, Op, Record
from txn.store.core.schema import Options
from txn.store.core.state import Batch, State
from txn.store.core.waiters import Callback
from txn.store.core.watches import EventCallback, Watch, Watches
from txn.store.journal import Journal


class MetaStore:
    """A metadata store. Only that of a `Replicated` has `watches`."""

    def __init__(
        self, options: Options, state: State, journal: Journal, watches: Watches | None = None
    ) -> None:
        self._options = options
        self._always_fits_bytes = min(options.max_batch_bytes, options.max_value_bytes)
        self._state = state
        self._journal = journal
        self._watches = watches
        # Require exact types. A value read back as another type would make the recovered state differ.
        self._packer = msgpack.Packer(strict_types=True)

    # -- reading

    def __len__(self) -> int:
        return len(self._state)

    def get(self, key: str) -> Record | None:
        """Return a key's record, including applied changes that are not yet durable."""
        return self._state.get(key)

    def scan(
        self, prefix: str, after: str | None = None, limit: int | None = None
    ) -> Iterator[tuple[str, Record]]:
        """Yield up to `limit` records under `prefix` with keys greater than `after`, in key order.

        The store may change during iteration. Deleted records are skipped, changed records are returned with their
        current value, and added records may be missed.
        """
        return self._state.scan(prefix, after, limit)

    def copy_records(self) -> dict[str, Record]:
        """Return all records as of now, in no particular order. This is many times faster than `scan`."""
        return self._state.copy_records()

    def count(self, prefix: str) -> int:
        """Return the number of records under `prefix`, without iterating over them."""
        return self._state.count(prefix)

    # -- changing

    def check(self) -> None:
        """Raise `StoreFailed` if the store cannot accept a batch right now."""
        self._journal.begin()

    def takes(self) -> bool:
        """Return False if `apply` would raise `TryAgain`, so the caller should retry later.

        Returns True for a failed store: waiting would not help, and `apply` reports the failure.
        """
        try:
            self._journal.begin()
        except TryAgain:
            return False
        except StoreFailed:
            return True
        return True

    def apply(self, ops: Sequence[Op], *, lazily: bool = False) -> Applied:
        """Apply a batch atomically: in memory immediately, and to the log at the end of this loop iteration.

        Each operation sees the effects of the preceding ones. Readers, watches and the log see only the net change
        of each key. A batch that changes nothing returns the lsn of the previous batch.

        Args:
            ops: The operations. Values are not copied and must not be mutated afterwards.
            lazily: Leave it to `when_durable` to request the flush. Until then, a shard's journal may hold the batch
                back and send it with a later one.

        Raises:
            Conflict: A version condition failed.
            InvalidOperation: A key or value is invalid or too large (`LimitExceeded`).
            StoreFailed: The store cannot accept batches.

        An exception leaves the store unchanged.
        """
        journal, state = self._journal, self._state
        batch = state.plan(ops, journal.begin())
        if not (batch.puts or batch.deletes):
            return Applied(state.lsn)
        journal.append(batch, self._encode(batch))
        if not lazily:
            journal.flush_now()
        state.commit(batch)
        return Applied(batch.lsn)

    def _encode(self, batch: Batch) -> bytes:
        puts = [*chain(*batch.puts.items())]
        try:
            payload: bytes = self._packer.pack([RESERVED, puts, batch.deletes])
        except (TypeError, ValueError, OverflowError) as error:
            raise InvalidOperation(f"a key or value that is not plain msgpack data: {error}") from error
        if len(payload) > self._always_fits_bytes:
            self._check_size(batch, len(payload))
        return payload

    def _check_size(self, batch: Batch, size_bytes: int) -> None:
        if size_bytes > (limit := self._options.max_batch_bytes):
            raise LimitExceeded(f"a batch of {size_bytes} bytes, the limit is {limit}")
        for key, value in batch.puts.items():
            if (size := len(self._packer.pack(value))) > (limit := self._options.max_value_bytes):
                raise LimitExceeded(f"{key}: a value of {size} bytes, the limit is {limit}")

    # -- durability, which means committed in Raft

    @property
    def lsn(self) -> int:
        """The lsn of the last applied batch."""
        return self._state.lsn

    @property
    def durable_lsn(self) -> int:
        """The lsn up to which all batches are durable."""
        return self._journal.durable_lsn

    def when_replicated(self, callback: Callback) -> None:
        """Call `callback(error or None)` when everything applied so far is in the page cache of a majority of nodes.

        No flush is awaited. In a Raft group, success also proves that this node was still the leader when called.
        """
        self._journal.when_replicated(callback)

    def when_durable(self, lsn: int, callback: Callback) -> None:
        """Call `callback(error or None)` once all batches up to `lsn` are durable, requesting a flush if needed.

        Callbacks run in lsn order and never synchronously. The error is a `StoreFailed`. Raises ValueError if `lsn`
        has not been assigned yet.
        """
        self._journal.when_durable(lsn, callback)

    @property
    def failure(self) -> StoreFailed | None:
        """The error that failed the store, or None."""
        return self._journal.failure

    # -- watching

    def watch(self, callback: EventCallback, *, prefix: str) -> Watch:
        """Watch the committed records under `prefix`.

        `callback(events)` first receives a `Snapshot` of them, then every later `Change` exactly once, in order. It
        never runs inside a call to the store, so it may modify the store.
        """
        assert self._watches is not None, "this store publishes no changes"
        return self._watches.add(prefix, callback)
