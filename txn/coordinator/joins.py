"""The coordinator's side of Join. See docs/design.md, "Commit protocol".

The Joins of one event-loop iteration share one write to the store and one barrier.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from storage.io.clock import Scheduler
from txn import keys
from txn.coordinator.open_transactions import OpenTransactions
from txn.coordinator.verification import Verification
from txn.messages import Join, Joined, JoinRefused, Scope, SendToParticipant
from txn.store import MetaStore, Put, StoreFailed
from txn.transaction import State, Transaction, may_have_lost
from wire.errors import ErrorCode, KafkaError

MAX_BATCHED_BYTES: Final = 256 << 10
"""Transactions share a write only up to this many bytes of names, which keeps it below the store's size limit."""

_Accepted = list[tuple[Transaction, Join, SendToParticipant]]


class Joins:
    """Adds participants to transactions."""

    def __init__(
        self,
        store: MetaStore,
        scheduler: Scheduler,
        open_transactions: OpenTransactions,
        verification: Verification,
    ) -> None:
        self._store = store
        self._scheduler = scheduler
        self._open = open_transactions
        self._verification = verification
        self._accepted: _Accepted = []
        """The Joins whose transactions have yet to be recorded."""
        self._transactions: dict[Transaction, None] = {}
        """Those transactions."""
        self._accepted_bytes = 0
        self._queued: set[tuple[Scope, int]] = set()
        """The Joins that wait for their id's previous transaction to end. Their retries are dropped."""

    def on_join(self, join: Join, reply: SendToParticipant) -> None:
        """Add the participant to the producer's transaction, and reply when its record is replicated.

        A refusal waits for a barrier, because a later coordinator may know a later producer epoch.
        """
        if self._queued and (join.scope, join.number) in self._queued:
            return
        if self._open.queue_if_busy(join.transactional_id, self._resume, join, reply):
            self._queued.add((join.scope, join.number))
            return
        try:
            transaction = self._admit(join)
        except KafkaError as error:
            refusal = JoinRefused(join.scope.id, join.scope.term, join.number, error.code, error.message)
            if self._store.takes():  # Otherwise the barrier would wait, and each repeated Join would add one.
                self._store.when_replicated(partial(_refuse, refusal, reply))
            return
        size = transaction.name_bytes + len(join.transactional_id)
        if self._accepted_bytes + size > MAX_BATCHED_BYTES:
            self._record_accepted()
        if not self._accepted:
            self._scheduler.call_soon(self._record_accepted)
        if transaction not in self._transactions:
            self._transactions[transaction] = None
            self._accepted_bytes += size
        self._accepted.append((transaction, join, reply))

    def _resume(self, join: Join, reply: SendToParticipant) -> None:
        self._queued.discard((join.scope, join.number))
        self.on_join(join, reply)

    def _admit(self, join: Join) -> Transaction:
        """Add the participant to the transaction in memory.

        Raises:
            KafkaError: As `Verification.admit`. NOT_LEADER_OR_FOLLOWER if the participant has a later leader.
                TRANSACTION_ABORTABLE if it may have lost earlier writes of a transaction that is not durable.
        """
        transaction = self._verification.admit(join)
        scope = join.scope
        earlier = transaction.joined.get(scope.id)
        if earlier is not None:
            if earlier.term > scope.term:
                raise KafkaError(
                    ErrorCode.not_leader_or_follower,
                    f"{join.name!r} has a leader in the later term {earlier.term}",
                )
            if may_have_lost(earlier.term, join.loss_term) and not transaction.durable:
                raise KafkaError(
                    ErrorCode.transaction_abortable,
                    f"{join.name!r} may have lost writes of this transaction, because several replicas failed",
                )
        # The earlier term no longer matters: this leader has all writes of that term, and has committed them.
        transaction.joined[scope.id] = scope
        return transaction

    def _record_accepted(self) -> None:
        """Write the records of the accepted Joins' transactions, then answer."""
        accepted, transactions = self._accepted, self._transactions
        self._accepted, self._transactions, self._accepted_bytes = [], {}, 0
        # A transaction that has ended since has a later record, and closes itself at these participants.
        headers = [Put(keys.txn(one.key), one.header()) for one in transactions if one.state is State.OPEN]
        try:
            lsn = self._store.apply(headers, lazily=True).lsn
        except StoreFailed:
            return  # The participants repeat their Joins, here or at the next coordinator.
        self._await(accepted, lsn)

    # fault point: joins.await-record
    def _await(self, accepted: _Accepted, lsn: int) -> None:
        durable = [one for one in accepted if one[0].durable]
        if durable:
            accepted = [one for one in accepted if not one[0].durable]

            def committed(error: Exception | None) -> None:
                # The record may be an old one, whose commit does not show that this node still leads.
                if error is None:
                    self._store.when_replicated(partial(_answer, durable))

            self._store.when_durable(lsn, committed)
        if accepted:
            self._store.when_replicated(partial(_answer, accepted))


def _refuse(refusal: JoinRefused, reply: SendToParticipant, error: Exception | None) -> None:
    if error is None:
        reply(refusal)


def _answer(accepted: _Accepted, error: Exception | None) -> None:
    for transaction, join, reply in accepted if error is None else ():
        scope = join.scope
        reply(Joined(scope.id, scope.term, join.number, transaction.txn_seq, transaction.durable))
