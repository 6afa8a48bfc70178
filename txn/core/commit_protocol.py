"""The coordinator's side of the commit and the abort of a transaction. See docs/design.md, "Commit protocol".

A commit writes the PREPARING record, which lists the participants and the terms in which they joined, and sends Prepare
to all of them at the same time. The transaction is committed as soon as that record is committed and all have voted yes
(T1). A commit therefore takes one flush delay for any number of partitions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial

from storage.io.clock import Scheduler
from storage.io.histogram import stopwatch
from txn import keys
from txn.core.identities import unavailable
from txn.core.resolution import Resolution
from txn.core.routes import Routes
from txn.core.stats import TransactionStats
from txn.core.votes import Votes
from txn.messages import Query, SendToParticipant, Status
from txn.retry import Ops, apply_with_retry
from txn.store import MetaStore, Op, Put, StoreFailed
from txn.transaction import AbortCause, State, Transaction
from wire.errors import ErrorCode, KafkaError

Done = Callable[[KafkaError | None], None]
"""Called once: with None when the outcome is durable, or with the error for the client."""
RefusedOps = Callable[[], Sequence[Op]]
"""Returns the store operations that correct the transactional id's record if a commit ends in an abort."""


class CommitProtocol:
    """Commits or aborts the transactions of one shard, and tells their participants."""

    def __init__(
        self,
        store: MetaStore,
        scheduler: Scheduler,
        routes: Routes,
        shard: int,
        stats: TransactionStats | None = None,
    ) -> None:
        self.stats = stats or TransactionStats()
        self.committing: set[Transaction] = set()
        """Transactions between the start of their commit and their outcome."""
        self.votes = Votes(store, scheduler, routes)
        self.resolution = Resolution(store, scheduler, routes, shard, self.votes.is_waiting)
        self._store = store
        self._scheduler = scheduler
        self._in_doubt: set[keys.TxnKey] = set()
        """Transactions that a client may know as committed, although `resolution` does not have them yet."""

    # Commit.

    def commit(
        self, transaction: Transaction, with_ops: Sequence[Op], done: Done, *, refused_ops: RefusedOps
    ) -> None:
        """Run the parallel commit.

        A member of a multi-producer transaction stops at PREPARED, which makes nothing visible (T10).

        Args:
            with_ops: Written atomically with the PREPARING record, such as the producer's next epoch.
            done: Gets TRANSACTION_ABORTABLE if a participant may have lost writes, and the transaction was aborted.
                After COORDINATOR_NOT_AVAILABLE, the next coordinator decides.
            refused_ops: Written with the ABORTED record if the commit fails. They must undo the success that
                `with_ops` recorded, or after a crash a retried EndTxn would report a commit that no reader sees.
        """
        transaction.move(State.PREPARING)
        self.committing.add(transaction)
        decide = partial(self._decide, transaction, done, refused_ops, stopwatch())
        batch, earlier = self.resolution.take_records()
        batch.append(Put(keys.txn(transaction.key), transaction.header()))
        batch += with_ops

        def applied(lsn: int) -> None:
            self.resolution.recorded(earlier, lsn)
            self.votes.collect(transaction, lsn, decide)

        self._apply(batch, applied, done, lazily=True)

    def _decide(
        self,
        transaction: Transaction,
        done: Done,
        refused_ops: RefusedOps,
        started: float | None,
        error: KafkaError | None,
    ) -> None:
        if error is None:
            if transaction.membership is not None:
                transaction.move(State.PREPARED)
            else:
                self.finish_commit(transaction)
                if started is not None:
                    self.stats.commit_latency.observe(stopwatch() - started)
            done(None)
        elif error.code is ErrorCode.transaction_abortable:
            transaction.abort_cause = AbortCause.WRITE_FAILED
            self.abort(transaction, refused_ops(), lambda failure: done(failure or error))
        else:
            done(error)

    def finish_commit(self, transaction: Transaction, recorded: Callable[[], None] = lambda: None) -> None:
        """Finish a durably decided commit: make its records and offsets visible.

        Nothing waits for the COMMITTED record. If it is lost, the next coordinator reaches the same outcome (T1).

        Args:
            recorded: For a member of a multi-producer transaction: called when the store has taken its COMMITTED
                record, or has failed.
        """
        transaction.move(State.COMMITTED)
        transaction.finalized_ms = self._scheduler.now_ms()
        if transaction.membership is None:
            self.resolution.committed(transaction)
            self._finished(transaction)
        else:
            self._record_member(transaction, recorded)

    def _record_member(self, transaction: Transaction, recorded: Callable[[], None]) -> None:
        """A member's COMMITTED record must precede the deletion of the record that decided it."""
        self._in_doubt.add(transaction.key)
        batch = [Put(keys.txn(transaction.key), transaction.header())]

        def applied(lsn: int) -> None:
            self.resolution.committed(transaction, lsn)
            self._finished(transaction)
            recorded()

        self._apply(batch, applied, lambda _: recorded(), lazily=True)

    def _finished(self, transaction: Transaction) -> None:
        self.committing.discard(transaction)
        self._in_doubt.discard(transaction.key)
        self.stats.finished(transaction)

    # Abort.

    def fence(self, transaction: Transaction, done: Done) -> None:
        """Keep the transaction open, but reject its writes from the time `done` is called (KIP-939)."""
        self.votes.collect(transaction, self._store.lsn, done)

    def abort(self, transaction: Transaction, with_ops: Sequence[Op], done: Done) -> None:
        """Abort a transaction. Calls `done` once ABORTED is committed in the shard and in all participants.

        Under transactions v1, the producer's next writes could otherwise join this transaction at a participant.
        """
        # A replicated record can only be lost in a way that aborts such a transaction anyway. Its participants are
        # therefore told without waiting for the flush, and the abort takes one flush delay.
        is_final_when_replicated = transaction.state is State.OPEN and not transaction.durable
        transaction.move(State.ABORTED)
        transaction.finalized_ms = self._scheduler.now_ms()
        waiting = 2

        def arrived(error: Exception | None = None) -> None:
            nonlocal waiting
            waiting -= 1
            if error is not None and waiting >= 0:
                waiting = -1
                done(unavailable(error))
            elif not waiting:
                self._finished(transaction)
                done(None)

        def final(error: Exception | None) -> None:
            if error is None:
                self.resolution.aborted(transaction, arrived)
            else:
                arrived(error)

        def applied(lsn: int) -> None:
            self._store.when_durable(lsn, arrived)
            if is_final_when_replicated:
                self._store.when_replicated(final)
            else:
                self._store.when_durable(lsn, final)

        self._apply([Put(keys.txn(transaction.key), transaction.header()), *with_ops], applied, done)

    def _apply(self, ops: Ops, applied: Callable[[int], None], failed: Done, *, lazily: bool = False) -> None:
        """Apply a batch that contains a transaction's header."""
        self.stats.header_writes += 1
        apply_with_retry(self._store, self._scheduler, ops, applied, partial(self._failed, failed), lazily)

    def _failed(self, failed: Done, failure: StoreFailed) -> None:
        self.stats.failed_header_writes += 1
        failed(unavailable(failure))

    # Transactions of an earlier coordinator.

    def inherit(self, transactions: Iterable[Transaction]) -> None:
        """Note the loaded transactions that are not open. Each must then be passed to one of the next methods."""
        for transaction in transactions:
            if transaction.state is State.PREPARING:
                self.committing.add(transaction)
            if transaction.state is not State.PREPARING or transaction.membership is None:
                self._in_doubt.add(transaction.key)

    def recover(self, transaction: Transaction, done: Done, *, refused_ops: RefusedOps) -> None:
        """Decide a PREPARING transaction by sending Prepare again (T3). The arguments are those of `commit`."""
        decide = partial(self._decide, transaction, done, refused_ops, None)
        self.votes.collect(transaction, self._store.lsn, decide)

    def recover_committed(self, transaction: Transaction, lsn: int) -> None:
        """Resolve a transaction whose COMMITTED record is at or before `lsn`."""
        self._in_doubt.discard(transaction.key)
        self.resolution.committed(transaction, lsn)

    def recover_aborted(self, transaction: Transaction, done: Callable[[], None]) -> None:
        """Resolve a transaction whose ABORTED record is committed, and call `done` when all participants have it."""
        self._in_doubt.discard(transaction.key)
        if transaction.abort_cause is AbortCause.RECOVERY:
            self.stats.finished(transaction)
        self.resolution.aborted(transaction, done)

    # Queries.

    def on_query(self, query: Query, reply: SendToParticipant) -> None:
        """Answer after a barrier: a later coordinator may have decided, or begun, any of these transactions."""

        def confirmed(error: Exception | None) -> None:
            if error is None:
                reply(self.status(query))

        self._store.when_replicated(confirmed)

    def status(self, query: Query) -> Status:
        """Return the state of each transaction in `query`.

        A commit that this coordinator has begun but not finished is reported as undecided, because no client can have
        seen its outcome.
        """
        status = Status(query.participant, query.term, query.number, [], [], [])
        for key in query.keys:
            is_committed = self.resolution.outcomes.get(key)
            if is_committed is not None:
                (status.committed if is_committed else status.aborted).append(key)
            elif key in self._in_doubt:
                continue
            elif self._store.get(keys.txn(key)) is not None:
                status.undecided.append(key)
            else:
                # The record exists from before the first Join is answered until all participants have the outcome.
                status.aborted.append(key)
        return status
