"""Copies the outcomes of finished transactions to their participants' logs, then deletes their records. No I/O.

A commit goes through four steps, for none of which a client waits:

1. Its COMMITTED record is written, with a later commit's batch if there is one.
2. Once that record is committed, `Resolve` is sent. A participant forgets its vote then, so no coordinator may need it.
3. All participants commit the outcome in their logs and answer `Resolved`.
4. The record is deleted, again with a later batch.

An abort starts at step 2. See docs/design.md, "Resolution".
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from msgspec import Struct

from storage.io.clock import Scheduler, Timer
from txn import keys
from txn.core.routes import LOST, Routes, still_needed
from txn.keys import TxnKey
from txn.messages import MAX_DEFERRED_PERIODS, RETRY_MS, Committed, Resolve, Resolved, Scope
from txn.store import Delete, MetaStore, Op, Put, StoreFailed
from txn.transaction import State, Transaction

CARRIED_RECORDS: Final = 100
"""The most deletions, and the most participants in COMMITTED records, that are added to a commit's batch."""
BATCH_RECORDS: Final = 1_000
"""The same for a batch of their own, which blocks the event loop for a few milliseconds."""
COMMIT_RETRY_PASSES: Final = MAX_DEFERRED_PERIODS + 1
"""A participant delays the entry for a commit and its flush, so `Resolve` is repeated only after this many passes."""


class _Resolving(Struct, eq=False):
    """An aborted transaction, or committed ones with the same participants, which are resolved together."""

    transaction: Transaction
    """The first transaction of the group. The others have the same outcome and participants."""
    keys: list[TxnKey]
    done: Callable[[], None] | None
    answered: set[int]
    """The participants that have committed the outcome."""
    passes: int = 0
    """Since `Resolve` was last sent."""
    spans: tuple[tuple[bytes, int, int], ...] = ()
    """`Resolved.span` of those participants."""


