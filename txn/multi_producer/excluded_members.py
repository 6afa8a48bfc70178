"""Aborts the members that are excluded from a multi-producer transaction and fences their producers (T10)."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from txn.core.commit_protocol import CommitProtocol
from txn.core.identities import Identities, Reply
from txn.multi_producer.state import MultiProducerTransaction
from txn.transaction import AbortCause, State, Transaction, TransactionalId
from wire.errors import KafkaError


class ExcludedMembers:
    """Aborts excluded members. `freed` is called with the multi-producer transaction when all are aborted."""

    def __init__(
        self,
        identities: Identities,
        ending: CommitProtocol,
        abort_open: Callable[[TransactionalId, Transaction, Reply], None],
        *,
        freed: Callable[[MultiProducerTransaction], None],
    ) -> None:
        self._ids = identities
        self._ending = ending
        self._abort_open = abort_open
        self._freed = freed

    def discard(self, group: MultiProducerTransaction, losers: Sequence[Transaction]) -> None:
        """Abort and fence these members. `group` stays busy until that is durable."""
        group.busy = True
        left = 1

        def arrived(_: KafkaError | None = None) -> None:
            nonlocal left
            left -= 1
            if left == 0:
                self._freed(group)

        for transaction in losers:
            left += 1
            group.members.pop(transaction.key, None)
            self._discard_one(transaction, arrived)
        arrived()

    def _discard_one(self, transaction: Transaction, done: Reply) -> None:
        held = self._ids.get(transaction.transactional_id)
        if held is not None and held.busy:
            held.waiting.append(lambda: self._discard_one(transaction, done))
            return
        if transaction.state in (State.COMMITTED, State.ABORTED):
            done(None)
            return
        transaction.abort_cause = AbortCause.MULTI_PRODUCER
        if held is None or (held.open is not None and held.open is not transaction):
            self._ending.abort(transaction, (), done)
            return
        # Fence the producer so that its remaining requests are rejected.
        self._ids.bump(held)
        if held.open is transaction:
            self._abort_open(held, transaction, done)
        else:
            self._abort_voted(held, transaction, done)

    # fault point: excluded-members.abort-voted
    def _abort_voted(self, held: TransactionalId, transaction: Transaction, done: Reply) -> None:
        """The id's requests wait, because the store may put this batch off, and it would then overwrite theirs."""

        def aborted(error: KafkaError | None) -> None:
            self._ids.release(held)
            done(error)

        held.busy = True
        self._ending.abort(transaction, self._ids.record_ops(held), aborted)
