"""The coordinator's side of commit, abort and resolution. No I/O. See docs/design.md, "Commit protocol".

A commit passes through lists, and each stage handles all transactions that have reached it:

1. `commit` adds the PREPARING change to the journal.
2. `_prepare` sends Prepare to the participants while the journal flushes, so both take one flush delay together.
3. `_decide` commits the transactions whose record is durable and whose participants have all voted yes (T1), and
   answers their clients. If the COMMITTED change is lost, the next coordinator reaches the same outcome.
4. `_tick` sends Resolve once the COMMITTED change is durable. A participant forgets its vote then (T4).
5. The record is deleted when all participants have answered.

An abort goes straight to Resolve.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from storage.io.clock import Scheduler
from storage.io.histogram import stopwatch
from txn.core.fanout import LOST, Fanout, by_participant
from txn.core.journal import Journal, unless_failed
from txn.core.node import Node
from txn.core.table import ABORTS_PER_STEP, TransactionTable
from txn.messages import (
    MAX_DEFERRED_PERIODS,
    RETRY_MS,
    VETO,
    Committed,
    Prepare,
    Query,
    Resolve,
    Resolved,
    Scope,
    SendToParticipant,
    Status,
    Vote,
)
from txn.records import Change, State, Waived
from txn.transaction import (
    ABORTED,
    COMMITTED,
    OPEN,
    PREPARED,
    PREPARING,
    AbortCause,
    Identity,
    IdentityReply,
    Transaction,
    TransactionalId,
    may_have_lost,
    move,
)
from wire.errors import ErrorCode, KafkaError

ABORT_RETRY_PERIODS: Final = 2
"""Each repeated Resolve of an abort costs its participant a flush."""
COMMIT_RETRY_PERIODS: Final = MAX_DEFERRED_PERIODS + 1
"""A participant defers the Outcomes entry of a commit, and its flush."""

_MAY_HAVE_LOST: Final = (
    "a partition may have lost writes of this transaction, because several replicas failed"
)


class CommitProtocol:
    """Commits or aborts transactions, and tells their participants.

    A transaction ends when its `Transaction.reply` is called. Its id is busy from `commit` or `abort` until then.

    Attributes:
        on_abort: Called with each transaction that is being aborted.
    """

    def __init__(self, journal: Journal, scheduler: Scheduler, node: Node, table: TransactionTable) -> None:
        self.on_abort: Callable[[Transaction], None] = lambda _: None
        self.is_paused = False
        self._journal = journal
        self._scheduler = scheduler
        self._routes = routes = node.routes
        self._stats = node.stats
        self._table = table
        self._unprepared: list[Transaction] = []
        self._votes = Fanout(routes, Prepare, 1, self._on_voted, self._on_voter_gone)
        self._voted: list[Transaction] = []
        self._unresolved: deque[tuple[int, list[Transaction]]] = deque()
        """Committed transactions, after the position of their COMMITTED change."""
        self._commits = Fanout(routes, partial(Resolve, committed=True), COMMIT_RETRY_PERIODS, table.delete)
        self._aborts = Fanout(
            routes, partial(Resolve, committed=False), ABORT_RETRY_PERIODS, self._on_aborts_resolved
        )
        self._unanswered_aborts: set[Transaction] = set()
        self._is_ticking = False
        table.on_deadline = self._on_deadline

    # Commit.

    def commit(self, transaction: Transaction, held: TransactionalId, reply: IdentityReply) -> None:
        """Run the parallel commit of an OPEN transaction. The id's record is stored together with PREPARING.

        A member of a multi-producer transaction stops at PREPARED, which makes nothing visible (T10).

        Args:
            reply: Gets the id's identity. If the transaction is aborted instead, it gets TRANSACTION_ABORTABLE because
                a participant may have lost writes, or PRODUCER_FENCED because of `force_abort`.
        """
        held.busy = True
        transaction.reply, transaction.commit_began_s = reply, stopwatch()
        transaction.lsn = self._journal.add(move((transaction,), OPEN, PREPARING), held.record())
        if not self._unprepared:
            self._journal.in_next_step(self._prepare)
        self._unprepared.append(transaction)

    def _prepare(self) -> None:
        transactions, self._unprepared = self._unprepared, []
        self._stats.header_writes += len(transactions)
        self._journal.when_durable(transactions[-1].lsn, self._decide)
        self.collect_votes([one for one in transactions if one.state is PREPARING])

    def collect_votes(self, transactions: list[Transaction]) -> None:
        """Send Prepare. An OPEN transaction is only closed to writes by that, and gets its reply (KIP-939)."""
        self._start_ticking()
        self._votes.start(transactions)

    def on_vote(self, vote: Vote) -> None:
        if may_have_lost(vote.joined.term, vote.loss_term):
            for transaction in self._votes.pending(vote.joined, vote.keys):
                if vote.loss_term == VETO:
                    self._on_voted_no(
                        transaction, "a share group has refused acknowledgements of this transaction"
                    )
                elif not transaction.durable:
                    self._on_voted_no(transaction)
        self._votes.answer(vote.joined, vote.span, vote.keys)

    def _on_voted_no(self, transaction: Transaction, message: str = _MAY_HAVE_LOST) -> None:
        if transaction.state is PREPARING:
            transaction.error = KafkaError(ErrorCode.transaction_abortable, message)
            if transaction.holder is not None:
                transaction.holder.commit_failed()
            self.abort(transaction, transaction.holder, AbortCause.WRITE_FAILED, transaction.reply)

    # fault point: commit-protocol.voter-gone
    def _on_voter_gone(self, transaction: Transaction, joined: Scope, is_lost: bool) -> None:
        if is_lost:
            self._on_voted_no(transaction)
        elif transaction.state is PREPARING:
            # The decision waits for the waiver, because a later coordinator could still get a no from that range.
            del transaction.joined[joined.id]
            transaction.lsn = self._journal.add(Waived(transaction.key, joined.id))
            self._journal.when_durable(transaction.lsn, self._decide)

    # fault point: commit-protocol.voted
    def _on_voted(self, transactions: list[Transaction]) -> None:
        self._voted += transactions
        self._decide()

    def _decide(self, error: Exception | None = None) -> None:
        if error is not None or self.is_paused or not self._voted:
            return
        durable_lsn = self._journal.durable_lsn
        voted, self._voted = self._voted, []
        committed, ended = [], []
        for transaction in voted:
            if transaction.lsn > durable_lsn:
                self._voted.append(transaction)
            elif transaction.state is not ABORTED:
                ended.append(transaction)
                if transaction.state is OPEN:
                    continue
                if transaction.membership is None:
                    committed.append(transaction)
                else:
                    move((transaction,), PREPARING, PREPARED)
        if committed:
            self.publish(committed, PREPARING)
        self._end(ended)

    def publish(self, transactions: list[Transaction], expected: State) -> None:
        """Move transactions whose commit is durably decided to COMMITTED, and show them to their readers."""
        self._journal.add(move(transactions, expected, COMMITTED))
        self._stats.committed(transactions, self._scheduler.now_ms())
        self.resolve_commits(transactions)

    def resolve_commits(self, transactions: list[Transaction]) -> None:
        """Send Committed now, and Resolve when the journal has become durable up to its present end."""
        self._unresolved.append((self._journal.lsn, transactions))
        self._start_ticking()
        for joined, batch in by_participant(transactions).items():
            for participant in self._routes.locate(joined) or ():
                if participant != LOST:
                    self._routes.send(Committed(participant, list(batch)))

    def _end(self, transactions: list[Transaction]) -> None:
        """Answer the requests that wait for these transactions, and let their ids go on."""
        for transaction in transactions:
            held, reply = transaction.holder, transaction.reply
            transaction.reply = None
            if held is None:
                identity = Identity(*transaction.key[:2])
            elif transaction.state is OPEN:
                identity = Identity(held.producer_id, held.epoch, transaction.key[:2])
            else:
                identity = Identity(held.producer_id, held.epoch)
                self._table.detach(transaction, held)
            if held is not None:
                held.release()
            if reply is not None:
                reply(transaction.error or identity)

    def resume(self) -> None:
        """Clear `is_paused`, during which no transaction becomes COMMITTED or PREPARED by its votes."""
        self.is_paused = False
        self._decide()

    # Abort.

    def abort(
        self,
        transaction: Transaction,
        held: TransactionalId | None,
        cause: AbortCause,
        reply: IdentityReply | None,
    ) -> None:
        """Abort a transaction, and store the record of `held` together with ABORTED.

        Args:
            reply: Called when the outcome is committed in the journal and in all participants. Under transactions v1,
                the producer's next writes could otherwise join this transaction. See also `_stop_waiting`.
        """
        # A replicated change can only be lost in a way that aborts such a transaction anyway. Its participants are
        # therefore told without waiting for the flush, and the abort takes one flush delay.
        is_final_when_replicated = transaction.state is OPEN and not transaction.durable
        self._votes.cancel(transaction)
        self.on_abort(transaction)
        transaction.abort_cause, transaction.reply = cause, reply
        if transaction.holder is not None:
            transaction.holder.busy = True
        changes: list[Change] = [move((transaction,), transaction.state, ABORTED)]
        if held is not None:
            held.used_ms = self._scheduler.now_ms()
            changes.append(held.record())
        transaction.lsn = self._journal.add(*changes)
        self._stats.header_writes += 1
        resolve = unless_failed(self.resolve_aborts, [transaction])
        if is_final_when_replicated:
            self._journal.flush_now()
            self._journal.when_replicated(resolve)
        else:
            self._journal.when_durable(transaction.lsn, resolve)

    def force_abort(self, transaction: Transaction, cause: AbortCause) -> None:
        """Abort an id's open transaction and fence its producer (T9). It must not have `must_wait`."""
        held = transaction.holder
        assert held is not None
        if transaction.state is PREPARING:
            held.commit_failed()
        else:
            held.note_abort()
        # Under transactions v2, the commit has bumped the epoch already.
        if transaction.state is OPEN or held.began(transaction):
            held.bump()
        message = f"the broker has aborted the transaction of {held.name!r} ({cause})"
        transaction.error = KafkaError(ErrorCode.producer_fenced, message)
        self.abort(transaction, held, cause, transaction.reply)

    def _on_deadline(self, transaction: Transaction) -> None:
        held = transaction.holder
        if held is not None and transaction.state is OPEN:
            if held.busy:
                held.waiting.append(partial(self._on_deadline, transaction))
            else:
                self.force_abort(transaction, AbortCause.TIMEOUT)

    def resolve_aborts(self, transactions: list[Transaction]) -> None:
        """Send Resolve for ABORTED transactions that no later coordinator can commit."""
        for transaction in transactions:
            transaction.is_final = True
        self._unanswered_aborts.update(transactions)
        self._start_ticking()
        self._aborts.start(transactions)

    def on_resolved(self, message: Resolved) -> None:
        (self._commits if message.committed else self._aborts).answer(
            message.joined, message.span, message.keys
        )

    def _on_aborts_resolved(self, transactions: list[Transaction]) -> None:
        self._table.delete(transactions)
        for transaction in transactions:
            self._end_abort(transaction)

    # fault point: commit-protocol.stop-waiting
    def _stop_waiting(self, transaction: Transaction) -> None:
        """End an abort without the participants that do not answer. They still get Resolve when they return."""
        held = transaction.holder
        if held is not None and held.began(transaction):
            held.bump()  # Those participants may still accept writes of this epoch.
            transaction.lsn = self._journal.add(held.record())
        self._end_abort(transaction)

    # fault point: commit-protocol.end-abort
    def _end_abort(self, transaction: Transaction) -> None:
        if transaction in self._unanswered_aborts:
            self._unanswered_aborts.remove(transaction)
            self._stats.aborted(transaction, self._scheduler.now_ms())
            self._journal.when_durable(transaction.lsn, unless_failed(self._end, [transaction]))

    # Retries and resolution.

    def _start_ticking(self) -> None:
        if not self._is_ticking:
            self._is_ticking = True
            self._scheduler.call_later(RETRY_MS, self._tick)

    def _tick(self) -> None:
        self._is_ticking = False
        now_ms = self._scheduler.now_ms()
        overdue = [
            one
            for one in self._votes.retry()
            if one.deadline_ms <= now_ms and one.state is PREPARING and one.unanswered and not one.must_wait
        ]
        for one in overdue[:ABORTS_PER_STEP]:
            self.force_abort(one, AbortCause.TIMEOUT)
        for one in self._aborts.retry():
            if one.deadline_ms <= now_ms and one in self._unanswered_aborts:
                self._stop_waiting(one)
        self._commits.retry()
        # Polled, because waiting for the change would start a flush that the next commit might have to wait for.
        durable_lsn = self._journal.durable_lsn
        recorded: list[Transaction] = []
        while self._unresolved and self._unresolved[0][0] <= durable_lsn:
            recorded += self._unresolved.popleft()[1]
        self._commits.start(recorded)
        if self._unresolved or self._votes.waiting or self._aborts.waiting or self._commits.waiting:
            self._start_ticking()

    # Queries.

    def missing_votes(self, transaction: Transaction) -> list[Scope]:
        """Return the participants whose votes the transaction waits for."""
        return [one for one in transaction.joined.values() if self._votes.pending(one, (transaction.key,))]

    def on_query(self, query: Query, reply: SendToParticipant) -> None:
        """Answer after a barrier: a later coordinator may have decided, or begun, any of these transactions."""
        self._journal.when_replicated(lambda error: reply(self.status(query)) if error is None else None)

    def status(self, query: Query) -> Status:
        """Return the state of each transaction in `query`."""
        status = Status(query.participant, query.term, query.number, [], [], [])
        for key in query.keys:
            transaction = self._table.by_key.get(key)
            # The record exists from before the first Join is answered until all participants have the outcome.
            if transaction is None or transaction.is_final:
                status.aborted.append(key)
            elif transaction.state is COMMITTED:
                status.committed.append(key)
            elif not self.is_in_doubt(transaction):
                status.undecided.append(key)
        return status

    @staticmethod
    def is_in_doubt(transaction: Transaction) -> bool:
        """Return whether a client may know the transaction as committed, although this coordinator does not."""
        return transaction.is_inherited and transaction.state is PREPARING and transaction.membership is None
