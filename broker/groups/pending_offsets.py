"""The offsets that transactions hold in a consumer group's shard, and the shard's votes on those transactions.

This is the shard's `ParticipantLog`: a vote is its Prepare entry, and the batch that moves or deletes a transaction's
offsets is its Outcomes entry. See docs/design.md, "Offsets in transactions".

Offset commits take effect in the order of the shard's log, as in Kafka. Committing an offset therefore drops the
earlier pending offsets of that partition, whatever the outcome of their transactions. Deleting an offset drops those
of transactions that may have committed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, Final, Protocol
from uuid import UUID

from msgspec import Struct

from storage.io.clock import Scheduler
from txn import keys
from txn.keys import TxnKey
from txn.messages import RETRY_MS, VETO, Scope
from txn.participant.participant import Written
from txn.store import Delete, MetaStore, Op, Put, Record, StoreFailed

OFFSETS_PER_BATCH: Final = 500
"""Keeps the batches that resolve a large transaction, or delete many offsets, below the store's size limit."""

PartitionId = tuple[UUID, int]
"""(topic id, partition)"""


class Offset(Struct, frozen=True, array_like=True):
    """What a consumer commits for one partition."""

    offset: int
    leader_epoch: int
    metadata: str
    owner: str = ""
    """Who is charged for it."""
    retention_ms: int = -1
    """Replaces the broker's retention time unless it is negative (OffsetCommit v2 to v4)."""


Offsets = Mapping[PartitionId, Offset]


class OffsetCharges(Protocol):
    """See `broker.groups.offsets.OffsetBudget`."""

    def check(self, group_id: str, offsets: Offsets, *, replaces: bool) -> None: ...

    def count(self, group_id: str, offset: Offset, sign: int) -> None: ...

    def changed(self, before: Mapping[str, Record | None]) -> None: ...


class PendingAcknowledgements(Protocol):
    """What transactions hold in the shard's share groups. See `broker.queues.shard_queues`."""

    def transactions(self) -> Collection[TxnKey]: ...

    def is_vetoed(self, transaction: TxnKey) -> bool: ...

    def commit(self, transaction: TxnKey) -> None: ...

    def abort(self, transaction: TxnKey) -> None: ...


class _Held(Struct, eq=False):
    """One pending offset."""

    transaction: TxnKey
    group_id: str
    partition: PartitionId
    offset: Offset
    store_key: str


