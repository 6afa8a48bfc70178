"""A range leader's side of transactions. See docs/design.md, "Transactions on a cluster".

The leader accepts a transaction's first write to a partition only after the coordinator has recorded the partition
(`VerifyWriteRequest`). It remembers that answer until the coordinator closes the transaction here (`CloseRequest`) or
the leader's term ends. Nothing else is kept in memory: where a transaction wrote is read from the log, so any later
leader can answer for it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial

from typing_extensions import Buffer

from broker.peers.transactions import (
    AbortRequest,
    Ack,
    CheckWritesRequest,
    CheckWritesResponse,
    CloseRequest,
    CloseResponse,
    ForgetSequencesRequest,
    LeaderPartition,
    RangeRetired,
    Refused,
    VerifyWriteRequest,
    WriteVerified,
)
from broker.replicas.leader_client import FAILOVER_RETRY
from broker.replicas.topics import RangeTopics
from broker.replicas.transactions.outcomes import Outcomes
from broker.replicas.transactions.positions import forget_sequences, is_position_committed, written_spans
from broker.replicas.view import RangesView
from raftish.net.rpc import Respond, RpcEndpoint
from storage.log.replicated.replica import RangeReplica
from txn import keys
from txn.participant.partition import Partition
from txn.transaction import UNKNOWN_TERM, TopicPartition, may_have_lost
from wire.errors import ErrorCode, KafkaError
from wire.records.batch import TRANSACTIONAL_BIT, parse_header

Producer = tuple[int, int]
"""(producer id, producer epoch)"""
GroupTerm = tuple[int, int]
"""(Raft group of a range, this leader's term in it)"""
Unverified = dict[Producer, dict[TopicPartition, GroupTerm]]


@dataclass(slots=True, eq=False)
class Verified:
    """A transaction that may write on this node."""

    key: keys.TxnKey
    durable: bool
    """Its writes are acknowledged only after a flush (`TransactionalId.durable`)."""
    partitions: dict[TopicPartition, GroupTerm] = field(default_factory=dict)

    @property
    def txn_seq(self) -> int:
        return self.key[2]


@dataclass(slots=True, eq=False)
class _Pending:
    """A `VerifyWriteRequest` in flight."""

    partitions: dict[TopicPartition, GroupTerm]
    refused: dict[Producer, KafkaError]
    done: Callable[[bool], None]
    """Gets True if the write must be routed again."""
    cancel: Callable[[], None] = lambda: None


class WriteVerifier:
    """Implements `broker.api.context.CoordinatorAccess` by calling the coordinator's node.

    Args:
        coordinator: Returns the coordinator's node id, or None while none is known.
    """

    def __init__(
        self,
        topics: RangeTopics,
        view: RangesView,
        rpc: RpcEndpoint,
        outcomes: Outcomes,
        coordinator: Callable[[], int | None],
    ) -> None:
        self._topics = topics
        self._view = view
        self._rpc = rpc
        self._outcomes = outcomes
        self._coordinator = coordinator
        self._verified: dict[Producer, Verified] = {}
        self._pending: dict[Producer, list[_Pending]] = {}
        rpc.serve(CloseRequest, self._close)
        rpc.serve(CheckWritesRequest, self._check_writes)
        rpc.serve(ForgetSequencesRequest, self._forget_sequences)

    @property
    def admission(self) -> WriteVerifier:
        return self

    @property
    def open(self) -> WriteVerifier:
        return self

    def abort_by_administrator(self, producer_id: int, reply: Callable[[KafkaError | None], None]) -> None:
        """Have the coordinator run `OpenTransactions.abort_by_administrator`."""

        def done(response: Ack | Refused | None) -> None:
            assert response is not None
            reply(KafkaError(response.code, response.message) if isinstance(response, Refused) else None)

        self._rpc.start_call(lambda: AbortRequest(producer_id), done, target=self._coordinator)

    # Before the Produce handler runs.

    def unverified(self, batches: Iterable[tuple[Partition, Buffer | None]]) -> Unverified:
        """Return the partitions led here that the producers of these record batches may not write to yet."""
        found: Unverified = {}
        for partition, records in batches:
            led = self._group_term(partition)
            if led is None or records is None:
                continue
            try:
                header = parse_header(records)
            except KafkaError:
                continue  # The Produce handler reports the malformed batch.
            producer = header.producer_id, header.producer_epoch
            if header.attributes & TRANSACTIONAL_BIT and not self._is_verified(producer, partition):
                found.setdefault(producer, {})[partition.topic, partition.index] = led
        return found

    def verify(
        self,
        name: str,
        unverified: Unverified,
        refused: dict[Producer, KafkaError],
        done: Callable[[bool], None],
        *,
        implicit: bool,
    ) -> None:
        """Ask the coordinator whether these writes belong to open transactions of the transactional id `name`.

        Args:
            refused: Receives the coordinator's error for each producer that it refuses.
            done: Called once, in a later event-loop iteration. True means that the request must be routed again.
            implicit: Transactions v2 (KIP-890): the write itself adds the partitions.
        """
        groups = {group for partitions in unverified.values() for group, _ in partitions.values()}
        for group in groups:
            replica = self._topics.replica_of(group)
            if replica is not None and not self._view.group_has_committed_in_term(group):
                # The coordinator is about to replace the recorded term with this one. That is safe only when what
                # earlier leaders acknowledged is committed.
                replica.when_all_committed(lambda _: done(True))
                return
        waiting = len(unverified)
        again = False

        def answered(must_route_again: bool) -> None:
            nonlocal waiting, again
            waiting -= 1
            again |= must_route_again
            if not waiting:
                done(again)

        for producer, partitions in unverified.items():
            self._ask(name, producer, _Pending(partitions, refused, answered), implicit=implicit)

    def _ask(self, name: str, producer: Producer, pending: _Pending, *, implicit: bool) -> None:
        partitions = tuple(
            LeaderPartition(group, *at, term, self._view.own_loss_term(group))
            for at, (group, term) in pending.partitions.items()
        )
        request = VerifyWriteRequest(name, *producer, implicit, partitions)
        self._pending.setdefault(producer, []).append(pending)
        pending.cancel = self._rpc.start_call(
            lambda: request,
            partial(self._on_verify_response, producer, pending),
            target=self._coordinator,
            retry=FAILOVER_RETRY,
        )

    def _on_verify_response(
        self, producer: Producer, pending: _Pending, response: WriteVerified | Refused | RangeRetired | None
    ) -> None:
        if pending not in self._pending.get(producer, ()):
            return  # A CloseRequest arrived first.
        self._remove_pending(producer, pending)
        if isinstance(response, Refused):
            pending.refused[producer] = KafkaError(response.code, response.message)
        elif isinstance(response, WriteVerified):
            verified = self._verified.get(producer)
            if verified is None or verified.txn_seq < response.txn_seq:
                verified = self._verified[producer] = Verified(
                    (*producer, response.txn_seq), response.durable
                )
            if verified.txn_seq == response.txn_seq:
                verified.partitions |= pending.partitions
        pending.done(isinstance(response, RangeRetired))

    def _remove_pending(self, producer: Producer, pending: _Pending) -> None:
        self._pending[producer].remove(pending)
        if not self._pending[producer]:
            del self._pending[producer]

    def _group_term(self, partition: Partition) -> GroupTerm | None:
        """None if this node does not accept writes to the partition."""
        group = self._topics.group_of(partition)
        if group is None or not self._view.leads(partition) or self._topics.serving_group(partition) != group:
            return None
        return group, partition.log.term

    def _is_verified(self, producer: Producer, partition: Partition) -> bool:
        # A deposed leader may still say yes here, but it cannot replicate the write, so it never acknowledges it.
        verified = self._verified.get(producer)
        led = verified.partitions.get((partition.topic, partition.index)) if verified is not None else None
        return led is not None and led == self._group_term(partition)

    def is_open_here(self, key: keys.TxnKey, partition: Partition) -> bool:
        """Return whether this leader verified the transaction in its current term and has not closed it since."""
        verified = self._verified.get(key[:2])
        return verified is not None and verified.key == key and self._is_verified(key[:2], partition)

    # Called by the Produce handler (`broker.api.context.WriteVerification`).

    def verify_write(
        self, name: str | None, producer_id: int, epoch: int, at: TopicPartition, *, implicit: bool
    ) -> Verified:
        """Return the transaction that may write to the partition.

        Raises:
            KafkaError: NOT_LEADER_OR_FOLLOWER if the write is not verified, so that the client retries.
        """
        if name is None:
            raise KafkaError(
                ErrorCode.transactional_id_authorization_failed,
                "a transactional batch without a transactional id",
            )
        transaction = self._verified.get((producer_id, epoch))
        if transaction is None:
            raise _unverified(at)
        self.verify_further(transaction, at, implicit=implicit)
        return transaction

    def verify_further(self, transaction: Verified, at: TopicPartition, *, implicit: bool) -> None:
        producer, partition = transaction.key[:2], self._topics.partition(self._topics.get(at[0]), at[1])
        if self._verified.get(producer) is not transaction or not self._is_verified(producer, partition):
            raise _unverified(at)

    def is_writing(self, partition: Partition, producer_id: int, epoch: int) -> bool:
        """Whether the producer has an open transaction that wrote to the partition."""
        # The partition learns of a batch when Raft commits it, which can be after the batch was acknowledged.
        return partition.transactions.is_writing(producer_id) or self._is_verified(
            (producer_id, epoch), partition
        )

    @staticmethod
    def wrote(
        transaction: Verified, partition: Partition, segment_id: int, first: int, last: int, lsn: int
    ) -> None:
        """No-op: the log itself records where a transaction wrote."""

    @staticmethod
    def when_recorded(durable: bool, done: Callable[[Exception | None], None]) -> None:
        """No-op: the coordinator recorded the transaction before it verified the write."""
        done(None)

    # Requests from the coordinator. `respond(None)` makes it retry at the range's current leader.

    def _leader_replica(self, group: int) -> RangeReplica | None:
        """The range's log, if this node leads it and has committed in its term. The range may be retired."""
        replica = self._topics.replica_of(group)
        return (
            replica
            if replica is not None and replica.leads and self._view.group_has_committed_in_term(group)
            else None
        )

    def _close(self, peer: int, request: CloseRequest, respond: Respond[CloseResponse]) -> None:
        key, group, terms = request.key, request.group, request.terms
        log = self._leader_replica(group)
        of_range = self._topics.partitions_of(group)
        partitions = [of_range[index] for index in terms if index in of_range]
        if log is None or not partitions or max(terms.values()) > log.term:
            respond(None)
            return
        self._revoke(key, group)
        term, loss_term = log.term, self._view.own_loss_term(group)
        if request.aborts or not request.durable:
            for partition in partitions:
                if may_have_lost(terms[partition.index], loss_term):
                    # The producer may continue from any sequence number after the abort.
                    forget_sequences(partition, key[0], key[2])

        def answer(error: Exception | None) -> None:
            leads = error is None and log.leads and log.term == term
            found = written_spans(key, group, self._outcomes, log, partitions) if leads else None
            if found is not None and found[1] is not None:
                log.request_flush()  # now, so that it runs in parallel with the flush of the PREPARING record
            respond(CloseResponse(term, loss_term, *found) if found is not None else None)

        def confirmed(error: Exception | None) -> None:
            if error is None:
                log.when_all_committed(answer)
            else:
                respond(None)

        if UNKNOWN_TERM in terms.values():
            # The coordinator cannot tell whether a later leader verified the transaction, so check that there is none.
            log.when_replicated(confirmed)
        elif request.durable or request.aborts:
            # After an abort the producer continues from its last sequence number, so no later leader may lack it.
            log.when_all_committed(answer)
        else:
            log.when_written(answer)

    # fault point: participant.revoke-verification
    def _revoke(self, key: keys.TxnKey, group: int) -> None:
        """Accept no more writes of the transaction to the range."""
        producer = key[:2]
        verified = self._verified.get(producer)
        if verified is not None and verified.key == key:
            verified.partitions = {at: led for at, led in verified.partitions.items() if led[0] != group}
            if not verified.partitions:
                del self._verified[producer]
        # Under transactions v1 a waiting write does not say which transaction it belongs to. It fails with a
        # retriable error: the client sends it again if it belongs to the next one.
        for pending in list(self._pending.get(producer, ())):
            if any(of == group for of, _ in pending.partitions.values()):
                self._remove_pending(producer, pending)
                pending.cancel()
                pending.done(False)

    # fault point: participant.check-writes
    def _check_writes(
        self, peer: int, request: CheckWritesRequest, respond: Respond[CheckWritesResponse]
    ) -> None:
        log = self._leader_replica(request.group)
        partitions = self._topics.partitions_of(request.group)
        if log is None or not partitions:
            respond(None)
        elif request.lsn is not None and log.term == request.term:
            log.when_durable(
                request.lsn, lambda error: respond(CheckWritesResponse(True) if error is None else None)
            )
        else:
            verdicts = {
                is_position_committed(log, partitions[span.partition], request.key, request.term, span.last)
                for span in request.written
            }
            is_known = False in verdicts or None not in verdicts
            respond(CheckWritesResponse(False not in verdicts) if is_known else None)

    def _forget_sequences(self, peer: int, request: ForgetSequencesRequest, respond: Respond[Ack]) -> None:
        """Apply `forget_sequences` to all partitions, once this leader has committed in its term."""
        if not self._view.group_has_committed_in_term(request.group):
            respond(None)
            return
        for topic in self._topics:
            for partition in topic.partitions:
                forget_sequences(partition, request.producer_id, request.txn_seq)
        respond(Ack())

    # Changes in the metadata.

    def resolved(self, key: keys.TxnKey) -> None:
        """The transaction's record was deleted. It is still verified here if another leader closed it."""
        verified = self._verified.get(key[:2])
        if verified is not None and verified.key == key:
            del self._verified[key[:2]]

    def coordinator_changed(self, term: int) -> None:
        """Drop the transactions that the coordinator of `term` did not inherit. They are aborted."""
        for producer, verified in list(self._verified.items()):
            if keys.term_of(verified.txn_seq) < term and not self._outcomes.has_header(verified.key):
                del self._verified[producer]


def _unverified(at: TopicPartition) -> KafkaError:
    message = f"the leader of {at[0]}-{at[1]} or the transaction changed while the write was being verified"
    return KafkaError(ErrorCode.not_leader_or_follower, message)
