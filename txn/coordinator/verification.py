"""Adds partitions and consumer groups to transactions, and verifies transactional writes and offset commits.

Under transactions v1 the client adds them explicitly. Under transactions v2 (KIP-890) the write or offset commit
adds them. Nothing is accepted outside an open transaction, so no transaction can hang. See docs/design.md,
"Transaction states".
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from txn import keys
from txn.coordinator.open_transactions import OpenTransactions
from txn.core.identities import Identities, Reply, refusals, unavailable
from txn.core.offsets import GroupOffsets
from txn.participant.partition import Partition
from txn.store import MetaStore, Put
from txn.transaction import PendingOffset, TopicPartition, Transaction, TransactionalId, offsets_op
from wire.errors import ErrorCode, KafkaError


class Verification:
    """Verifies requests within transactions. Each `reply` is called exactly once, synchronously or later."""

    def __init__(
        self,
        store: MetaStore,
        identities: Identities,
        open_transactions: OpenTransactions,
        offsets: GroupOffsets,
        *,
        max_partitions: int,
    ) -> None:
        """`max_partitions` is the limit per transaction."""
        self._store = store
        self._ids = identities
        self._open = open_transactions
        self._offsets = offsets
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

    def verify_write(
        self,
        name: str | None,
        producer_id: int,
        epoch: int,
        partition: TopicPartition,
        *,
        implicit: bool,
        record: bool = True,
    ) -> Transaction:
        """Verify a transactional write to a partition and return its open transaction.

        Args:
            name: The transactional id.
            implicit: Whether the write may begin the transaction and add the partition (Produce v12, KIP-890).
            record: False if the caller stores the header of a new transaction itself.

        Raises:
            KafkaError: INVALID_REQUEST, INVALID_PRODUCER_ID_MAPPING, PRODUCER_FENCED, INVALID_TXN_STATE,
                TRANSACTION_ABORTABLE, TRANSACTIONAL_ID_AUTHORIZATION_FAILED without a name, or POLICY_VIOLATION at
                a limit.
        """
        if name is None:
            raise KafkaError(
                ErrorCode.transactional_id_authorization_failed,
                "a transactional batch requires a transactional id",
            )
        held = self._ids.holder(name, producer_id, epoch)
        transaction = self._writable(held)
        if held.busy:
            raise KafkaError(ErrorCode.invalid_txn_state, f"the transaction of {name!r} is ending")
        if transaction is None:
            if not implicit:
                raise _not_added(partition, name)
            transaction = self._open.begin(held)
            if record:
                self._open.store_header(transaction)
        self.verify_further(transaction, partition, implicit=implicit)
        return transaction

    def verify_further(self, transaction: Transaction, partition: TopicPartition, *, implicit: bool) -> None:
        """Verify another partition of the same request, in the same event-loop iteration as `verify_write`.

        Raises KafkaError with INVALID_TXN_STATE or POLICY_VIOLATION.
        """
        if partition in transaction.partitions:
            return
        if not implicit:
            raise _not_added(partition, transaction.transactional_id)
        # Not stored: after a restart, the batch itself shows that the partition belongs to the transaction.
        if len(transaction.partitions) >= self._max_partitions:
            raise self._too_many()
        transaction.partitions.add(partition)

    @staticmethod
    def is_writing(partition: Partition, producer_id: int, epoch: int) -> bool:
        """Return whether the producer has an open transaction that wrote to the partition."""
        return partition.transactions.is_writing(producer_id)

    @staticmethod
    def wrote(
        transaction: Transaction, partition: Partition, segment_id: int, first: int, last: int, lsn: int
    ) -> None:
        """Record an appended batch. The commit will wait for `lsn`, and the last stable offset stays at or below
        `first`.
        """
        if transaction.record_write(partition, segment_id, first, last):
            partition.transactions.opened(transaction.key, first)
        transaction.lsns[partition.log] = lsn

    def commit_offsets(
        self,
        name: str,
        producer_id: int,
        epoch: int,
        group_id: str,
        offsets: dict[TopicPartition, PendingOffset],
        reply: Reply,
        *,
        implicit: bool,
        again: Callable[[], None],
    ) -> None:
        """Handle TxnOffsetCommit. The offsets take effect when the transaction commits.

        Args:
            implicit: Whether the request may begin the transaction and add the group (v5, KIP-890). If another open
                transaction holds one of the offsets, an implicit request gets TRANSACTION_ABORTABLE. Older versions
                lack that error and wait for the other transaction to end.
            again: Called instead of `reply` after a wait, to validate the request from the start, because the
                consumer group may have rebalanced meanwhile (KIP-447).
        """
        if self._open.queue_if_busy(name, again):
            return
        with refusals(reply):
            held = self._ids.holder(name, producer_id, epoch)
            transaction = self._writable(held)
            if transaction is None:
                if not implicit:
                    raise KafkaError(ErrorCode.invalid_txn_state, f"{name!r} has no transaction open")
                transaction = self._open.begin(held)
            if not implicit and group_id not in transaction.groups:
                raise KafkaError(
                    ErrorCode.invalid_txn_state,
                    f"group {group_id!r} was not added to a transaction of {name!r}",
                )
            conflict = self._offsets.holder(group_id, offsets, transaction)
            if conflict is not None:
                if implicit:
                    raise KafkaError(
                        ErrorCode.transaction_abortable,
                        f"another open transaction holds the offset of {conflict}",
                    )
                mine = transaction
                self._offsets.when_released(
                    conflict, mine, lambda: self._resume(name, producer_id, epoch, mine, reply, again)
                )
                return
            transaction.groups.add(group_id)
            self._open.store_header(transaction)
            op = Put(keys.txn_op(transaction.key, transaction.op_count), offsets_op(group_id, offsets))
            self._store.apply([op], lazily=True)
            transaction.op_count += 1
            self._offsets.hold(transaction, group_id, offsets)
            self._reply_when_safe(transaction, reply)

    def _resume(
        self,
        name: str,
        producer_id: int,
        epoch: int,
        transaction: Transaction,
        reply: Reply,
        again: Callable[[], None],
    ) -> None:
        """Retry a waiting offset commit unless its transaction has ended. It must not join the next transaction."""
        refused: list[KafkaError] = []
        with refusals(refused.append):
            if self._ids.holder(name, producer_id, epoch).open is not transaction:
                raise KafkaError(
                    ErrorCode.invalid_txn_state, f"the transaction of {name!r} ended while its offsets waited"
                )
        if refused:
            reply(refused[0])
        else:
            again()

    def _reply_when_safe(self, transaction: Transaction, reply: Reply) -> None:
        self.when_recorded(
            transaction.durable, lambda error: reply(unavailable(error) if error is not None else None)
        )

    def when_recorded(self, durable: bool, done: Callable[[Exception | None], None]) -> None:
        """Call `done` once all store writes so far would survive the crash of any one process (D2).

        No flush is awaited unless the transaction is `durable`.
        """
        if durable:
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


def _not_added(partition: TopicPartition, name: str) -> KafkaError:
    return KafkaError(ErrorCode.invalid_txn_state, f"{partition} was not added to a transaction of {name!r}")
