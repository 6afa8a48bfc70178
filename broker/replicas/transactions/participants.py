"""The ranges that this node leads, as participants of transactions. See docs/design.md, "Commit protocol".

Each has a `Participant` for the length of one term. It is created when it is first needed, so an idle range has none.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from functools import partial

from msgspec import Struct

from broker.replicas.topics import RangeTopics
from broker.replicas.transactions.exchange import Exchange
from broker.replicas.view import RangesView
from raftish.tasks import Future, completion
from storage.io.clock import Scheduler
from storage.log.replicated.replica import RangeReplica
from storage.segment.payloads import LossTerms
from txn.core.identities import MAX_NAME_BYTES, wrong_producer
from txn.keys import TxnKey
from txn.messages import Scope
from txn.participant.participant import Participant, Producer, Writer, Written
from txn.participant.partition import Partition
from wire.errors import ErrorCode, KafkaError
from wire.records.walker import transactional_producer
from wire.request_types import ProducePartitionProduceData


class Joins(Struct, eq=False):
    """The Joins that one Produce request needs."""

    transactional_id: str
    implicit: bool
    """Transactions v2 (KIP-890): the write itself adds the partitions."""
    refused: dict[Producer, KafkaError]
    """Receives the error for each producer that may not write."""
    producer: Producer | None = None
    """As in Kafka, a request has one producer."""
    partitions: dict[object, tuple[Partition, list[int]]] = {}
    """By log: the first partition to join, and the indexes of all."""
    was_sent: bool = False
    waiting: int = 0

    def is_current(self) -> bool:
        """Return whether the Joins were sent, and no split or merge has replaced one of their ranges since."""
        return self.was_sent and all(first.log is log for log, (first, _) in self.partitions.items())

    def on_response(self, done: Callable[[], None], error: KafkaError | None) -> None:
        if error is not None and self.producer is not None:
            self.refused[self.producer] = error
        self.waiting -= 1
        if not self.waiting:
            done()


class RangeLog:
    """Implements `txn.participant.participant.ParticipantLog` for one term of a range's leader."""

    def __init__(self, replica: RangeReplica, loss_terms: LossTerms, scheduler: Scheduler) -> None:
        self.replica = replica
        self._loss_terms = loss_terms
        self._loss_term = max(term for _, _, term in loss_terms)
        self._scheduler = scheduler

    def loss_term(self) -> int:
        return self._loss_term

    def votes(self, keys: list[TxnKey], joined: Scope) -> list[int | None]:
        replica = self.replica
        first, last = max(joined.first, replica.first), min(joined.last, replica.last)
        return replica.transactions.votes(keys, first, last, joined.term)

    def prepare(self, keys: list[TxnKey], done: Written) -> None:
        try:
            self.replica.when_committed(self.replica.prepare(keys, self._loss_terms), done)
        except KafkaError as error:
            self._scheduler.call_soon(done, error)

    def is_closed(self, key: TxnKey) -> bool:
        return self.replica.is_closed(key)

    def show_committed(self, keys: list[TxnKey]) -> None:
        self.replica.show_committed(keys)

    def resolve(self, committed: list[TxnKey], aborted: list[TxnKey], done: Written) -> None:
        try:
            self.replica.when_committed(self.replica.resolve(committed, aborted), done)
        except KafkaError as error:
            self._scheduler.call_soon(done, error)

    def unresolved(self) -> Collection[TxnKey]:
        return self.replica.transactions.unresolved()


