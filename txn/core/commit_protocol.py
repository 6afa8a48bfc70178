"""The parallel commit and the abort of a transaction. See docs/design.md, "Commit protocol".

A commit flushes the PREPARING record, which lists all written positions, while every participating range flushes
its data. The transaction is committed as soon as all of these are durable (T1). A commit therefore takes one flush
delay for any number of partitions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from storage.io.clock import Scheduler
from storage.io.histogram import stopwatch
from txn import keys
from txn.core.identities import unavailable
from txn.core.offsets import GroupOffsets
from txn.core.stats import TransactionStats
from txn.retry import Ops, apply_with_retry
from txn.store import MetaStore, Op, Put, StoreFailed
from txn.transaction import STATES, AbortCause, State, Transaction
from wire.errors import ErrorCode, KafkaError

Done = Callable[[KafkaError | None], None]
"""Called once: with None when the outcome is durable and visible, or with the error for the client."""
RefusedOps = Callable[[], Sequence[Op]]
"""Returns the store operations that correct the transactional id's record if a commit ends in an abort."""


class Collector(Protocol):
    """Receives finished transactions for resolution."""

    def finished(self, transaction: Transaction) -> None: ...


class Participants(Protocol):
    """The ranges that a transaction wrote to, on this node or on others."""

    def close(self, transaction: Transaction, done: Done, *, commit: bool) -> None:
        """Stop accepting the transaction's writes.

        Calls `done(None)`, possibly synchronously, once `transaction.writes` is complete, or `done(error)` if the
        transaction cannot commit.
        """
        ...

    def when_writes_durable(self, transaction: Transaction, done: Callable[[Exception | None], None]) -> None:
        """Call `done(None)` when all of the transaction's writes are durable, or `done(error)` if any was lost."""
        ...

    def decided(self, transaction: Transaction) -> None:
        """Make the transaction's outcome visible to readers."""
        ...


