"""Transactions at the leaders of ranges: what may be written, and what the coordinator asks (design, section 14).

    write     the first write of a transaction to a partition asks the coordinator ("admit"); what is let in is kept,
              and counts as long as no other leader can have closed it
    close     the coordinator ends the transaction here: no further write of it, and where it wrote
    stands    whether what it wrote is committed, as soon as that is known

Guarantees: no batch is appended under a transaction that was closed here, in whatever order notes come; what "close"
says is all that this leader's term holds of it; "stands" is answered by a leader alone, and no only where the position
can never be committed: it is not in the log of a leader whose own term has a commit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

from broker.api.data.produce import IMPLICIT_ADD_VERSION, TOPIC_ID_VERSION
from broker.net.call import Call
from broker.peers.transactions import (
    AbortRequest,
    Ack,
    CheckWritesRequest,
    CheckWritesResponse,
    CloseRequest,
    CloseResponse,
    ForgetSequencesRequest,
    LedPartition,
    RangeRetired,
    Refused,
    VerifyWriteRequest,
    WriteVerified,
)
from broker.replicas.topics import RangeTopics
from broker.replicas.transactions.outcomes import Outcomes, spans_of
from broker.replicas.transactions.positions import committed_of, forget_sequences, stands_at
from broker.replicas.view import RangesView
from raftish.net.rpc import Respond, RpcEndpoint
from storage.log.replicated.replica import RangeReplica
from storage.log.sequencing import SequencedRange
from txn import keys
from txn.participant.partition import Partition
from txn.transaction import (
    UNKNOWN_TERM,
    SegmentWrite,
    TopicPartition,
    WritesBySegment,
    joined,
    within,
)
from wire.errors import ErrorCode, KafkaError
from wire.records.batch import TRANSACTIONAL_BIT, parse_header

Producer = tuple[int, int]
"""(producer id, epoch)"""
LeaderStatus = tuple[int, int]
"""(range's group, leader epoch)"""


@dataclass(slots=True, eq=False)
class Admitted:
    """A transaction that may write here."""

    key: keys.TxnKey
    partitions: dict[TopicPartition, LeaderStatus] = field(default_factory=dict)
    """Each with the range, and the leader epoch, in which the coordinator let it in last."""
    writes: dict[Partition, WritesBySegment] = field(default_factory=dict)
    lsns: dict[SequencedRange, int] = field(default_factory=dict)
    durable: bool = False
    """`Transaction.durable`. The positions of such a transaction are read from the committed log."""

    untraced = True
    """That it is open is on record by now, where that is due: nothing has to be waited for here."""

    @property
    def txn_seq(self) -> int:
        return self.key[2]


@dataclass(slots=True, eq=False)
class Closed:
    """Where a transaction wrote that takes no more writes here: until it is settled, the coordinator may ask again."""

    terms: dict[int, int] = field(default_factory=dict)
    """By group, the term of this leader's in which it was closed last."""
    writes: dict[Partition, WritesBySegment] = field(default_factory=dict)
    lsns: dict[SequencedRange, int] = field(default_factory=dict)


@dataclass(slots=True, eq=False)
class _Asked:
    """What waits for the coordinator's word, for one producer of one request."""

    producer: Producer
    wanted: dict[TopicPartition, LeaderStatus]
    done: Callable[[KafkaError | None], None]
    moved: Callable[[], None]
    cancel: Callable[[], None] = lambda: None
    ended: set[keys.TxnKey] = field(default_factory=set)
    """What was closed while this waited. Should the word that comes be of one of these, nobody can tell which was first
    at the coordinator: it is asked again."""


class Told(Protocol):
    def __call__(self, producer: Producer, error: KafkaError | None, *, moved: bool = False) -> None: ...


class WriteVerifier:
    """In place of a node's coordinator, for Produce. `coordinator()` is the number of the node that it is."""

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
        self._open: dict[Producer, Admitted] = {}
        self._waiting: list[_Asked] = []
        self._closed: dict[keys.TxnKey, Closed] = {}
        rpc.serve(CloseRequest, self._close)
        rpc.serve(CheckWritesRequest, self._stands)
        rpc.serve(ForgetSequencesRequest, self._forget)

    @property
    def admission(self) -> WriteVerifier:
        return self

    @property
    def open(self) -> WriteVerifier:
        return self

    def abort_by_administrator(self, producer_id: int, reply: Callable[[KafkaError | None], None]) -> None:
        """As `OpenTransactions.abort_by_administrator`, by the coordinator."""

        def done(response: Ack | Refused | None) -> None:
            assert response is not None
            reply(KafkaError(response.code, response.message) if isinstance(response, Refused) else None)

        self._rpc.start_call(lambda: AbortRequest(producer_id), done, target=self._coordinator)

    # Writing.

    def before_write(
        self, call: Call, request: Any, write: Callable[[], None], again: Callable[[], None]
    ) -> None:
        """Call `write` when the coordinator has said what it must of the transaction; the connection waits. `again`
        where others have succeeded a range meanwhile."""
        call.refused_producers = {}
        asked = self._unknown(call, request)
        if not asked:
            write()
            return
        call.hold()
        waiting = len(asked)
        refused: dict[Producer, KafkaError] = {}
        has_moved = False

        def told(producer: Producer, error: KafkaError | None, *, moved: bool = False) -> None:
            nonlocal waiting, has_moved
            has_moved |= moved
            if error is not None:
                refused[producer] = error
            waiting -= 1
            if not waiting:
                call.refused_producers = refused
                call.release(again if has_moved else write)

        implicit = call.version >= IMPLICIT_ADD_VERSION
        for producer, wanted in asked.items():
            self._ask(request.transactional_id, producer, wanted, told, implicit=implicit)

    def _unknown(self, call: Call, request: Any) -> dict[Producer, dict[TopicPartition, LeaderStatus]]:
        """Of each producer of the request, the partitions led here for which the coordinator must be asked."""
        found: dict[Producer, dict[TopicPartition, LeaderStatus]] = {}
        for data in request.topic_data:
            topic = (
                self._topics.get_by_id(data.topic_id)
                if call.version >= TOPIC_ID_VERSION
                else self._topics.get(data.name)
            )
            if topic is None:
                continue
            for part in data.partition_data:
                if not 0 <= part.index < len(topic.partitions):
                    continue
                partition = topic.partitions[part.index]
                led = self._led_in(partition)
                if led is None:
                    continue
                try:
                    header = parse_header(part.records)
                except (KafkaError, TypeError):
                    continue  # the handler says so
                producer = header.producer_id, header.producer_epoch
                if header.attributes & TRANSACTIONAL_BIT and not self._is_still_in(producer, partition, led):
                    found.setdefault(producer, {})[topic.name, part.index] = led
        return found

    def _led_in(self, partition: Partition) -> LeaderStatus | None:
        """Where this node takes writes to it; None where it does not lead it."""
        group = self._topics.group_of(partition)
        if group is None or not self._view.leads(partition) or self._topics.serving_group(partition) != group:
            return None
        return group, partition.log.term

    def _is_in(self, producer: Producer, partition: Partition) -> bool:
        admitted = self._open.get(producer)
        led = self._led_in(partition)
        at = partition.topic, partition.index
        return admitted is not None and led is not None and admitted.partitions.get(at) == led

    def _is_still_in(self, producer: Producer, partition: Partition, led: LeaderStatus) -> bool:
        """Where another leader may have closed it, a batch may be of the next transaction under the same epoch, whose
        commit would not miss it. A durable transaction's is answered by a majority alone."""
        return self._is_in(producer, partition) and (
            self._open[producer].durable or self._view.has_lease(led[0])
        )

    def _ask(
        self,
        name: str,
        producer: Producer,
        wanted: dict[TopicPartition, LeaderStatus],
        told: Told,
        *,
        implicit: bool,
    ) -> None:
        asked = _Asked(
            producer,
            wanted,
            lambda error: told(producer, error),
            lambda: told(producer, None, moved=True),
        )
        partitions = tuple(
            LedPartition(group, *at, self._view.lineage(group)) for at, (group, _) in wanted.items()
        )
        request = VerifyWriteRequest(name, *producer, implicit, partitions)
        self._waiting.append(asked)
        asked.cancel = self._rpc.start_call(
            lambda: request, partial(self._told, asked), target=self._coordinator
        )

    def _told(self, asked: _Asked, response: WriteVerified | Refused | RangeRetired | None) -> None:
        if asked not in self._waiting:
            return  # closed meanwhile
        self._waiting.remove(asked)
        assert response is not None
        if isinstance(response, RangeRetired):
            asked.moved()
            return
        if isinstance(response, Refused):
            asked.done(KafkaError(response.code, response.message))
            return
        key = (*asked.producer, response.txn_seq)
        if key in asked.ended:
            asked.done(_not_now("its transaction was closed while the coordinator was asked"))
            return
        admitted = self._open.get(asked.producer)
        if admitted is not None and admitted.key[2] > key[2]:
            asked.done(_not_now("a coordinator that is one no more has answered"))
            return
        if admitted is None or admitted.key != key:
            admitted = self._open[asked.producer] = Admitted(key, durable=response.durable)
        admitted.partitions |= asked.wanted
        asked.done(None)

    def admit_write(
        self, name: str | None, producer_id: int, epoch: int, at: TopicPartition, *, implicit: bool
    ) -> Admitted:
        """As `txn.coordinator.verification.Verification.admit_write`, of what was asked for."""
        if name is None:
            raise KafkaError(
                ErrorCode.transactional_id_authorization_failed,
                "a transactional batch without a transactional id",
            )
        producer = producer_id, epoch
        admitted = self._open.get(producer)
        if admitted is None:
            raise _not_now("it does not lead the partition as it did")
        self.admit_further(admitted, at, implicit=implicit)
        return admitted

    def admit_further(self, transaction: Admitted, at: TopicPartition, *, implicit: bool) -> None:
        topic, index = at
        if not self._is_in(transaction.key[:2], self._topics.partition(self._topics.get(topic), index)):
            raise _not_now("it does not lead the partition as it did")

    def is_writing(self, partition: Partition, producer_id: int, epoch: int) -> bool:
        """Whether the producer has an open transaction that wrote to the partition."""
        if partition.transactions.is_writing(producer_id):
            return True
        # The partition learns of a batch when Raft commits it, which can be after the batch was acknowledged.
        admitted = self._open.get((producer_id, epoch))
        return admitted is not None and partition in admitted.writes

    @staticmethod
    def wrote(
        transaction: Admitted, partition: Partition, segment_id: int, first: int, last: int, lsn: int
    ) -> None:
        if transaction.durable:
            return
        write = transaction.writes.setdefault(partition, {}).setdefault(segment_id, SegmentWrite(first, last))
        # Offsets go back where the group was full and did not take a turn's batches.
        write.first, write.last = min(write.first, first), last
        transaction.lsns[partition.log] = lsn

    @staticmethod
    def when_traced(durable: bool, done: Callable[[Exception | None], None]) -> None:
        """The coordinator waited for that."""
        done(None)

    # Ending.

    def _led(self, group: int, indexes: Iterable[int]) -> tuple[RangeReplica, list[Partition]] | None:
        """The log of a range that this node leads, and these partitions in order; None where it does not. The range may
        have been succeeded by others, which have its partitions now."""
        partitions = self._topics.partitions_of(group)
        found = [partitions[index] for index in indexes if index in partitions]
        replica = self._topics.replica_of(group)
        return (replica, found) if replica is not None and replica.leads and found else None

    def _close(self, peer: int, request: CloseRequest, respond: Respond[CloseResponse]) -> None:
        """Serve `CloseRequest`.

        What the transaction wrote under a term that is not in the lineage may be lost. If it is durable, that is only
        what was never answered, so the answer is what is committed of it, when all that this leader took is. An abort
        waits for that, too, beside its own record: its producer may count on from the sequences that it used.
        """
        key, group, terms = request.key, request.group, request.terms
        durable, aborts = request.durable, request.aborts
        led = self._led(group, terms)
        if led is None:
            respond(None)
            return
        producer_id, _, txn_seq = key
        log, partitions = led
        term, lineage = log.term, self._view.lineage(group)
        is_all_own = not durable and set(terms.values()) == {term} == set(lineage)
        if max(terms.values()) > term or (
            not is_all_own and not self._view.group_has_committed_in_term(group)
        ):
            respond(None)
            return
        if UNKNOWN_TERM in terms.values() and not self._view.has_lease(group):
            respond(None)  # a later leader may have let it in
            return
        closed = self._closed.get(key)
        # A repeat comes late: who waits may be the same producer's next transaction, under the same epoch.
        self._refuse_waiting(key, group, partitions, is_repeat=closed is not None and group in closed.terms)
        own = self._end_in(key, group, log, partitions)
        for partition in partitions:
            if terms[partition.index] not in (*lineage, UNKNOWN_TERM) and (aborts or not durable):
                # Batches of it may be missing: after its abort its sequences may go on from anywhere.
                forget_sequences(partition, producer_id, txn_seq)

        def say(error: Exception | None = None) -> None:
            if error is not None:
                respond(None)
                return
            # What an earlier leader took is committed by now.
            before = {} if is_all_own else committed_of(key, self._outcomes, log, partitions)
            if before is None:
                respond(None)
                return
            written = [
                span
                for partition in partitions
                for span in spans_of(
                    within(joined(before.get(partition, {}), own.get(partition, {})), group), partition.index
                )
            ]
            respond(CloseResponse(lineage, written))

        if durable or aborts:
            log.when_all_committed(say)
        else:
            say()

    def _refuse_waiting(self, key: keys.TxnKey, group: int, led: list[Partition], *, is_repeat: bool) -> None:
        """A write that waits for the coordinator's word came too late, should it be of this transaction. Of a repeat
        that word says whether it is."""
        places = {(partition.topic, partition.index) for partition in led}
        for asked in list(self._waiting):
            wanted = {at for at, (of, _) in asked.wanted.items() if of == group}
            if asked.producer != key[:2] or not places & wanted:
                continue
            if is_repeat:
                asked.ended.add(key)
                continue
            self._waiting.remove(asked)
            asked.cancel()
            asked.done(KafkaError(ErrorCode.transaction_abortable, "its transaction is ending"))

    def _end_in(
        self, key: keys.TxnKey, group: int, log: SequencedRange, led: list[Partition]
    ) -> dict[Partition, WritesBySegment]:
        """No more of it there; what it wrote under this leader, however often that is asked."""
        closed = self._closed.setdefault(key, Closed())
        if closed.terms.get(group) != log.term:
            # Of an earlier leadership of this node: what is left of that is committed.
            for partition in led:
                writes = closed.writes.get(partition, {})
                for segment_id in within(writes, group):
                    del writes[segment_id]
            closed.lsns.pop(log, None)
        closed.terms[group] = log.term
        admitted = self._open.get(key[:2])
        if admitted is not None and admitted.key == key:
            for partition in led:
                at = partition.topic, partition.index
                let_in = admitted.partitions.get(at)
                if let_in is not None and let_in[0] == group:
                    del admitted.partitions[at]
                writes = admitted.writes.get(partition, {})
                mine = within(writes, group)
                for segment_id in mine:
                    del writes[segment_id]
                if mine and not writes:
                    del admitted.writes[partition]
                # What another term of this node's took is committed, and the coordinator finds it so. Where it was let
                # in to a successor since, this is all of it.
                if mine and (let_in == (group, log.term) or (let_in is not None and let_in[0] != group)):
                    closed.writes[partition] = joined(closed.writes.get(partition, {}), mine)
                    if log in admitted.lsns:
                        closed.lsns[log] = admitted.lsns[log]
            if not admitted.partitions and not admitted.writes:
                del self._open[key[:2]]
        return closed.writes

    def _stands(self, peer: int, request: CheckWritesRequest, respond: Respond[CheckWritesResponse]) -> None:
        key, group, term, positions = request.key, request.group, request.term, request.written
        partitions = self._topics.partitions_of(group)
        led = self._led(group, partitions)
        if led is None:
            respond(None)
            return
        log, _ = led
        closed = self._closed.get(key)
        if closed is not None and closed.terms.get(group) == log.term and term in self._view.lineage(group):
            lsn = closed.lsns.get(log, 0)
            log.when_durable(lsn, lambda error: respond(CheckWritesResponse(True) if error is None else None))
            return
        if positions is None:
            respond(None)
            return
        if not self._view.group_has_committed_in_term(group):
            respond(None)
            return
        verdicts = [stands_at(log, partitions[index], key, term, last) for index, _, _, last in positions]
        if False in verdicts:
            respond(CheckWritesResponse(False))
        else:
            respond(CheckWritesResponse(True) if None not in verdicts else None)

    def settled(self, key: keys.TxnKey) -> None:
        """Its header is gone: nobody asks for it any more. It is open here still where another leader closed it."""
        self._closed.pop(key, None)
        admitted = self._open.get(key[:2])
        if admitted is not None and admitted.key == key:
            del self._open[key[:2]]

    def coordinated_from(self, term: int) -> None:
        """What began under coordinators of earlier terms and has no header is over; what has one goes on, or ends
        without another write."""
        for producer, admitted in list(self._open.items()):
            if keys.term_of(admitted.key[2]) < term and not self._outcomes.has_header(admitted.key):
                del self._open[producer]
        for key in list(self._closed):
            if keys.term_of(key[2]) < term and not self._outcomes.has_header(key):
                del self._closed[key]

    def _forget(self, peer: int, request: ForgetSequencesRequest, respond: Respond[Ack]) -> None:
        """Apply `forget_sequences` to all partitions, once this leader has committed in its term."""
        producer_id, txn_seq, group = request.producer_id, request.txn_seq, request.group
        if not self._view.group_has_committed_in_term(group):
            respond(None)
            return
        for topic in self._topics:
            for partition in topic.partitions:
                forget_sequences(partition, producer_id, txn_seq)
        respond(Ack())


def _not_now(message: str) -> KafkaError:
    return KafkaError(ErrorCode.not_leader_or_follower, message)