class RangeParticipants:
    """Keeps the participants in step with this node's leaderships, and joins transactions for Produce.

    Args:
        shard_of: Returns the coordinator shard of a transactional id.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        topics: RangeTopics,
        view: RangesView,
        exchange: Exchange,
        shard_of: Callable[[str], int],
    ) -> None:
        self._scheduler = scheduler
        self._topics = topics
        self._view = view
        self.exchange = exchange
        self._shard_of = shard_of
        self._by_group: dict[int, Participant] = {}
        self._by_log: dict[object, Participant] = {}
        self._logs: dict[int, RangeReplica] = {}
        exchange.range_participant = self.get

    def get(self, group: int) -> Participant | None:
        """Return a range's participant if this node leads the range and has committed in its term.

        Only then are the writes of earlier leaders committed, so that a Join may replace their terms with this one.
        """
        participant = self._by_group.get(group)
        if participant is not None:
            return participant
        replica = self._topics.replica_of(group)
        if replica is None or not replica.leads or not self._view.group_has_committed_in_term(group):
            return None
        record = self._topics.ranges.get(group)
        if record is None:
            return None
        scope = Scope(group, record.topic_id, record.first, record.last, replica.term)
        log = RangeLog(replica, self._view.loss_terms(group), self._scheduler)
        participant = Participant(scope, log, self._scheduler, self.exchange.send_to_coordinator)
        self._by_group[group] = self._by_log[replica] = participant
        self._logs[group] = replica
        return participant

    def of(self, partition: Partition) -> Participant | None:
        """Return the participant of the partition's range, as `get` does."""
        group = self._topics.serving_group(partition)
        return self.get(group) if group is not None else None

    def leader_changed(self, group: int) -> None:
        """The range's leader or term has changed, or its replica has left this node."""
        replica = self._topics.replica_of(group)
        participant = self._by_group.get(group)
        if participant is not None:
            if replica is self._logs[group] and replica.leads and replica.term == participant.scope.term:
                return
            del self._by_group[group], self._by_log[self._logs.pop(group)]
            participant.close()
        if replica is not None and replica.leads:
            replica.when_all_committed(partial(self._take_over, group, replica))

    def _take_over(self, group: int, replica: RangeReplica, error: Exception | None) -> None:
        """Ask about the transactions that earlier leaders left unresolved."""
        if error is None and replica.transactions.unresolved():
            self.get(group)

    def settle_all(self) -> list[Future[None]]:
        """Ask about every unresolved transaction of the ranges that this node leads. See `Participant.settle`."""
        inquiries = []
        for group in list(self._topics.ranges):
            replica = self._topics.replica_of(group)
            unresolved = list(replica.transactions.unresolved()) if replica is not None else []
            if unresolved and (participant := self.get(group)) is not None:
                inquiries.append(completion(partial(participant.settle, unresolved)))
        return inquiries

    def close(self) -> None:
        for participant in self._by_group.values():
            participant.close()

    # Called by the Produce handler.

    def find_unjoined(
        self, partitions: list[Partition], parts: Iterable[ProducePartitionProduceData], joins: Joins
    ) -> None:
        """Add those of a topic's `partitions` that are led here and that their batch may not be written to yet."""
        for part in parts:
            index = part.index
            producer = transactional_producer(part.records)  # Validation reports a malformed batch.
            if producer is None or not 0 <= index < len(partitions):
                continue
            partition = partitions[index]
            participant = self._by_log.get(partition.log)
            if participant is not None:
                writer = participant.writers.get(producer)
                if writer is not None and index in writer.joined:
                    continue
            elif not self._view.leads(partition):
                continue
            if joins.producer is None and len(joins.transactional_id) <= MAX_NAME_BYTES:
                joins.producer = producer
            if producer != joins.producer:
                # Each Join repeats the id, so made-up producers could turn one request into gigabytes between nodes.
                joins.refused[producer] = wrong_producer(joins.transactional_id[:100], producer[0])
            elif partition.log in joins.partitions:
                joins.partitions[partition.log][1].append(index)
            else:
                joins.partitions[partition.log] = partition, [index]

    def join(self, joins: Joins, deadline_ms: int, done: Callable[[], None]) -> None:
        """Send the Joins, and call `done` in a later event-loop iteration, when all have a response.

        If a range's leadership is too new or has ended, `Joins.was_sent` stays false, and `done` is called at the
        next change of the view or after `deadline_ms`. Route the request again then.
        """
        targets = []
        for log, (first, indexes) in joins.partitions.items():
            participant = self._by_log.get(log) or self.of(first)
            if participant is None:
                self._view.changed(deadline_ms).add_done_callback(lambda _: done())
                return
            targets.append((participant, first.topic, indexes))
        assert joins.producer is not None
        joins.was_sent, joins.waiting = True, len(targets)
        name, on_response = joins.transactional_id, partial(joins.on_response, done)
        shard = self._shard_of(name)
        for participant, topic, indexes in targets:
            participant.join(shard, name, joins.producer, topic, indexes, joins.implicit, on_response)

    def writer(self, partition: Partition, producer: Producer) -> Writer | None:
        """Return the producer's transaction if it has joined the partition in this term and is not closed."""
        participant = self._by_log.get(partition.log)
        if participant is not None:
            writer = participant.writers.get(producer)
            if writer is not None and partition.index in writer.joined:
                return writer
        return None

    def is_writing(self, partition: Partition, producer_id: int, epoch: int) -> bool:
        """Return whether the producer has an open transaction that wrote to the partition."""
        # The partition learns of a batch when Raft commits it, which can be after the batch was acknowledged.
        return (
            partition.transactions.is_writing(producer_id)
            or self.writer(partition, (producer_id, epoch)) is not None
        )

    # fault point: participants.follows-loss
    def follows_loss(self, partition: Partition, writer: Writer) -> bool:
        """Return whether a gap in the producer's sequence numbers may be due to lost batches of earlier transactions.

        Raises:
            KafkaError: TRANSACTION_ABORTABLE if it may be due to lost batches of this one.
        """
        state = partition.producers.states.get(writer.key[0])
        group = self._topics.serving_group(partition)
        if state is None or group is None or writer.durable:
            return False
        *_, last_offset = state.batches[-1]
        if max(partition.epoch_at(last_offset), 0) >= self._view.loss_term(group, partition.index):
            return False
        if writer.key in partition.transactions:
            raise KafkaError(
                ErrorCode.transaction_abortable,
                f"{partition} may have lost writes of this transaction, because several replicas failed",
            )
        return True