class CommitProtocol:
    """Commits or aborts transactions and makes the outcome visible. It keeps no per-transaction state."""

    def __init__(
        self,
        store: MetaStore,
        scheduler: Scheduler,
        offsets: GroupOffsets,
        settlement: Collector,
        participants: Participants,
        stats: TransactionStats | None = None,
    ) -> None:
        self.stats = stats or TransactionStats()
        self.committing: set[Transaction] = set()
        """Transactions between the start of their commit and their outcome."""
        self._store = store
        self._scheduler = scheduler
        self._offsets = offsets
        self._settlement = settlement
        self._participants = participants

    def commit(
        self, transaction: Transaction, with_ops: Sequence[Op], done: Done, *, refused_ops: RefusedOps
    ) -> None:
        """Run the parallel commit and make the transaction visible.

        Args:
            with_ops: Written atomically with the PREPARING record, such as the producer's next epoch.
            refused_ops: Written with the ABORTED record if the commit fails. They must undo the success that
                `with_ops` recorded, or after a crash a retried EndTxn would report a commit that no reader sees.
        """
        started = stopwatch()

        def prepared(error: KafkaError | None) -> None:
            if error is None:
                self.finish_commit(transaction)
                self.stats.commit_latency.observe(stopwatch() - started)
            done(error)

        self._prepare(transaction, with_ops, prepared, refused_ops)

    def vote(
        self, transaction: Transaction, with_ops: Sequence[Op], done: Done, *, refused_ops: RefusedOps
    ) -> None:
        """Run the commit up to PREPARED: a durable vote in a multi-producer transaction, not yet visible (T10)."""

        def prepared(error: KafkaError | None) -> None:
            if error is None:
                transaction.move(State.PREPARED)
            done(error)

        self._prepare(transaction, with_ops, prepared, refused_ops)

    # fault point: commit.prepare
    def _prepare(
        self, transaction: Transaction, with_ops: Sequence[Op], done: Done, refused_ops: RefusedOps
    ) -> None:
        """Run the parallel step. Calls `done(None)` when T1 holds, or `done(error)`."""

        def closed(error: KafkaError | None) -> None:
            if error is not None:
                self._record_abort(transaction, refused_ops(), lambda failure: done(failure or error))
            else:
                self._prepare_closed(transaction, with_ops, done, refused_ops)

        self._participants.close(transaction, closed, commit=True)

    def _prepare_closed(
        self, transaction: Transaction, with_ops: Sequence[Op], done: Done, refused_ops: RefusedOps
    ) -> None:
        transaction.move(State.PREPARING)
        self.committing.add(transaction)
        batch: list[Op] = [Put(keys.txn(transaction.key), transaction.header())]
        for op in transaction.write_ops():
            batch.append(Put(keys.txn_op(transaction.key, transaction.op_count), op))
            transaction.op_count += 1
        waiting = 2
        store_error: Exception | None = None
        log_error: Exception | None = None

        def arrived() -> None:
            nonlocal waiting
            waiting -= 1
            if waiting:
                return
            if store_error is not None:
                # The store has failed, so the outcome is unknown until recovery decides it (T3).
                done(unavailable(store_error))
            elif log_error is not None:
                self._refused(transaction, log_error, done, refused_ops)
            else:
                done(None)

        def store_durable(error: Exception | None) -> None:
            nonlocal store_error
            store_error = error
            arrived()

        def standing(error: Exception | None) -> None:
            nonlocal log_error
            log_error = error
            arrived()

        def applied(lsn: int) -> None:
            # Start the store flush and the range flushes in the same iteration, so that they run in parallel.
            self._store.when_durable(lsn, store_durable)
            self._participants.when_writes_durable(transaction, standing)

        self._apply([*batch, *with_ops], applied, lambda failure: done(unavailable(failure)))

    def resolve_prepared(self, transaction: Transaction, done: Done, *, refused_ops: RefusedOps) -> None:
        """Decide a transaction that an earlier coordinator left in PREPARING, by checking its positions (T1).

        A member of an undecided multi-producer transaction moves to PREPARED instead of COMMITTED.
        """
        self.committing.add(transaction)

        def standing(error: Exception | None) -> None:
            if error is not None:
                self._refused(transaction, error, done, refused_ops)
                return
            if transaction.membership is None:
                self.finish_commit(transaction)
            else:
                transaction.move(State.PREPARED)
            done(None)

        self._participants.when_writes_durable(transaction, standing)

    def undecided(self, transactions: Iterable[keys.TxnKey], *, term: int) -> list[keys.TxnKey]:
        """Return the transactions for which no client can have received a commit or abort response yet.

        Args:
            term: The Raft term of this coordinator.
        """
        committing = {transaction.key: transaction.state for transaction in self.committing}

        def is_undecided(key: keys.TxnKey) -> bool:
            # The header lags behind the state in memory while its write is being retried.
            state = committing.get(key)
            if state is None and (header := self._store.get(keys.txn(key))) is not None:
                state = STATES[header.value["state"]]
            if state is State.PREPARING:
                # An earlier coordinator may have acknowledged the commit.
                return keys.term_of(key[2]) == term
            return state in (State.OPEN, State.PREPARED)

        return list(filter(is_undecided, transactions))

    def fence(self, transaction: Transaction, done: Done) -> None:
        """Keep the transaction open, but reject its writes from the time `done` is called (KIP-939)."""
        self._participants.close(transaction, done, commit=False)

    def abort(self, transaction: Transaction, with_ops: Sequence[Op], done: Done) -> None:
        """Abort a transaction. Calls `done` once ABORTED is durable and the participants reject its writes."""
        if transaction.durable:
            # Record first, then close. If the record is lost, a durable transaction must be able to continue.
            def closed(error: KafkaError | None) -> None:
                self.expose(transaction)
                done(error)

            def recorded(failure: KafkaError | None) -> None:
                if failure is not None:
                    done(failure)
                else:
                    self._participants.close(transaction, closed, commit=False)

            self._record(transaction, with_ops, recorded)
            return
        waiting = 2
        failure: KafkaError | None = None

        def arrived(error: KafkaError | None) -> None:
            nonlocal waiting, failure
            failure = failure or error
            waiting -= 1
            if not waiting:
                if failure is None:
                    self.expose(transaction)
                done(failure)

        self._record(transaction, with_ops, arrived)
        self._participants.close(transaction, arrived, commit=False)

    def _record_abort(self, transaction: Transaction, with_ops: Sequence[Op], done: Done) -> None:
        """Abort a transaction whose participants are already closed."""
        transaction.abort_cause = AbortCause.WRITE_FAILED

        def recorded(failure: KafkaError | None) -> None:
            if failure is None:
                self.expose(transaction)
            done(failure)

        self._record(transaction, with_ops, recorded)

    def _record(self, transaction: Transaction, with_ops: Sequence[Op], done: Done) -> None:
        """Write the ABORTED record and call `done` when it is durable."""
        transaction.move(State.ABORTED)
        transaction.finalized_ms = self._scheduler.now_ms()

        def applied(lsn: int) -> None:
            self._store.when_durable(
                lsn, lambda error: done(unavailable(error) if error is not None else None)
            )

        self._apply(
            [Put(keys.txn(transaction.key), transaction.header()), *with_ops],
            applied,
            lambda failure: done(unavailable(failure)),
        )

    def _apply(
        self,
        ops: Ops,
        applied: Callable[[int], None],
        failed: Callable[[StoreFailed], None],
        *,
        lazily: bool = False,
    ) -> None:
        """Apply a batch that contains a transaction's header."""

        def refused(failure: StoreFailed) -> None:
            self.stats.failed_header_writes += 1
            failed(failure)

        self.stats.header_writes += 1
        apply_with_retry(self._store, self._scheduler, ops, applied, refused, lazily=lazily)

    def finish_abort(self, transaction: Transaction) -> None:
        """Record and expose an abort that has already been decided durably elsewhere."""
        transaction.move(State.ABORTED)
        transaction.finalized_ms = self._scheduler.now_ms()
        self._apply_and_expose(transaction, [Put(keys.txn(transaction.key), transaction.header())])

    def _refused(
        self, transaction: Transaction, error: Exception, done: Done, refused_ops: RefusedOps
    ) -> None:
        """Abort because a participant lost writes or failed to flush, so T1 can never hold."""

        def recorded(failure: KafkaError | None) -> None:
            done(
                failure
                or KafkaError(
                    ErrorCode.kafka_storage_error, f"the commit failed because its data was lost: {error}"
                )
            )

        self._record_abort(transaction, refused_ops(), recorded)

    def finish_commit(self, transaction: Transaction) -> None:
        """Finish a durably decided commit: write COMMITTED, commit its offsets and make its records visible."""
        transaction.move(State.COMMITTED)
        now_ms = transaction.finalized_ms = self._scheduler.now_ms()

        def batch() -> list[Op]:
            # Built for each attempt, because deleting a topic removes its offsets from the transaction.
            ops: list[Op] = [Put(keys.txn(transaction.key), transaction.header())]
            for group_id, offsets in transaction.offsets.items():
                ops += self._offsets.put_ops(group_id, offsets, now_ms)
            return ops

        # Do not wait for this write. If it is lost, recovery reaches the same outcome from PREPARING (T1).
        self._apply_and_expose(transaction, batch)

    def _apply_and_expose(self, transaction: Transaction, ops: Ops) -> None:
        def applied(_: object) -> None:
            self.expose(transaction)

        # Expose the outcome even if the write fails, because a new coordinator would reach the same one.
        self._apply(ops, applied, applied, lazily=True)

    def expose(self, transaction: Transaction) -> None:
        """Make the outcome visible, release the pending offsets and queue the transaction for resolution."""
        self._participants.decided(transaction)
        self._offsets.release(transaction)
        self._settlement.finished(transaction)
        self.committing.discard(transaction)
        self.stats.finished(transaction)
