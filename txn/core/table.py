"""The header records of a coordinator's transactions, by key and by deadline. No I/O."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from storage.io.clock import Scheduler, Timer
from storage.io.histogram import stopwatch
from txn import keys
from txn.core.journal import STALL_RETRY_MS, Journal
from txn.core.node import Node
from txn.ledger import Ledger, Resource
from txn.records import Deleted, Header
from txn.transaction import NEVER_MS, OPEN, Transaction, TransactionalId
from wire.errors import ErrorCode, KafkaError

MAX_TIMER_MS: Final = 60_000
"""The deadline timer fires at least this often, in case the wall clock jumps."""
ABORTS_PER_STEP: Final = 200
"""How many transactions the coordinator aborts at once of its own accord. Thousands would stall the event loop."""
SPARE_SEQS: Final = 1 << 20
"""The leader steps down when its term has this many txn_seqs left. They serve the requests that arrive meanwhile."""
SMALL_NAME_BYTES: Final = 2_048
"""Up to this `Transaction.name_bytes`, the limit on open transactions bounds their memory."""
_OPEN, _MEMORY = Resource.OPEN_TRANSACTIONS, Resource.TRANSACTION_MEMORY_BYTES


def _memory_bytes(name_bytes: int) -> int:
    return 1_024 + 8 * name_bytes


class TransactionTable:
    """Begins transactions, finds those that are past their deadline, and deletes their records.

    Attributes:
        by_key: Every transaction that has a record.
        by_deadline: (deadline, key, transaction) of those that are open or ending, sorted.
        on_deadline: Called with each open one that is past its deadline (T9).
        end_term: Makes the leader step down. Called once, at `SPARE_SEQS`, because the next term has new txn_seqs.
    """

    def __init__(self, journal: Journal, scheduler: Scheduler, node: Node, shards: range, term: int) -> None:
        self.by_key: dict[keys.TxnKey, Transaction] = {}
        self.by_deadline: list[tuple[int, keys.TxnKey, Transaction]] = []
        self.on_deadline: Callable[[Transaction], None] = lambda _: None
        self.end_term: Callable[[], None] = lambda: None
        self._journal = journal
        self._scheduler = scheduler
        self._node = node
        self._ledger = node.charges.ledger
        """Open transactions bypass `Charges` to save calls, so `close` gives them back."""
        self._first_seqs = {shard: keys.first_seq(shard, term) for shard in shards}
        self._seqs_of_term = len(keys.seqs_of_term(0, term))
        self._begun = 0
        self._timer: Timer | None = None
        self._timer_at_ms = NEVER_MS

    def __iter__(self) -> Iterator[Transaction]:
        """Iterate over the transactions that have a record."""
        return iter(list(self.by_key.values()))

    def next_txn_seq(self, shard: int) -> int:
        """Return a number above the txn_seq of all earlier transactions of the shard, and not above any later one."""
        return self._first_seqs[shard] + self._begun

    def begin(self, held: TransactionalId) -> Transaction:
        """Begin a transaction for an id that has none. Raises KafkaError with POLICY_VIOLATION at a limit."""
        if self._begun >= self._seqs_of_term:
            # The next number would name another term or shard, whose coordinator would call the transaction aborted.
            raise KafkaError(
                ErrorCode.policy_violation, "the coordinator shard has used up its transaction numbers"
            )
        if self._ledger.room(_OPEN, held.owner) < 1:
            self._ledger.check(_OPEN, held.owner)
        now_ms = self._scheduler.now_ms()
        deadline_ms = NEVER_MS if held.two_phase else now_ms + held.timeout_ms
        key = held.producer_id, held.epoch, self._first_seqs[held.shard] + self._begun
        self._begun += 1
        if self._seqs_of_term - self._begun == SPARE_SEQS:
            self.end_term()
        fields = key, held.name, now_ms, deadline_ms, held.durable
        transaction = self.by_key[key] = Transaction(*fields)
        self._journal.add(Header(*fields))
        self.attach(transaction, held)
        return transaction

    def check_memory(self, held: TransactionalId, name_bytes: int) -> None:
        """Raise KafkaError with POLICY_VIOLATION unless the id's transaction may grow to these `name_bytes`."""
        charged = (
            self._node.charges.of(_MEMORY, held.open.key).get(held.owner, 0) if held.open is not None else 0
        )
        self._ledger.check(_MEMORY, held.owner, _memory_bytes(name_bytes) - charged)

    def charge_memory(self, transaction: Transaction, owner: str) -> None:
        """Charge for a large transaction, or for a member, which outlives its vote, until its record is deleted."""
        if transaction.name_bytes > SMALL_NAME_BYTES or transaction.membership is not None:
            transaction.charged_bytes = _memory_bytes(transaction.name_bytes)
            self._node.charges.set(_MEMORY, transaction.key, {owner: transaction.charged_bytes})

    def close(self) -> None:
        for _, _, transaction in self.by_deadline:
            self._ledger.charge(_OPEN, transaction.owner, -1)
        self._ledger = Ledger()  # Callbacks of the ended term must not change the node's accounts.

    def attach(self, transaction: Transaction, held: TransactionalId) -> None:
        """Make this the id's open transaction."""
        held.open, transaction.holder = transaction, held
        transaction.owner = held.owner
        self._ledger.charge(_OPEN, held.owner, 1)
        insort(self.by_deadline, (transaction.deadline_ms, transaction.key, transaction))
        if transaction.deadline_ms < self._timer_at_ms:
            self._set_timer(transaction.deadline_ms)

    def detach(self, transaction: Transaction, held: TransactionalId) -> None:
        """Undo `attach` for a transaction that has ended."""
        held.open = transaction.holder = None
        self._ledger.charge(_OPEN, transaction.owner, -1)
        del self.by_deadline[bisect_left(self.by_deadline, (transaction.deadline_ms, transaction.key))]

    def set_deadline(self, transaction: Transaction, deadline_ms: int) -> None:
        """Change the deadline of an id's open transaction, in memory only."""
        held = transaction.holder
        assert held is not None
        self.detach(transaction, held)
        transaction.deadline_ms = deadline_ms
        self.attach(transaction, held)

    def delete(self, transactions: Iterable[Transaction]) -> None:
        """Delete the records of transactions that all their participants have resolved."""
        deleted = [one.key for one in transactions]
        for key in deleted:
            if self.by_key.pop(key).charged_bytes:
                self._node.charges.set(_MEMORY, key, {})
        self._journal.add(Deleted(deleted))

    def _set_timer(self, at_ms: int) -> None:
        if self._timer is not None:
            self._timer.cancel()
        now_ms = self._scheduler.now_ms()
        delay_ms = min(max(at_ms - now_ms, 0) + 1, MAX_TIMER_MS)
        self._timer_at_ms = min(at_ms, now_ms + delay_ms)
        self._timer = self._scheduler.call_later(delay_ms, self._expire)

    def _expire(self) -> None:
        self._timer, self._timer_at_ms = None, NEVER_MS
        now_ms = self._scheduler.now_ms()
        if self._journal.is_stalled:
            self._set_timer(now_ms + STALL_RETRY_MS)
            return
        started = stopwatch()
        count = bisect_left(self.by_deadline, (now_ms + 1,))
        due = [one for _, _, one in self.by_deadline[:count] if one.state is OPEN]
        self._node.stats.index_query_latency.observe(stopwatch() - started)
        if len(due) > ABORTS_PER_STEP:
            self._set_timer(now_ms)
        elif count < len(self.by_deadline) and self.by_deadline[count][0] != NEVER_MS:
            self._set_timer(self.by_deadline[count][0])
        for transaction in due[:ABORTS_PER_STEP]:
            self.on_deadline(transaction)
