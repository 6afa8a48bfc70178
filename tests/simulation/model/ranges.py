"""The leader of a range: the product's Produce path, participant, read barrier and transaction state.

`Replica`, `Partition` and `Node` stand in for the classes that hold files and connections.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple

from broker.api.data import produce_errors, produce_response
from broker.metadata import succession
from broker.metadata.records import RangeRecord
from broker.replicas.sequence_gaps import SequenceGaps
from broker.replicas.transactions.participants import Joins, RangeParticipants
from broker.replicas.transactions.read_barrier import ReadBarrier, prepared_transactions
from storage.log.partition_transactions import PartitionTransactions
from storage.log.replicated.replica import RangeReplica
from storage.log.transactions import RangeTransactions
from storage.segment.layout import Appended
from storage.segment.payloads import LossTerms, Outcomes, Prepare
from storage.segment.producers import ProducerBudget, ProducerStates
from tests.simulation.model.fingerprint import Constant
from tests.simulation.model.layout import Reshape, becoming
from tests.simulation.model.oracle import Value, View
from tests.simulation.model.process import Address, Callback, Envelope, Leader, Request, Response
from tests.support.fault_points import fault_point
from txn import keys
from txn.keys import TxnKey
from txn.messages import ToCoordinator
from wire.errors import ErrorCode, KafkaError
from wire.records.batch import TRANSACTIONAL_BIT, BatchHeader


class Batch(NamedTuple):
    """A batch of one record."""

    partition: int
    offset: int
    term: int
    key: TxnKey
    sequence: int
    value: Value


class Snapshot(NamedTuple):
    """What is left of a range when its log is trimmed: the batches, but no Prepare or Outcomes entry."""

    batches: tuple[Batch, ...] = ()
    aborted: tuple[tuple[int, int, int, int], ...] = ()
    unresolved: tuple[bytes, ...] = ()


class Record(Constant):
    def __init__(self, record: RangeRecord) -> None:
        self.value = record
        self.label = record.loss_terms


def _header(producer: tuple[int, ...], sequence: int) -> BatchHeader:
    return BatchHeader(0, 0, 0, 2, 0, TRANSACTIONAL_BIT, 0, 0, 0, producer[0], producer[1], sequence, 1)


class Partition:
    """Stands in for `txn.participant.partition.Partition` and its `PartitionLog`."""

    earliest_offset = 0
    # The Produce handler writes these, and nothing in the model reads them.
    bytes_in = records_in = acknowledged_end = property(lambda self: 0, lambda self, value: None)

    def __init__(self, log: Replica, topic: str, index: int) -> None:
        self.log = log
        self.topic = topic
        self.index = index
        self.batches: list[Batch] = []
        self.high_watermark = 0
        self.transactions = PartitionTransactions()
        self.producers = ProducerStates(ProducerBudget(100, 0))

    def __repr__(self) -> str:
        return f"{self.topic}{self.index}"

    @property
    def end_offset(self) -> int:
        return len(self.batches)

    def epoch_at(self, offset: int) -> int:
        return self.batches[offset].term

    def add(self, batch: Batch) -> None:
        self.batches.append(batch)
        self.producers.update(_header(batch.key, batch.sequence), batch.offset, 0)

    def kept(self) -> Iterator[Batch]:
        """Yield the committed batches that are not aborted."""
        for batch in self.batches[: self.high_watermark]:
            if not self.transactions.is_aborted(batch.key[0], batch.offset):
                yield batch

    def shown(self) -> tuple[Value, ...]:
        """Return the values that no transaction but another one holds back from a `read_committed` reader."""
        first = dict(self.transactions.open_transactions())
        return tuple(one.value for one in self.kept() if one.offset < first.get(one.key, self.end_offset))


class Replica:
    """Stands in for `RangeReplica`, whose files and Raft group are a `Leader` here."""

    __class__ = RangeReplica  # for isinstance
    leads = True

    def __init__(self, leader: Leader, record: RangeRecord, snapshot: Snapshot) -> None:
        self._leader = leader
        self.term, self.first, self.last = leader.term, record.first, record.last
        indexes = range(record.first, record.last + 1)
        self.partitions = {index: Partition(self, record.topic, index) for index in indexes}
        self.transactions = RangeTransactions({i: one.transactions for i, one in self.partitions.items()})
        self.transactions.restore(snapshot.unresolved)
        for batch in snapshot.batches:
            if batch.partition in indexes:
                self.partitions[batch.partition].add(batch)
        for index, *aborted in snapshot.aborted:
            if index in indexes:
                self.partitions[index].transactions.add_aborted(*aborted)
        for partition in self.partitions.values():
            partition.high_watermark = partition.end_offset
            partition.producers.restore(partition.producers.snapshot())

    def snapshot(self) -> Snapshot:
        partitions = self.partitions.values()
        return Snapshot(
            tuple(batch for one in partitions for batch in one.batches[: one.high_watermark]),
            tuple(
                (one.index, *aborted)
                for one in partitions
                for aborted in one.transactions.aborted_within(0, one.end_offset)
            ),
            (self.transactions.snapshot(),),
        )

    def append(
        self,
        index: int,
        header: BatchHeader,
        value: Value,
        txn_seq: int,
        require_known_producer: bool = False,
    ) -> Appended:
        partition, leader = self.partitions[index], self._leader
        duplicate = partition.producers.check(header, 0, require_known_producer=require_known_producer)
        if duplicate is not None:
            is_committed = duplicate.last_offset < partition.high_watermark
            return Appended(*duplicate, leader.committed if is_committed else leader.end, True)
        key = header.producer_id, header.producer_epoch, txn_seq
        batch = Batch(index, partition.end_offset, self.term, key, header.base_sequence, value)
        partition.add(batch)
        return Appended(batch.offset, batch.offset, leader.append(batch), False)

    def prepare(self, prepared: Collection[TxnKey], loss_terms: LossTerms) -> int:
        return self._leader.append(Prepare(loss_terms, list(prepared)))

    def resolve(self, committed: Collection[TxnKey], aborted: Collection[TxnKey]) -> int:
        return self._leader.append(Outcomes(list(committed), list(aborted)))

    def is_closed(self, key: TxnKey) -> bool:
        return self.transactions.is_prepared(key) or any(
            key in (entry.keys if isinstance(entry, Prepare) else (*entry.committed, *entry.aborted))
            for entry in self._leader.tail
            if not isinstance(entry, Batch)
        )

    def show_committed(self, committed: Collection[TxnKey]) -> None:
        self.transactions.show_committed(committed)

    def when_replicated(self, done: Callback) -> None:
        self._leader.when_replicated(done)

    def when_committed(self, position: int, done: Callback) -> None:
        self._leader.when_committed(position, done)

    when_durable = when_committed


class Node:
    """Stands in for the `NodeContext`, `RangeTopics`, `RangesView` and `Exchange` of a node with one range."""

    has_peers = True

    def __init__(self, leader: RangeLeader) -> None:
        self._leader = leader
        self.participants = RangeParticipants(leader.loop, self, self, self, lambda _: 0)

    @property
    def topics(self) -> Node:
        return self

    cluster = topics

    @property
    def ranges(self) -> dict[int, RangeRecord]:
        return {self._leader.address.name: self._leader.record.value}

    def replica_of(self, group: int) -> Replica:
        return self._leader.replica

    def serving_group(self, partition: Partition) -> int:
        return self._leader.address.name

    def leads(self, partition: Partition) -> bool:
        return True

    def group_has_committed_in_term(self, group: int) -> bool:
        return True

    @property
    def sequence_gaps(self) -> SequenceGaps:
        return SequenceGaps(has_peers=False)  # Peers would only add a retry.

    def loss_terms(self, group: int) -> LossTerms:
        return succession.loss_terms(self._leader.record.value, self._leader.loss_term)

    def loss_term(self, group: int, partition: int) -> int:
        return next(term for _, last, term in self.loss_terms(group) if partition <= last)

    def send_to_coordinator(self, message: ToCoordinator) -> None:
        self._leader.send(Address(keys.shard_participant(message.shard)), message)


_TOPIC = SimpleNamespace(rules=SimpleNamespace(min_insync_replicas=1))


class RangeLeader(Leader):
    def __init__(
        self, group: int, record: RangeRecord, term: int, loss_term: int, snapshot: Snapshot
    ) -> None:
        super().__init__(group, term, loss_term)
        self.record = Record(record)
        self.replica = Replica(self, record, snapshot)
        self._node = Node(self)
        self._participant = self._node.participants.get(group)
        self._reads = ReadBarrier(self.loop, self._node.participants, None)

    def successor(self, loss_term: int, is_restart: bool) -> Callable[[], Leader]:
        group, snapshot = self.address.name, self.replica.snapshot()
        return partial(RangeLeader, group, self.record.value, self.term + 1, loss_term, snapshot)

    def apply(self, entry: Batch | Prepare | Outcomes) -> None:
        replica = self.replica
        if isinstance(entry, Batch):
            replica.partitions[entry.partition].high_watermark = entry.offset + 1
            replica.transactions.add_batch(entry.key, entry.partition, entry.offset, entry.offset)
            return
        if isinstance(entry, Prepare):
            for index in replica.partitions:
                loss_term = self._node.loss_term(0, index)
                for key in entry.keys:
                    self.report("vote", key, self.record.value.topic_id, index, self.term, loss_term)
        else:
            for key in (*entry.committed, *entry.aborted):
                # A late Prepare entry makes a resolved transaction unresolved again, but without any writes.
                if self._has_writes(key):
                    self.report("resolved", self.record.value.topic, key, key in entry.committed)
        replica.transactions.apply(entry, self.term)
        replica.transactions.released.clear()

    def _has_writes(self, key: TxnKey) -> bool:
        return any(key in partition.transactions for partition in self.replica.partitions.values())

    def view(self) -> View:
        partitions = self.replica.partitions.values()
        unresolved = [*self.replica.transactions.unresolved(), *self._participant.writers]
        unresolved += [key for one in partitions for key in one.transactions.open_transactions()]
        return View(
            tuple(batch.value for one in partitions for batch in one.kept()),
            f"range {self.address.name} has not resolved {unresolved}" if unresolved else "",
        )

    def shown(self) -> list[Value]:
        return [value for partition in self.replica.partitions.values() for value in partition.shown()]

    def receive(self, envelope: Envelope) -> None:
        message = envelope.message
        if not isinstance(message, Request):
            self._participant.receive(message, partial(self.send, envelope.sender))
            return
        partition = self.replica.partitions[int(envelope.to.name[1])]
        if message.kind == "read":
            self.when_replicated(partial(self._read, envelope, partition))
        elif self._node.participants.writer(partition, message.producer) is not None:
            self._write(envelope, partition, {})
        else:
            unjoined = {self.replica: (partition, [partition.index])}
            joins = Joins(message.transactional_id, message.v2, {}, message.producer, unjoined)
            self._node.participants.join(joins, 0, partial(self._write, envelope, partition, joins.refused))

    def _write(self, envelope: Envelope, partition: Partition, refused: dict) -> None:
        request = envelope.message
        sequence, value = request.arguments
        call = _Call(self, envelope)
        state = _ProduceState(self._node, call, request.transactional_id, -1, refused)
        header = _header(request.producer, sequence)
        try:
            fault_point("produce.append").function(state, _TOPIC, "", partition, header, value)
        except KafkaError as error:
            part = SimpleNamespace(index=partition.index, records=None)
            call.code = produce_errors.rejected(state, None, "", part, error).error
        state.finish()

    def _read(self, envelope: Envelope, partition: Partition, _: None) -> None:
        def settled(in_doubt: Collection[TxnKey], _: bool) -> None:
            code = ErrorCode.offset_not_available if in_doubt else ErrorCode.none
            self.send(envelope.sender, Response(envelope.message.number, code, partition.shown()))

        self._reads.before_fetch({partition: prepared_transactions(partition)}, settled)


class _ProduceState(produce_response.ProduceState):
    def name_leader(self, partition: Any, result: Any) -> None:
        """The model's clients always find the leader."""


