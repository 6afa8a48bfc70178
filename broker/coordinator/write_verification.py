"""The coordinator's side of write verification. See docs/design.md, "Transactions on a cluster".

The requests of one event-loop iteration share one metadata write and one barrier.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from broker.peers.transactions import (
    LeaderPartition,
    RangeRetired,
    Refused,
    VerifyWriteRequest,
    WriteVerified,
)
from broker.replicas.topics import RangeTopics
from raftish.net.rpc import Respond
from storage.io.clock import Scheduler
from txn import keys
from txn.coordinator.coordinator import Coordinator
from txn.core.identities import unavailable
from txn.retry import apply_with_retry
from txn.store import MetaStore, Op, Put, StoreFailed
from txn.transaction import UNKNOWN_TERM, State, Transaction, may_have_lost
from wire.errors import ErrorCode, KafkaError

MAX_BATCHED_PARTITIONS: Final = 1_000
"""Transactions share a metadata write only up to this many partitions in all, which keeps it below the size limit."""

Done = Callable[[Exception | None], None]
Response = Respond[WriteVerified | Refused | RangeRetired]
_Waiting = list[tuple[Transaction, Response]]


class WriteVerification:
    """Serves `VerifyWriteRequest` during one term of a shard.

    Args:
        confirm: Calls back after a barrier of the shard's Raft group.
    """

    def __init__(
        self,
        store: MetaStore,
        scheduler: Scheduler,
        coordinator: Coordinator,
        topics: RangeTopics,
        confirm: Callable[[Done], None],
    ) -> None:
        self._store = store
        self._scheduler = scheduler
        self._coordinator = coordinator
        self._topics = topics
        self._confirm = confirm
        self._waiting: _Waiting = []
        """The accepted requests whose transactions have yet to be recorded."""
        self._waiting_partitions = 0

    def verify(self, request: VerifyWriteRequest, respond: Response) -> None:
        """Add the request's partitions to the producer's transaction, and respond when its record is replicated.

        A refusal is sent only after this node has confirmed its leadership, since a newer controller may know a newer
        producer epoch.
        """
        if not self._store.takes():
            respond(None)
            return
        for one in request.partitions:
            # The leader of a retired range may not know yet that it is retired.
            record = self._topics.ranges.get(one.group)
            if record is None or record.retired:
                respond(RangeRetired())
                return
        if self._coordinator.open.queue_if_busy(
            request.transactional_id, partial(self.verify, request, respond)
        ):
            return  # The request is retried when the id's previous transaction has ended.
        try:
            transaction = self._admit(request)
        except (KafkaError, StoreFailed) as failure:
            refusal = failure if isinstance(failure, KafkaError) else unavailable(failure)
            self._confirm(
                lambda error: respond(Refused(refusal.code, refusal.message) if error is None else None)
            )
            return
        size = len(transaction.partitions)
        if size > MAX_BATCHED_PARTITIONS - self._waiting_partitions:
            self._record([(transaction, respond)])
            return
        if not self._waiting:
            self._scheduler.call_soon(self._record_waiting)
        self._waiting.append((transaction, respond))
        self._waiting_partitions += size

    def _admit(self, request: VerifyWriteRequest) -> Transaction:
        """Add the partitions and their leaders' terms to the transaction in memory.

        Raises:
            KafkaError: As `Verification.verify_write`. NOT_LEADER_OR_FOLLOWER if a partition has a later leader.
                TRANSACTION_ABORTABLE if a range may have lost earlier writes of a transaction that is not durable.
            StoreFailed: This node no longer leads the metadata.
        """
        places = request.partitions
        for one in places:
            topic = self._topics.get(one.topic)
            if topic is None or one.partition >= len(topic.partitions):
                raise KafkaError(
                    ErrorCode.unknown_topic_or_partition, f"{one.topic}-{one.partition} does not exist"
                )
        transaction = self._coordinator.admission.verify_write(
            request.transactional_id,
            request.producer_id,
            request.epoch,
            (places[0].topic, places[0].partition),
            implicit=request.implicit,
            record=False,
        )
        try:
            self._add_terms(transaction, places, implicit=request.implicit)
        except KafkaError:
            # The transaction may have just begun, and its timeout is found through its record.
            self._coordinator.open.store_header(transaction)
            raise
        return transaction

    def _add_terms(
        self, transaction: Transaction, places: Sequence[LeaderPartition], *, implicit: bool
    ) -> None:
        for group, topic, index, term, loss_term in places:
            self._coordinator.admission.verify_further(transaction, (topic, index), implicit=implicit)
            recorded = transaction.terms.get((group, topic, index), UNKNOWN_TERM)
            if recorded > term:
                raise KafkaError(
                    ErrorCode.not_leader_or_follower,
                    f"{topic}-{index} has a leader in the later term {recorded}",
                )
            if may_have_lost(recorded, loss_term) and not transaction.durable:
                raise KafkaError(
                    ErrorCode.transaction_abortable,
                    f"{topic}-{index} may have lost writes of this transaction, because several replicas failed",
                )
            transaction.terms[group, topic, index] = term

    def _record_waiting(self) -> None:
        waiting, self._waiting, self._waiting_partitions = self._waiting, [], 0
        self._record(waiting)

    def _record(self, waiting: _Waiting) -> None:
        """Write the records of these transactions, then answer their requests."""
        transactions = dict(waiting)

        def headers() -> list[Op]:
            # A transaction that has ended since was closed at these leaders too, and has a later record.
            return [Put(keys.txn(one.key), one.header()) for one in transactions if one.state is State.OPEN]

        def applied(_: int) -> None:
            durable = [one for one in waiting if one[0].durable]
            if len(durable) < len(waiting):
                self._answer_when_replicated([one for one in waiting if not one[0].durable], None)
            if durable:
                self._store.when_durable(self._store.lsn, partial(self._answer_when_replicated, durable))

        apply_with_retry(
            self._store, self._scheduler, headers, applied, partial(_answer, waiting), lazily=True
        )

    def _answer_when_replicated(self, waiting: _Waiting, error: Exception | None) -> None:
        if error is None:
            self._store.when_replicated(partial(_answer, waiting))
        else:
            _answer(waiting, error)


def _answer(waiting: _Waiting, error: Exception | None) -> None:
    for transaction, respond in waiting:
        respond(WriteVerified(transaction.txn_seq, transaction.durable) if error is None else None)
