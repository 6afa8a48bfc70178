"""Adds partitions and consumer groups to transactions, and verifies transactional writes and offset commits.

Under transactions v1 the client adds them explicitly. Under transactions v2 (KIP-890) the write or offset commit
adds them. Nothing is accepted outside an open transaction, so no transaction can hang. See docs/design.md,
"Transaction states".
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import repeat

from txn.coordinator.open_transactions import OpenTransactions
from txn.core.identities import Identities, Reply, refusals, unavailable
from txn.messages import Join
from txn.store import MetaStore
from txn.transaction import TopicPartition, Transaction, TransactionalId
from wire.errors import ErrorCode, KafkaError


class Verification:
    """Verifies requests within transactions. Each `reply` is called exactly once, synchronously or later."""

    def __init__(
        self,
        store: MetaStore,
        identities: Identities,
        open_transactions: OpenTransactions,
        *,
        max_partitions: int,
    ) -> None:
        """`max_partitions` is the limit per transaction."""
        self._store = store
        self._ids = identities
        self._open = open_transactions
        self._max_partitions = max_partitions

    def add_partitions(
        self, name: str, producer_id: int, epoch: int, partitions: Iterable[TopicPartition], reply: Reply
    ) -> None:
        """Handle AddPartitionsToTxn, beginning a transaction if none is open."""
        self._join(name, producer_id, epoch, reply, lambda transaction: self._add(transaction, partitions))

    def add_offsets(self, name: str, producer_id: int, epoch: int, group_id: str, reply: Reply) -> None:
        """Handle AddOffsetsToTxn, beginning a transaction if none is open."""
        self._join(name, producer_id, epoch, reply, lambda transaction: transaction.groups.add(group_id))

    def _join(
        self, name: str, producer_id: int, epoch: int, reply: Reply, change: Callable[[Transaction], None]
    ) -> None:
        if self._open.queue_if_busy(name, lambda: self._join(name, producer_id, epoch, reply, change)):
            return
        with refusals(reply):
            held = self._joining(name, producer_id, epoch)
            transaction = self._writable(held) or self._open.begin(held)
            change(transaction)
            self._open.store_header(transaction)
            self._reply_when_safe(transaction, reply)

    def _joining(self, name: str, producer_id: int, epoch: int) -> TransactionalId:
        """As `Identities.holder`. If the id needs a new epoch, the error is one on which clients get one (KIP-360)."""
        try:
            return self._ids.holder(name, producer_id, epoch)
        except KafkaError as refused:
            held = self._ids.get(name)
            if refused.code is ErrorCode.transaction_abortable and held and self._ids.needs_new_epoch(held):
                raise KafkaError(ErrorCode.invalid_producer_id_mapping, refused.message) from refused
            raise

    def _add(self, transaction: Transaction, partitions: Iterable[TopicPartition]) -> None:
        new = set(partitions) - transaction.partitions
        if len(transaction.partitions) + len(new) > self._max_partitions:
            raise self._too_many()
        transaction.partitions.update(new)

    def _too_many(self) -> KafkaError:
        return KafkaError(
            ErrorCode.policy_violation,
            f"a transaction may write to at most {self._max_partitions} partitions",
        )

    def verify(
        self, name: str, producer_id: int, epoch: int, partitions: Iterable[TopicPartition]
    ) -> KafkaError | None:
        """Handle AddPartitionsToTxn with `verify_only` (KIP-890). Returns an error unless all partitions were
        added.
        """
        try:
            transaction = self._ids.holder(name, producer_id, epoch).open
        except KafkaError as refused:
            return refused
        if transaction is None or not transaction.partitions.issuperset(partitions):
            return KafkaError(
                ErrorCode.transaction_abortable,
                f"not all of these partitions were added to the transaction of {name!r}",
            )
        return None

    def admit(self, join: Join) -> Transaction:
        """Check a participant's Join, add its partitions or its consumer group, and return the open transaction.

        The id must not be busy. The caller stores the transaction's header.

        Raises:
            KafkaError: INVALID_REQUEST, INVALID_PRODUCER_ID_MAPPING, PRODUCER_FENCED, INVALID_TXN_STATE,
                TRANSACTION_ABORTABLE, or POLICY_VIOLATION at a limit.
        """
        name = join.transactional_id
        held = self._ids.holder(name, join.producer_id, join.epoch)
        transaction = self._writable(held)
        partitions = set(zip(repeat(join.name), join.partitions))
        if not join.implicit:
            if transaction is None or not (
                partitions <= transaction.partitions if partitions else join.name in transaction.groups
            ):
                missing = partitions - transaction.partitions if transaction is not None else partitions
                what = str(min(missing)) if missing else f"group {join.name!r}"
                raise KafkaError(
                    ErrorCode.invalid_txn_state, f"{what} was not added to a transaction of {name!r}"
                )
            return transaction
        if len(partitions) > self._max_partitions:
            raise self._too_many()  # before a transaction begins, which would have no record and so no timeout
        transaction = transaction or self._open.begin(held)
        if partitions:
            self._add(transaction, partitions)
        else:
            transaction.groups.add(join.name)
        return transaction

    def _reply_when_safe(self, transaction: Transaction, reply: Reply) -> None:
        """Reply once all store writes so far are replicated, or committed if the transaction is durable (D2)."""

        def done(error: Exception | None) -> None:
            reply(unavailable(error) if error is not None else None)

        if transaction.durable:
            self._store.when_durable(self._store.lsn, done)
        else:
            self._store.when_replicated(done)

    @staticmethod
    def _writable(held: TransactionalId) -> Transaction | None:
        """Return the id's open transaction, or None.

        Raises:
            KafkaError: INVALID_TXN_STATE if the transaction was kept for a new producer, which can only end it
                (KIP-939).
        """
        if held.kept is not None:
            raise KafkaError(
                ErrorCode.invalid_txn_state, f"the prepared transaction of {held.name!r} must end first"
            )
        return held.open
