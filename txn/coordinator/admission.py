"""Adds partitions, consumer groups and participants to transactions. No I/O.

Under transactions v1 the client adds partitions and groups explicitly. Under transactions v2 (KIP-890) the Join of a
write or an offset commit adds them. Nothing is accepted outside an open transaction, so no transaction can hang. See
docs/design.md, "Transaction states".
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from itertools import repeat
from typing import Final

from txn.core.identities import Identities
from txn.core.journal import Journal, unless_failed
from txn.core.table import SMALL_NAME_BYTES, TransactionTable
from txn.messages import Join, Joined, JoinRefused, Scope, SendToParticipant
from txn.records import Added, TopicPartition
from txn.transaction import Reply, Transaction, TransactionalId, may_have_lost, name_bytes
from wire.errors import ErrorCode, KafkaError

MAX_NAMES_BYTES: Final = 3 << 20
"""The limit of `Transaction.name_bytes`. It keeps a whole header within one record of the journal."""

_Response = tuple[SendToParticipant, Joined]


class Admission:
    """Handles AddPartitionsToTxn, AddOffsetsToTxn and Join. `max_partitions` is the limit per transaction."""

    def __init__(
        self, journal: Journal, ids: Identities, table: TransactionTable, max_partitions: int
    ) -> None:
        self._journal = journal
        self._ids = ids
        self._table = table
        self._max_partitions = max_partitions
        self._responses: dict[tuple[Scope, bool], _Response] = {}
        """To the Joins of this event-loop iteration, by participant and `Transaction.durable`."""
        self._queued: set[tuple[Scope, int]] = set()
        """The Joins that wait for their id's previous transaction to end. Their retries are dropped."""

    # Requests of clients.

    def add(
        self,
        name: str,
        producer_id: int,
        epoch: int,
        partitions: Iterable[TopicPartition],
        groups: tuple[str, ...],
        reply: Reply,
    ) -> None:
        """Add partitions or consumer groups to the producer's transaction, and begin one if none is open.

        Args:
            reply: Gets None when the change is replicated, or committed if the transaction is durable (D2). It gets
                the errors of `Identities.holder`, INVALID_TXN_STATE, or POLICY_VIOLATION at a limit.
        """
        held = self._ids.by_name.get(name)
        if held is not None and held.busy:
            held.waiting.append(partial(self.add, name, producer_id, epoch, partitions, groups, reply))
            return
        try:
            holder = self._ids.holder(name, producer_id, epoch)
            transaction = self._add(holder, None, dict.fromkeys(partitions), groups)
        except KafkaError as refused:
            if refused.code is ErrorCode.transaction_abortable and held is not None and held.needs_new_epoch:
                refused = NeedsNewEpoch(ErrorCode.invalid_producer_id_mapping, refused.message)
            reply(refused)
            return
        if transaction.durable:
            self._journal.when_durable(self._journal.lsn, unless_failed(reply, None))
        else:
            self._journal.when_replicated(unless_failed(reply, None))

    def verify(
        self, name: str, producer_id: int, epoch: int, partitions: Iterable[TopicPartition]
    ) -> KafkaError | None:
        """Handle AddPartitionsToTxn with `verify_only` (KIP-890). Returns an error unless all were added."""
        try:
            transaction = self._ids.holder(name, producer_id, epoch).open
        except KafkaError as refused:
            return refused
        if transaction is None or not all(at in transaction.partitions for at in partitions):
            return KafkaError(
                ErrorCode.transaction_abortable,
                f"not all of these partitions were added to the transaction of {name!r}",
            )
        return None

    # Joins of participants.

    def on_join(self, join: Join, reply: SendToParticipant) -> None:
        """Add the participant to the producer's transaction, and reply when that change is replicated.

        A refusal waits for a barrier, because a later coordinator may know a later producer epoch.
        """
        scope = join.scope
        if self._queued and (scope, join.number) in self._queued:
            return
        held = self._ids.by_name.get(join.transactional_id)
        if held is not None and held.busy:
            self._queued.add((scope, join.number))
            held.waiting.append(partial(self._resume, join, reply))
            return
        partitions = dict.fromkeys(zip(repeat(join.name), join.partitions))
        groups = () if partitions else (join.name,)
        try:
            held = self._ids.holder(join.transactional_id, join.producer_id, join.epoch)
            if not join.implicit:
                _check_added(held, partitions, groups)
            if held.open is not None and scope.id in held.open.joined:
                _check_joins_again(held.open, join)
            transaction = self._add(held, scope, partitions, groups)
        except KafkaError as error:
            refusal = JoinRefused(scope.id, scope.term, join.number, error.code, error.message)
            self._journal.when_replicated(unless_failed(reply, refusal))
            return
        durable = transaction.durable
        response = self._responses.get((scope, durable))
        if response is None:
            if not self._responses:
                self._journal.in_next_step(self._await_journal)
            response = self._responses[scope, durable] = reply, Joined(scope.id, scope.term, durable, [])
        response[1].grants.append((join.number, transaction.key[2]))

    def _resume(self, join: Join, reply: SendToParticipant) -> None:
        self._queued.discard((join.scope, join.number))
        self.on_join(join, reply)

    # fault point: admission.await-journal
    def _await_journal(self) -> None:
        responses, self._responses = self._responses, {}
        for reply, joined in responses.values():
            if joined.durable:
                self._journal.when_durable(self._journal.lsn, unless_failed(reply, joined))
            else:
                self._journal.when_replicated(unless_failed(reply, joined))

    def _add(
        self,
        held: TransactionalId,
        joined: Scope | None,
        partitions: dict[TopicPartition, None],
        groups: tuple[str, ...],
    ) -> Transaction:
        """Add to the id's open transaction, or to a new one. A refused request begins no transaction."""
        transaction = held.open
        count = size_bytes = 0
        if transaction is not None:
            if not held.began(transaction):
                message = f"the prepared transaction of {held.name!r} must end first"  # KIP-939
                raise KafkaError(ErrorCode.invalid_txn_state, message)
            known = transaction.partitions
            partitions = {at: None for at in partitions if at not in known}
            groups = groups and tuple(one for one in groups if one not in transaction.groups)
            count, size_bytes = len(known), transaction.name_bytes
        if count + len(partitions) > self._max_partitions:
            message = f"a transaction may write to at most {self._max_partitions} partitions"
            raise KafkaError(ErrorCode.policy_violation, message)
        size_bytes += name_bytes(partitions, groups)
        if size_bytes > MAX_NAMES_BYTES:
            message = (
                f"the names of a transaction's partitions and groups may take at most {MAX_NAMES_BYTES} bytes"
            )
            raise KafkaError(ErrorCode.policy_violation, message)
        if size_bytes > SMALL_NAME_BYTES:
            self._table.check_memory(held, size_bytes)
        transaction = transaction or self._table.begin(held)
        transaction.name_bytes = size_bytes
        if size_bytes > SMALL_NAME_BYTES or transaction.charged_bytes:
            self._table.charge_memory(transaction, held.owner)
        transaction.partitions |= partitions
        for group in groups:
            transaction.groups[group] = None
        if joined is not None:
            # An earlier term no longer matters: this leader has all writes of that term, and has committed them.
            transaction.joined[joined.id] = joined
        self._journal.add(Added(transaction.key, joined, list(partitions), groups))
        return transaction


class NeedsNewEpoch(KafkaError):
    """The refusal for `TransactionalId.needs_new_epoch`. Clients bump their epoch on its error code (KIP-360)."""


def _check_added(held: TransactionalId, partitions: Iterable[TopicPartition], groups: Iterable[str]) -> None:
    transaction = held.open
    for at in partitions:
        if transaction is None or at not in transaction.partitions:
            raise KafkaError(
                ErrorCode.invalid_txn_state, f"{at} was not added to a transaction of {held.name!r}"
            )
    for group in groups:
        if transaction is None or group not in transaction.groups:
            message = f"group {group!r} was not added to a transaction of {held.name!r}"
            raise KafkaError(ErrorCode.invalid_txn_state, message)


def _check_joins_again(transaction: Transaction, join: Join) -> None:
    earlier = transaction.joined[join.scope.id]
    if earlier.term > join.scope.term:
        message = f"{join.name!r} has a leader in the later term {earlier.term}"
        raise KafkaError(ErrorCode.not_leader_or_follower, message)
    if may_have_lost(earlier.term, join.loss_term) and not transaction.durable:
        message = f"{join.name!r} may have lost writes of this transaction, because several replicas failed"
        raise KafkaError(ErrorCode.transaction_abortable, message)