class PendingOffsets:
    """Implements `txn.participant.participant.ParticipantLog` for one term of a shard's leader."""

    def __init__(
        self,
        store: MetaStore,
        scheduler: Scheduler,
        term: int,
        loss_term: int,
        acknowledgements: PendingAcknowledgements,
        charges: OffsetCharges | None = None,
    ) -> None:
        self.charges = charges
        self._acknowledgements = acknowledgements
        self._store = store
        self._scheduler = scheduler
        self._term = term
        self._loss_term = loss_term
        self._by_group: dict[str, dict[PartitionId, list[_Held]]] = {}
        """Each list is in log order."""
        self._by_transaction: dict[TxnKey, dict[_Held, None]] = {}
        self._votes: dict[TxnKey, tuple[int, int]] = {}
        """(term, loss term) of each committed vote."""
        self._closed: set[TxnKey] = set()
        self._committed: dict[TxnKey, int] = {}
        """Unresolved transactions whose offsets readers already get, and since which wall-clock time."""
        self._superseded = {keys.parse_txn(key) for key, _ in store.scan(keys.SUPERSEDED)}
        """Unresolved transactions whose offsets were dropped before their vote. See `_is_vetoed`."""
        self._position = 0
        """Orders the pending offsets of one partition across a change of leader."""
        for key, record in sorted(store.scan(keys.PENDING_OFFSETS), key=lambda found: found[1].value[3]):
            transaction, group_id, topic_id, index = keys.parse_pending_offset(key)
            self._position = record.value[3]
            self._add(_Held(transaction, group_id, (topic_id, index), stored_offset(record.value), key))
        # The shard serves only when its load is committed, and so is then every vote that it found.
        for key, record in store.scan(keys.VOTES):
            self._votes[keys.parse_txn(key)] = tuple(record.value)
        self._closed.update(self._votes)

    # Reads.

    def group_ids(self) -> Collection[str]:
        return self._by_group.keys()

    def partitions(self, group_id: str) -> list[PartitionId]:
        """Return the partitions for which an unresolved transaction has an offset."""
        return list(self._by_group.get(group_id, ()))

    def committed(self, group_id: str, partition: PartitionId) -> Offset | None:
        """Return the last offset of a transaction that is known to have committed. It overrides the stored one."""
        for held in reversed(self._of(group_id, partition)):
            if held.transaction in self._committed:
                return held.offset
        return None

    def holders(self, group_id: str, partitions: Iterable[PartitionId] | None = None) -> set[TxnKey]:
        """Return the transactions with no outcome here that hold any of these offsets; None means all of them."""
        of_group = self._by_group.get(group_id)
        if of_group is None:
            return set()
        wanted = of_group if partitions is None else partitions
        return {held.transaction for at in wanted for held in of_group.get(at, ())} - self._committed.keys()

    # Writes. They raise StoreFailed or InvalidOperation, and then change nothing.

    def hold(self, transaction: TxnKey, group_id: str, offsets: Offsets) -> None:
        """Record the offsets of a transaction that has joined, without a flush."""
        if self.charges is not None:
            self.charges.check(group_id, offsets, replaces=False)
        added = [
            _Held(transaction, group_id, at, offset, keys.pending_offset(transaction, group_id, *at))
            for at, offset in offsets.items()
        ]
        self._position += 1
        self._store.apply([_put(held.store_key, held.offset, self._position) for held in added], lazily=True)
        for held in added:
            for earlier in self._of(group_id, held.partition):
                if earlier.transaction == transaction:
                    self._remove(earlier)
                    break
            self._add(held)

    # fault point: pending-offsets.supersede
    def supersede(
        self, group_id: str, partitions: Iterable[PartitionId], ops: list[Op], *, keep_open: bool
    ) -> int:
        """Apply `ops`, which commit or delete these offsets, and drop the pending ones. Returns the lsn."""
        of_group = self._by_group.get(group_id)
        dropped = [held for at in partitions for held in of_group.get(at, ())] if of_group else []
        if keep_open:
            dropped = [held for held in dropped if held.transaction in self._closed]
        lsn = self._apply(ops, dropped, lazily=False)
        for held in dropped:
            self._remove(held)
        return lsn

    # ParticipantLog.

    # fault point: pending-offsets.loss-term
    def loss_term(self) -> int:
        return self._loss_term

    def votes(self, transactions: list[TxnKey], joined: Scope, /) -> list[int | None]:
        votes = (self._votes.get(key, (-1, 0)) for key in transactions)
        return [loss_term if term >= joined.term else None for term, loss_term in votes]

    # fault point: pending-offsets.prepare
    def prepare(self, transactions: list[TxnKey], done: Written, /) -> None:
        # A vote of an earlier term is replaced only if the transaction has joined again since, which voids it.
        votes = {
            key: (self._term, VETO if self._is_vetoed(key) else self.loss_term()) for key in transactions
        }
        paths = {key: keys.vote(key) for key in transactions}
        try:
            for key in transactions:
                if votes[key][1] == VETO and key[2] > self._last_veto(key):
                    self._store.apply([Put(keys.last_veto(key), key[2])], lazily=True)
            lsn = self._store.apply([Put(path, list(votes[key])) for key, path in paths.items()]).lsn
        except StoreFailed as failure:
            self._scheduler.call_soon(done, failure)
            return
        self._closed.update(transactions)

        def durable(error: Exception | None) -> None:
            for key, path in paths.items():
                if error is None and self._store.get(path) is not None:
                    self._votes[key] = votes[key]
                    self._closed.add(key)  # again, in case an earlier outcome was committed meanwhile
            done(error)

        self._store.when_durable(lsn, durable)

    def is_closed(self, key: TxnKey) -> bool:
        return key in self._closed

    def show_committed(self, transactions: list[TxnKey], /) -> None:
        for key in transactions:
            self._acknowledgements.commit(key)
            if key in self._by_transaction or key in self._closed:
                self._committed.setdefault(key, self._scheduler.now_ms())

    def resolve(self, committed: list[TxnKey], aborted: list[TxnKey], done: Written) -> None:
        resolved = [*committed, *aborted]
        try:
            for key in committed:
                self._commit(key)
                self._acknowledgements.commit(key)
            self._closed.update(aborted)
            for key in aborted:
                self._acknowledgements.abort(key)
                for some in _batches(self._by_transaction.get(key, ())):
                    self._store.apply([Delete(held.store_key) for held in some], lazily=True)
            # The counter makes this a write even for unknown transactions, so a deposed leader confirms nothing.
            self._position += 1
            ops: list[Op] = [
                Put(keys.LAST_OUTCOMES, [self._term, self._position]),
                *map(Delete, map(keys.vote, resolved)),
                *(Delete(keys.superseded(key)) for key in resolved if key in self._superseded),
            ]
            lsn = self._store.apply(ops, lazily=not aborted).lsn
        except StoreFailed as failure:
            self._scheduler.call_soon(done, failure)
            return

        def durable(error: Exception | None) -> None:
            if error is None:
                for key in resolved:
                    self._forget(key)
            done(error)

        if aborted:
            self._store.when_durable(lsn, durable)
        else:
            self._scheduler.call_later(RETRY_MS, self._poll, lsn, durable)

    def unresolved(self) -> Collection[TxnKey]:
        return self._closed.union(
            self._by_transaction, self._superseded, self._acknowledgements.transactions()
        )

    # Internals.

    def _is_vetoed(self, key: TxnKey) -> bool:
        if key in self._acknowledgements.transactions():
            return self._acknowledgements.is_vetoed(key)
        # The abort deletes a veto, but a deposed coordinator may repeat its Prepare, and would commit on a yes (T4).
        return (
            key not in self._by_transaction and key not in self._superseded and key[2] <= self._last_veto(key)
        )

    # fault point: pending-offsets.last-veto
    def _last_veto(self, key: TxnKey) -> int:
        record = self._store.get(keys.last_veto(key))
        return 0 if record is None else int(record.value)

    def _apply(self, ops: list[Op], dropped: list[_Held], *, lazily: bool) -> int:
        """Write or delete committed offsets, and delete pending ones. Returns the lsn."""
        store = self._store
        for held in dropped:
            if held.transaction not in self._closed and held.transaction not in self._superseded:
                store.apply([Put(keys.superseded(held.transaction), 0)], lazily=True)
                self._superseded.add(held.transaction)
        before = {op.key: store.get(op.key) for op in ops}
        lsn = store.apply([*ops, *(Delete(held.store_key) for held in dropped)], lazily=lazily).lsn
        if self.charges is not None:
            self.charges.changed(before)
        return lsn

    def _poll(self, lsn: int, done: Written) -> None:
        """Like `when_durable`, but start no flush, which the next commit might have to wait for."""
        if self._store.failure is not None or self._store.durable_lsn >= lsn:
            done(self._store.failure)
        else:
            self._scheduler.call_later(RETRY_MS, self._poll, lsn, done)

    def _commit(self, key: TxnKey) -> None:
        """Turn a committed transaction's pending offsets into committed ones. Every prefix of the batches is safe."""
        now_ms = self._committed.get(key, self._scheduler.now_ms())
        for some in _batches(self._by_transaction.get(key, ())):
            ops: list[Op] = []
            dropped: list[_Held] = []
            for held in some:
                ops.append(committed_op(held.group_id, held.partition, held.offset, now_ms))
                in_order = self._of(held.group_id, held.partition)
                dropped += in_order[: in_order.index(held) + 1]
            self._apply(ops, dropped, lazily=True)
            for held in dropped:
                self._remove(held)

    def _forget(self, key: TxnKey) -> None:
        """Drop a transaction whose outcome is committed. Until then an abort might be a deposed leader's mistake."""
        for held in list(self._by_transaction.get(key, ())):
            self._remove(held)
        self._votes.pop(key, None)
        self._closed.discard(key)
        self._superseded.discard(key)
        self._committed.pop(key, None)

    def _of(self, group_id: str, partition: PartitionId) -> list[_Held]:
        of_group = self._by_group.get(group_id)
        return of_group.get(partition, []) if of_group is not None else []

    def _add(self, held: _Held) -> None:
        if self.charges is not None:
            self.charges.count(held.group_id, held.offset, 1)
        self._by_group.setdefault(held.group_id, {}).setdefault(held.partition, []).append(held)
        self._by_transaction.setdefault(held.transaction, {})[held] = None

    def _remove(self, held: _Held) -> None:
        if self.charges is not None:
            self.charges.count(held.group_id, held.offset, -1)
        of_group, of_transaction = self._by_group[held.group_id], self._by_transaction[held.transaction]
        in_order = of_group[held.partition]
        in_order.remove(held)
        del of_transaction[held]
        if not in_order:
            del of_group[held.partition]
        if not of_group:
            del self._by_group[held.group_id]
        if not of_transaction:
            del self._by_transaction[held.transaction]


def committed_op(group_id: str, partition: PartitionId, offset: Offset, now_ms: int) -> Op:
    """Return the operation that stores a committed offset with the wall-clock time of its commit."""
    return _put(keys.group_offset(group_id, *partition), offset, now_ms)


def _put(key: str, offset: Offset, last_field: int) -> Op:
    value = [offset.offset, offset.leader_epoch, offset.metadata, last_field]
    has_more = offset.owner or offset.retention_ms >= 0
    return Put(key, [*value, offset.owner, offset.retention_ms] if has_more else value)


def stored_offset(value: list[Any]) -> Offset:
    """Return the offset in a committed or pending record."""
    return Offset(*value[:3], *value[4:])


def _batches(held: Iterable[_Held]) -> Iterator[list[_Held]]:
    remaining = iter(list(held))
    while some := list(islice(remaining, OFFSETS_PER_BATCH)):
        yield some
