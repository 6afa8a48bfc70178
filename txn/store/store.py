"""The metadata store: an ordered map from path-like keys to records, persisted by a log and snapshots.

Batches are atomic. They take effect in memory immediately and become durable in order, so after a crash the store
holds a prefix of the batches that includes every batch reported durable. All methods must be called on the event
loop's thread. See docs/design.md, "Metadata store".
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple, Self

import msgpack

from storage.io.clock import Scheduler
from storage.io.disk import Disk
from txn.store.core.committed import CommittedState
from txn.store.core.errors import InvalidOperation, LimitExceeded, StoreFailed, TryAgain
from txn.store.core.ops import Applied, Op, Record
from txn.store.core.schema import IndexKey, Options, Schema
from txn.store.core.state import Batch, State
from txn.store.core.waiters import Callback
from txn.store.core.watches import EventCallback, IndexRange, Watch, Watches
from txn.store.files import Directory
from txn.store.journal import Journal, Snapshots
from txn.store.log import Log
from txn.store.recovery import RecoveryReport, recover
from txn.store.snapshot import Snapshotter


class Stats(NamedTuple):
    """Store statistics for monitoring."""

    records: int
    lsn: int
    durable_lsn: int
    flushes: int
    log_bytes: int
    """Log bytes since the last snapshot."""
    snapshots: int
    """Snapshots written since the store was opened."""
    snapshot_error: OSError | None
    """The error that ended the last snapshot attempt. It does not fail the store."""


class MetaStore:
    """A metadata store. `open` creates one with a local log; `Replicated` creates one backed by Raft."""

    def __init__(
        self,
        schema: Schema,
        options: Options,
        state: State,
        journal: Journal,
        watches: Watches,
        snapshots: Snapshots,
        *,
        publish_on_apply: bool,
    ) -> None:
        """If `publish_on_apply` is set, `apply` publishes changes to watches; otherwise `Replicated` does at commit."""
        self._schema = schema
        self._options = options
        self._state = state
        self._journal = journal
        self._watches = watches
        self._immediate_watches = watches if publish_on_apply else None
        self._snapshots = snapshots
        # Require exact types. A value read back as another type would make the recovered state differ.
        self._packer = msgpack.Packer(strict_types=True)

    @classmethod
    def open(
        cls,
        disk: Disk,
        directory: str,
        schema: Schema,
        scheduler: Scheduler,
        options: Options | None = None,
        *,
        durable_lsn: int = 0,
    ) -> tuple[Self, RecoveryReport]:
        """Open or create the store in `directory`. Blocks on disk I/O.

        The caller must ensure that no other process has the store open.

        Args:
            durable_lsn: An lsn known to be durable. A store that ends earlier is rejected as corrupt.

        Raises:
            CorruptStore: Durable data is damaged or missing.
            UnknownFormat: A file has an unsupported format version.
            OSError: A disk operation failed.
        """
        folder = Directory(disk, directory)
        with gc_disabled():
            recovered = recover(folder, durable_lsn)
            options = options or Options()
            image = recovered.image
            state = State(
                schema,
                max_key_bytes=options.max_key_bytes,
                records=image.records,
                lsn=image.lsn,
                next_sequence=image.next_sequence,
            )
        log = Log(disk, scheduler, options, recovered.current, lsn=image.lsn, claimed_lsn=image.claimed_lsn)
        snapshots = Snapshotter(
            folder,
            scheduler,
            options,
            state,
            log,
            log_bytes=image.log_bytes,
            snapshot_bytes=image.snapshot_bytes,
        )
        log.after_write = snapshots.consider
        log.before_close = snapshots.stop
        log.when_failed(lambda _: snapshots.stop())
        store = cls(schema, options, state, log, Watches(scheduler), snapshots, publish_on_apply=True)
        return store, recovered.report

    # -- reading

    def __len__(self) -> int:
        return len(self._state)

    def get(self, key: str) -> Record | None:
        """Return a key's record, including applied changes that are not yet durable."""
        return self._state.get(key)

    def get_published(self, key: str) -> Record | None:
        """Return a key's record as watches see it. In a replicated store, that excludes uncommitted changes."""
        return self._journal.unpublished.before(key, self._state.get(key))

    def scan(
        self, prefix: str, after: str | None = None, limit: int | None = None
    ) -> Iterator[tuple[str, Record]]:
        """Yield up to `limit` records under `prefix` with keys greater than `after`, in key order.

        The store may change during iteration. Deleted records are skipped, changed records are returned with their
        current value, and added records may be missed.
        """
        return self._state.scan(prefix, after, limit)

    def scan_index(
        self, name: str, low: IndexKey | None = None, high: IndexKey | None = None, limit: int | None = None
    ) -> Iterator[tuple[IndexKey, str]]:
        """Yield up to `limit` (index key, key) pairs with low <= index key < high, in order. None is unbounded.

        Index keys are tuples, so low=(7,), high=(8,) selects all keys that start with 7. The store may change
        during iteration, as in `scan`. Raises KeyError for an unknown index.
        """
        return self._state.scan_index(name, low, high, limit)

    def count(self, prefix: str) -> int:
        """Return the number of records under `prefix`, without iterating over them."""
        return self._state.count(prefix)

    def partition_of(self, key: str) -> str:
        """Return the partition that determines the key's shard; see `Schema.partition_of`."""
        return self._schema.partition_of(key)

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
            lazily: Set if nothing waits for this batch. A replicated store then sends it with a later one.

        Raises:
            Conflict: A version condition failed.
            InvalidOperation: A key or value is invalid or too large (`LimitExceeded`).
            StoreFailed: The store cannot accept batches.

        An exception, including one from an index's key function, leaves the store unchanged.
        """
        journal = self._journal
        lsn = journal.begin()
        state = self._state
        batch = state.plan(ops, lsn)
        if not batch.effects and batch.next_sequence == state.next_sequence:
            return Applied(state.lsn, batch.assigned)
        payload = self._encode(batch)
        journal.append(batch, payload)
        if not lazily:
            journal.flush_now()
        state.commit(batch)
        if self._immediate_watches is not None:
            self._immediate_watches.publish(batch.lsn, batch.effects, batch.index_changes)
        return Applied(batch.lsn, batch.assigned)

    def _encode(self, batch: Batch) -> bytes:
        puts: list[object] = []
        deletes = []
        for key, _, new in batch.effects:
            if new is None:
                deletes.append(key)
            else:
                puts += (key, new.value)
        try:
            payload: bytes = self._packer.pack([batch.next_sequence, puts, deletes])
        except (TypeError, ValueError, OverflowError) as error:
            raise InvalidOperation(f"a key or value that is not plain msgpack data: {error}") from error
        if len(payload) > self._options.max_batch_bytes:
            raise LimitExceeded(
                f"a batch of {len(payload)} bytes, the limit is {self._options.max_batch_bytes}"
            )
        if len(payload) > self._options.max_value_bytes:
            for key, _, new in batch.effects:
                size = 0 if new is None else len(self._packer.pack(new.value))
                if size > self._options.max_value_bytes:
                    limit = self._options.max_value_bytes
                    raise LimitExceeded(f"{key}: a value of {size} bytes, the limit is {limit}")
        return payload

    # -- durability: flushed for a local store, committed for a replicated one

    @property
    def lsn(self) -> int:
        """The lsn of the last applied batch."""
        return self._state.lsn

    @property
    def durable_lsn(self) -> int:
        """The lsn up to which all batches are durable."""
        return self._journal.durable_lsn

    def when_written(self, callback: Callback) -> None:
        """Call `callback(error or None)` once all applied batches would survive a kill of this process."""
        if self._options.written_is_durable:
            self._journal.when_durable(self._state.lsn, callback)
        else:
            self._journal.when_written(callback)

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

    def when_record_durable(self, key: str, callback: Callback) -> None:
        """Like `when_durable`, for the current record of `key`.

        Use this before repeating a recorded outcome to a client, because `get` returns a record as soon as it is
        applied, even if its flush later fails. If the store no longer accepts batches, the callback always gets an
        error, because the caller's own state may be ahead of the record.
        """
        record = self.get(key)
        self._journal.when_recorded(record.version if record is not None else self.lsn, callback)

    # -- watching

    def watch(
        self,
        callback: EventCallback,
        *,
        key: str | None = None,
        prefix: str | None = None,
        index: tuple[str, IndexKey | None, IndexKey | None] | None = None,
    ) -> Watch:
        """Watch a key, a prefix, or an index range given as (name, low, high).

        `callback(events)` first receives a `Snapshot` of the current state, then every later `Change` exactly once,
        in order. It never runs inside a call to the store, so it may modify the store.

        Raises:
            KeyError: The index does not exist.
            ValueError: Not exactly one of `key`, `prefix` and `index` was given.
        """
        if (key is not None) + (prefix is not None) + (index is not None) != 1:
            raise ValueError("a watch needs exactly one of key, prefix and index")
        settled = CommittedState(self._state, self._journal.unpublished, self._journal.durable_lsn)
        if key is not None:
            return self._watches.add_key(key, callback, settled.of_key(key))
        if prefix is not None:
            return self._watches.add_prefix(prefix, callback, settled.of_prefix(prefix))
        assert index is not None
        index_range = IndexRange(*index)
        return self._watches.add_index(index_range, callback, settled.of_index(index_range))

    # -- lifecycle

    @property
    def failure(self) -> StoreFailed | None:
        """The error that failed the store, or None."""
        return self._journal.failure

    def when_failed(self, callback: Callback) -> None:
        """Call `callback(error)` once when the store fails, or soon if it already has."""
        self._journal.when_failed(callback)

    def stats(self) -> Stats:
        return Stats(
            records=len(self._state),
            lsn=self._state.lsn,
            durable_lsn=self._journal.durable_lsn,
            flushes=self._journal.flushes,
            log_bytes=self._snapshots.log_bytes,
            snapshots=self._snapshots.written,
            snapshot_error=self._snapshots.last_error,
        )

    @property
    def closed(self) -> bool:
        return self._journal.closed

    def close(self, done: Callable[[Exception | None], None] | None = None) -> None:
        """Flush all batches, close the files and call `done(error or None)`. Idempotent.

        A local store closes synchronously unless a flush is in flight. In that case the event loop must keep
        running; durability waiters are notified when the flush ends, and then `done`. Later batches are rejected,
        but reads still work.
        """
        self._journal.close(done or _nothing)


@contextmanager
def gc_disabled() -> Iterator[None]:
    """Disable the garbage collector. Loading creates millions of live objects, and collecting would double its
    time.
    """
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            gc.enable()


def _nothing(error: Exception | None) -> None:
    """Ignore the result of `close`. Waiters and `failure` still report any error."""
