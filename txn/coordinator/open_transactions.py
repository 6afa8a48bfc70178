"""Open transactions: how they begin, time out and are aborted by an administrator.

A transaction past its deadline is aborted and its producer fenced (T9). Deadlines come from a sorted index in
memory. A request that arrives while its transactional id is busy waits (T6).
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from storage.io.clock import Scheduler, Timer
from storage.io.histogram import stopwatch
from txn import keys
from txn.core.commit_protocol import CommitProtocol
from txn.core.identities import Identities, Reply, unavailable
from txn.core.node import NodeTotals, TxnConfig
from txn.retry import AGAIN_MS
from txn.store import MetaStore, Put, StoreFailed
from txn.transaction import NEVER_MS, AbortCause, LastEnd, State, Transaction, TransactionalId
from wire.errors import ErrorCode, KafkaError

MAX_TIMER_MS = 60_000

SPARE_SEQS: Final = 1 << 20
"""A term ends with this many txn_seqs left, far more than transactions can begin until it has ended."""


class OpenTransactions:
    """Tracks the open transactions. Each `reply` is called exactly once, synchronously or later."""

    def __init__(
        self,
        store: MetaStore,
        scheduler: Scheduler,
        identities: Identities,
        ending: CommitProtocol,
        config: TxnConfig,
        *,
        seqs: range,
        totals: NodeTotals,
    ) -> None:
        self._store = store
        self._scheduler = scheduler
        self._ids = identities
        self._ending = ending
        self._max_open = config.max_open_transactions
        self._max_open_per_owner = config.max_open_transactions_per_principal
        self._totals = totals
        self.by_owner: Counter[str] = Counter()
        """The number of open transactions of each authenticated principal."""
        self._charged_to: dict[str, str] = {}
        """By transactional id. An id may change its owner while its transaction is open."""
        self.forget_member: Callable[[Transaction], None] = lambda _: None
        """Called with each aborted transaction, to remove it from its multi-producer transaction if it has one."""
        self.by_deadline: list[tuple[int, int, Transaction]] = []
        """The transactions that are open or ending, each after its deadline and its txn_seq. Sorted."""
        self.end_term: Callable[[], None] = lambda: None
        """Called once, when the term's txn_seqs are about to run out. A later term has new ones."""
        self._next_seq = seqs.start
        self._end_seq = seqs.stop
        self._timer: Timer | None = None
        self._timer_at_ms = 0

    def restore(self) -> None:
        """Index the open transactions of the restored ids and start the deadline timer."""
        for held in self._ids:
            if held.open is not None:
                self.by_deadline.append((held.open.deadline_ms, held.open.txn_seq, held.open))
                if held.owner:
                    self._charge(held)
        self.by_deadline.sort()
        self._arm_timer()

    @property
    def count(self) -> int:
        """The number of transactions that are open or ending."""
        return len(self.by_deadline)

    def __iter__(self) -> Iterator[Transaction]:
        """Iterate over the open transactions in deadline order."""
        return iter([one for _, _, one in self.by_deadline if one.state is State.OPEN])

    def queue_if_busy(self, name: str, call: Callable[..., None], *args: Any) -> bool:
        """If the id is busy, queue `call(*args)` to run afterwards and return True."""
        held = self._ids.get(name)
        if held is None or not held.busy:
            return False
        held.waiting.append(partial(call, *args))
        return True

    def begin(self, held: TransactionalId) -> Transaction:
        """Begin a transaction for an id that has none. Raises KafkaError with POLICY_VIOLATION at a limit."""
        txn_seq = self._next_seq
        if txn_seq >= self._end_seq:
            # The next number would name another term or shard, whose coordinator would call the transaction aborted.
            raise KafkaError(
                ErrorCode.policy_violation, "the coordinator shard has used up its transaction numbers"
            )
        if self._totals.open_transactions() >= self._max_open:
            raise KafkaError(
                ErrorCode.policy_violation,
                f"this broker has reached its limit of {self._max_open} open transactions",
            )
        if held.owner:
            if self._totals.open_transactions_of(held.owner) >= self._max_open_per_owner:
                raise KafkaError(
                    ErrorCode.policy_violation,
                    f"{held.owner} has its limit of {self._max_open_per_owner} transactions open",
                )
            self._charge(held)
        now_ms = self._scheduler.now_ms()
        deadline_ms = NEVER_MS if held.two_phase else now_ms + held.timeout_ms
        transaction = held.open = Transaction(
            held.name, held.producer_id, held.epoch, txn_seq, now_ms, deadline_ms, durable=held.durable
        )
        self._next_seq = txn_seq + 1
        if self._end_seq - self._next_seq == SPARE_SEQS:
            self.end_term()
        insort(self.by_deadline, (deadline_ms, txn_seq, transaction))
        if self._timer is None or deadline_ms < self._timer_at_ms:
            self._arm_timer()
        return transaction

    def postpone(self, transaction: Transaction, deadline_ms: int) -> None:
        """Move the deadline of an open transaction, unless it is later already. Stores nothing."""
        if deadline_ms > transaction.deadline_ms:
            self._remove(transaction)
            transaction.deadline_ms = deadline_ms
            insort(self.by_deadline, (deadline_ms, transaction.txn_seq, transaction))

    def _remove(self, transaction: Transaction) -> None:
        position = bisect_left(self.by_deadline, (transaction.deadline_ms, transaction.txn_seq))
        assert self.by_deadline[position][2] is transaction
        del self.by_deadline[position]

    def _charge(self, held: TransactionalId) -> None:
        self._charged_to[held.name] = held.owner
        self.by_owner[held.owner] += 1

    def store_header(self, transaction: Transaction) -> None:
        """Write the transaction's current header. Raises KafkaError with COORDINATOR_NOT_AVAILABLE."""
        try:
            self._store.apply([Put(keys.txn(transaction.key), transaction.header())], lazily=True)
        except StoreFailed as failure:
            raise unavailable(failure) from failure

    def abort(self, held: TransactionalId, transaction: Transaction, reply: Reply) -> None:
        """Abort the transaction and store the id's record with it. Other requests wait until that is durable."""

        def done(error: KafkaError | None) -> None:
            self.closed(held)
            reply(error)

        held.busy = True
        self.forget_member(transaction)
        self._ending.abort(transaction, self._ids.record_ops(held), done)

    def closed(self, held: TransactionalId) -> None:
        """Clear the id's finished transaction and resume its waiting requests."""
        assert held.open is not None
        self._remove(held.open)
        held.open = None
        if held.name in self._charged_to:
            owner = self._charged_to.pop(held.name)
            self.by_owner[owner] -= 1
            if not self.by_owner[owner]:
                del self.by_owner[owner]
        self._ids.release(held)

    # -- timeouts and forced aborts

    def expire(self) -> None:
        """Abort the transactions that are past their deadline and bump their epochs, as Kafka does (T9)."""
        self._timer = None
        now_ms = self._scheduler.now_ms()
        if not self._store.takes():
            self._timer_at_ms = now_ms + AGAIN_MS
            self._timer = self._scheduler.call_later(AGAIN_MS, self.expire)
            return
        started = stopwatch()
        due = self.by_deadline[: bisect_left(self.by_deadline, (now_ms + 1,))]
        self._ending.stats.index_query_latency.observe(stopwatch() - started)
        for _, _, transaction in due:
            held = self._ids.get(transaction.transactional_id)
            if held is not None and held.open is transaction and not held.busy:  # or it is already ending
                self._fence(held, transaction, AbortCause.TIMEOUT, _ignore_result)
        self._arm_timer()

    def _fence(
        self, held: TransactionalId, transaction: Transaction, cause: AbortCause, reply: Reply
    ) -> None:
        """Bump the epoch to fence the producer, and abort its transaction."""
        # Not the epoch of the transaction: if that was kept (KIP-939), its producer is fenced and must stay so.
        held.last_end = LastEnd(held.producer_id, held.epoch, False)
        self._ids.bump(held)
        transaction.abort_cause = cause
        self.abort(held, transaction, reply)

    def abort_by_administrator(self, key: keys.TxnKey, reply: Reply) -> None:
        """Abort a transaction as if it had timed out (WriteTxnMarkers; KIP-664).

        The request may be late or repeated, so it names the transaction: its producer may have begun another.

        Errors: INVALID_TXN_STATE if the transaction is not open, and COORDINATOR_NOT_AVAILABLE.
        """
        transaction = next((one for _, _, one in self.by_deadline if one.key == key), None)
        held = self._ids.get(transaction.transactional_id) if transaction is not None else None
        if transaction is None or held is None:
            reply(KafkaError(ErrorCode.invalid_txn_state, f"the transaction of producer {key[0]} has ended"))
        elif held.busy:
            held.waiting.append(partial(self.abort_by_administrator, key, reply))
        else:
            self._fence(held, transaction, AbortCause.ADMIN, reply)

    def _arm_timer(self) -> None:
        """Set one timer for the earliest deadline, capped at a minute in case the wall clock jumps."""
        started = stopwatch()
        first_ms = next((at_ms for at_ms, _, one in self.by_deadline if one.state is State.OPEN), NEVER_MS)
        self._ending.stats.index_query_latency.observe(stopwatch() - started)
        if first_ms == NEVER_MS:
            return
        now_ms = self._scheduler.now_ms()
        delay_ms = min(max(first_ms - now_ms, 0) + 1, MAX_TIMER_MS)
        if self._timer is not None:
            if self._timer_at_ms <= now_ms + delay_ms:
                return
            self._timer.cancel()
        self._timer_at_ms = now_ms + delay_ms
        self._timer = self._scheduler.call_later(delay_ms, self.expire)


def _ignore_result(_: KafkaError | None) -> None:
    """No client waits for a timeout abort, and the store reports its own failure."""
