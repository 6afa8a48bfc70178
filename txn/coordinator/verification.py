"""Adds partitions and consumer groups to transactions, and verifies transactional writes and offset commits.

Under transactions v1 the client adds them explicitly. Under transactions v2 (KIP-890) the write or offset commit
adds them. Nothing is accepted outside an open transaction, so no transaction can hang. See docs/design.md,
"Transaction states".
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import repeat
from typing import Final

from txn.coordinator.open_transactions import OpenTransactions
from txn.core.identities import Identities, Reply, refusals, unavailable
from txn.messages import Join
from txn.store import MetaStore
from txn.transaction import TopicPartition, Transaction, TransactionalId, name_bytes
from wire.errors import ErrorCode, KafkaError

MAX_NAMES_BYTES: Final = 3 << 20
"""The limit of `Transaction.name_bytes`. It leaves room for the participants in a record of the store."""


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
        self._add_explicitly(name, producer_id, epoch, set(partitions), set(), reply)

    def add_offsets(self, name: str, producer_id: int, epoch: int, group_id: str, reply: Reply) -> None:
        """Handle AddOffsetsToTxn, beginning a transaction if none is open."""
        self._add_explicitly(name, producer_id, epoch, set(), {group_id}, reply)

    def _add_explicitly(
        self,
        name: str,
        producer_id: int,
        epoch: int,
        partitions: set[TopicPartition],
        groups: set[str],
        reply: Reply,
    ) -> None:
        if self._open.queue_if_busy(
            name, self._add_explicitly, name, producer_id, epoch, partitions, groups, reply
        ):
            return
        with refusals(reply):
            held = self._joining(name, producer_id, epoch)
            transaction = self._add(held, self._writable(held), partitions, groups)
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

    def _add(
        self,
        held: TransactionalId,
        transaction: Transaction | None,
        partitions: set[TopicPartition],
        groups: set[str],
    ) -> Transaction:
        """Add to the id's open transaction, or to a new one, and return it.

        The limits are checked first, so that a refused request begins no transaction.
        """
        count = size_bytes = 0
        if transaction is not None:
            partitions, groups = partitions - transaction.partitions, groups - transaction.groups
            count, size_bytes = len(transaction.partitions), transaction.name_bytes
        if count + len(partitions) > self._max_partitions:
            message = f"a transaction may write to at most {self._max_partitions} partitions"
            raise KafkaError(ErrorCode.policy_violation, message)
        size_bytes += name_bytes(partitions, groups)
        if size_bytes > MAX_NAMES_BYTES:
            message = (
                f"the names of a transaction's partitions and groups may take at most {MAX_NAMES_BYTES} bytes"
            )
            raise KafkaError(ErrorCode.policy_violation, message)
        transaction = transaction or self._open.begin(held)
        transaction.add_partitions(partitions)
        transaction.groups |= groups
        transaction.name_bytes = size_bytes
        return transaction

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
        return self._add(held, transaction, partitions, set() if partitions else {join.name})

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
        if held.open is not None and held.kept is not None:
            raise KafkaError(
                ErrorCode.invalid_txn_state, f"the prepared transaction of {held.name!r} must end first"
            )
        return held.open