class _Call:
    """Stands in for the `Call` of a Produce request."""

    correlation_id = 0
    stats = SimpleNamespace(errors=Counter())

    def __init__(self, leader: Leader, envelope: Envelope) -> None:
        request = envelope.message
        self.version = produce_errors.IMPLICIT_ADD_VERSION if request.v2 else produce_errors.ABORTABLE_VERSION
        self.first_sequences = {}
        self.code = ErrorCode.none
        self._send = partial(leader.send, envelope.sender)
        self._number = request.number

    def answer_encoded(self, *_: Any) -> None:
        self._send(Response(self._number, self.code))


def children(change: Reshape, parents: list[RangeLeader]) -> dict[int, Callable[[], Leader]]:
    """Return the constructors of the first leaders of the children. The parents have committed their whole logs."""
    records = {one.address.name: becoming(one.record.value, change.children) for one in parents}
    statuses = {
        one.address.name: SimpleNamespace(term=one.term, loss_term=one.loss_term, leader=0) for one in parents
    }
    snapshots = [one.replica.snapshot() for one in parents]
    snapshot = Snapshot(*(sum(parts, ()) for parts in zip(*snapshots, strict=True)))
    return {
        group: partial(RangeLeader, group, record, record.base_term + 1, 0, snapshot)
        for group, record in succession.succeeded(records, statuses, 0)[1].items()
    }