class Resolution:
    """Resolves a shard's finished transactions, in one pass per `RETRY_MS` while there are any.

    Args:
        is_committing: Returns whether a commit is waiting for its flush.
    """

    def __init__(
        self,
        store: MetaStore,
        scheduler: Scheduler,
        routes: Routes,
        shard: int,
        is_committing: Callable[[], bool],
    ) -> None:
        self._is_committing = is_committing
        self._store = store
        self._scheduler = scheduler
        self._routes = routes
        self._shard = shard
        self.outcomes: dict[TxnKey, bool] = {}
        """Whether it committed, for each transaction that has a final outcome and still has a record.

        A participant whose Join was lost may ask about one that all recorded participants have resolved.
        """
        self._unrecorded: deque[Transaction] = deque()
        self._recorded: deque[tuple[int, list[Transaction]]] = deque()
        """COMMITTED records that the store has yet to commit, with the lsn of their batch."""
        self._resolving: dict[TxnKey, _Resolving] = {}
        """By the key of the first transaction."""
        self._deletions: list[TxnKey] = []
        self._has_committed = False
        """Since the last pass."""
        self._deferred_passes = 0
        """Since records were last written."""
        self._timer: Timer | None = None

    # fault point: resolution.committed
    def committed(self, transaction: Transaction, lsn: int | None = None) -> None:
        """Show a committed transaction to its readers, and resolve it later.

        Args:
            lsn: The position of its COMMITTED record, if the caller has written that.
        """
        key = transaction.key
        self.outcomes[key] = self._has_committed = True
        if lsn is None:
            self._unrecorded.append(transaction)
        else:
            self._recorded.append((lsn, [transaction]))
        if self._timer is None:
            self._arm()
        for joined in transaction.joined.values():
            for participant in self._routes.locate(joined) or ():
                if participant != LOST:
                    self._routes.send(Committed(participant, key))

    # fault point: resolution.aborted
    def aborted(self, transaction: Transaction, done: Callable[[], None]) -> None:
        """Send a final abort to its participants at once, and call `done` when all have committed it."""
        self.outcomes[transaction.key] = False
        resolving = self._resolving[transaction.key] = _Resolving(transaction, [transaction.key], done, set())
        self._arm()
        self._send([resolving])

    def take_records(self, limit: int = CARRIED_RECORDS) -> tuple[list[Op], list[Transaction]]:
        """Return operations for the caller's next batch, and the transactions to pass to `recorded` afterwards."""
        self._deferred_passes = 0
        ops: list[Op] = []
        if self._deletions:
            deleted, self._deletions = self._deletions[:limit], self._deletions[limit:]
            ops += map(Delete, map(keys.txn, deleted))
            for key in deleted:
                del self.outcomes[key]
        transactions = []
        while self._unrecorded and limit > 0:
            transaction = self._unrecorded.popleft()
            limit -= len(transaction.joined) or 1
            transactions.append(transaction)
            ops.append(Put(keys.txn(transaction.key), transaction.header()))
        return ops, transactions

    def recorded(self, transactions: list[Transaction], lsn: int) -> None:
        """The batch with the operations of `take_records` was applied at `lsn`."""
        if transactions:
            self._recorded.append((lsn, transactions))
            if self._timer is None:
                self._arm()

    def on_resolved(self, message: Resolved) -> None:
        resolved = set(message.keys)
        for key in message.keys:
            resolving = self._resolving.get(key)
            # A response to an earlier coordinator may name only some of the transactions.
            if resolving is not None and resolved.issuperset(resolving.keys):
                if message.span is not None and message.participant not in resolving.answered:
                    resolving.spans += (message.span,)
                resolving.answered.add(message.participant)
                if resolving.answered.issuperset(resolving.transaction.joined) or self._is_resolved(
                    resolving
                ):
                    self._finish(resolving)

    def _is_resolved(self, resolving: _Resolving) -> bool:
        unanswered, is_complete = self._unanswered(resolving)
        return is_complete and not unanswered

    # fault point: resolution.unanswered
    def _unanswered(self, resolving: _Resolving) -> tuple[list[int], bool]:
        """Return the participants that have yet to commit the outcome, and whether all of them could be located."""
        found: list[int] = []
        is_complete = True
        answered = resolving.answered
        for joined in resolving.transaction.joined.values():
            if joined.id not in answered:
                located = self._routes.locate(joined)
                is_complete &= located is not None
                if located and joined.id not in located:
                    spans = [span[1:] for span in resolving.spans if span[0] == joined.topic_id]
                    located = still_needed(self._routes, joined, located, spans)
                found += [one for one in located or () if one != LOST and one not in answered]
        return found, is_complete

    def _send(self, due: Iterable[_Resolving]) -> None:
        requests: dict[int, Resolve] = {}
        for resolving in due:
            resolving.passes = 0
            unanswered, is_complete = self._unanswered(resolving)
            if is_complete and not unanswered:
                self._finish(resolving)
            for participant in unanswered:
                request = requests.get(participant)
                if request is None:
                    request = requests[participant] = Resolve(participant, self._shard, [], [])
                is_committed = resolving.transaction.state is State.COMMITTED
                (request.committed if is_committed else request.aborted).extend(resolving.keys)
        for request in requests.values():
            self._routes.send(request)

    def _finish(self, resolving: _Resolving) -> None:
        del self._resolving[resolving.transaction.key]
        self._deletions += resolving.keys
        if resolving.done is not None:
            resolving.done()

    def _arm(self) -> None:
        if self._timer is None:
            self._has_committed = False
            self._timer = self._scheduler.call_later(RETRY_MS, self._pass)

    def _pass(self) -> None:
        self._timer = None
        self._deferred_passes += 1
        # Another commit is likely to follow a recent one, and would have to wait for the flush of these records.
        if (
            not (self._has_committed or self._is_committing())
            or self._deferred_passes >= MAX_DEFERRED_PERIODS
            or max(len(self._unrecorded), len(self._deletions)) > CARRIED_RECORDS
        ):
            self._write_records()
        due = []
        for resolving in self._resolving.values():
            resolving.passes += 1
            if resolving.passes > (COMMIT_RETRY_PASSES if resolving.done is None else 1):
                due.append(resolving)
        self._send([*due, *self._begin_resolving()])
        if self.outcomes and self._store.failure is None:
            self._arm()

    def _begin_resolving(self) -> Iterable[_Resolving]:
        """Group the transactions whose COMMITTED records have been committed since the last pass."""
        begun: dict[tuple[Scope, ...], _Resolving] = {}
        # Polled, because waiting for the record would start a flush that the next commit might have to wait for.
        durable_lsn = self._store.durable_lsn if self._recorded else 0
        while self._recorded and self._recorded[0][0] <= durable_lsn:
            for transaction in self._recorded.popleft()[1]:
                key, participants = transaction.key, tuple(transaction.joined.values())
                if participants in begun:
                    begun[participants].keys.append(key)
                else:
                    begun[participants] = self._resolving[key] = _Resolving(transaction, [key], None, set())
        return begun.values()

    def _write_records(self) -> None:
        if not (self._unrecorded or self._deletions) or not self._store.takes():
            return
        ops, transactions = self.take_records(BATCH_RECORDS)
        try:
            self.recorded(transactions, self._store.apply(ops, lazily=True).lsn)
        except StoreFailed:
            return  # The next coordinator continues from the records that it finds.
        if self._unrecorded or self._deletions:
            self._scheduler.call_soon(self._write_records)
