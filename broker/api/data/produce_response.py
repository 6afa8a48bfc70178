"""The state of a Produce request, and its response once the appended batches are as durable as the producer asked.

Outside a transaction, acks=all waits for a flush. Inside one, the commit waits instead of each write, unless the
transaction is durable. A range's log serves all requests of an event-loop iteration with one write and one wait.
"""

from __future__ import annotations

from collections.abc import Hashable
from functools import partial

from msgspec import Struct

from broker.api.context import NodeContext
from broker.api.data import leader_hints
from broker.metadata.cluster_view import NO_NODE, ReplicaWait
from broker.net.call import Call
from storage.log.replicated.replica import RangeReplica
from txn.participant.partition import Partition
from wire.codec.produce_codec import ProducePartitionResult, ProduceTopicResult, encode_produce_response
from wire.errors import ErrorCode, KafkaError

MAX_RECORD_ERRORS = 10_000
"""The limit for the `record_errors` of all partitions in one response."""


class RangeWrite(Struct, eq=False):
    """What one request has appended to one range."""

    state: ProduceState
    accepted: list[tuple[Partition, ProducePartitionResult]] = []
    lsn: int = 0
    """The log position to flush now. 0 if a transaction's commit will ask for the flush."""
    awaits_commit: bool = False
    """Whether the response waits until `lsn` is committed."""
    is_transactional: bool = False
    replica_wait: ReplicaWait | None = None
    """Set if `min.insync.replicas` asks for more than a commit."""
    first_batches: list[Hashable] = []
    """The entries of `Call.first_sequences` to remove unless the write fails."""
    paused_at: tuple[int, ...] = ()
    """The log's positions when the request paused. Raft may have rolled them back since."""
    _waits: int = 0
    _error: Exception | None = None

    # fault point: produce.wait
    def wait(self, log: RangeReplica) -> None:
        """Wait for the log as `acks` and the transaction require, and then report to the request."""
        if self.paused_at and any(map(log.was_rolled_back, self.paused_at)):
            self._error = KafkaError(ErrorCode.not_leader_or_follower, "the batch was not replicated")
        if self.awaits_commit or self.replica_wait is not None:
            self._waits += 1
            log.when_durable(self.lsn, self._on_done if self.replica_wait is None else self._on_committed)
        elif self.lsn:
            log.request_flush()
        if self.is_transactional:
            self._waits += 1
            log.when_replicated(self._on_done)
        elif not self._waits:
            self._waits = 1
            log.when_written(self._on_done)

    def _on_committed(self, error: Exception | None) -> None:
        if error is None and self.replica_wait is not None:
            self.replica_wait(self._on_done)
        else:
            self._on_done(error)

    def _on_done(self, error: Exception | None) -> None:
        self._error = error or self._error
        self._waits -= 1
        if self._waits:
            return
        state = self.state
        if self._error is not None:
            self._mark_failed(self._error)
        else:
            for key in self.first_batches:
                state.call.first_sequences.pop(key, None)
        state.waiting -= 1
        if not state.waiting:
            state.respond()

    def _mark_failed(self, error: Exception) -> None:
        """Report an error for the batches, because their log has failed, was deleted, or has another leader now."""
        for partition, result in self.accepted:
            result.error = error.code if isinstance(error, KafkaError) else ErrorCode.kafka_storage_error
            result.error_message = str(error)
            self.state.call.stats.errors[result.error] += 1
            result.base_offset = result.log_append_time = result.log_start_offset = -1
            if result.error in leader_hints.OF_PRODUCE:
                self.state.name_leader(partition, result)


class ProduceState(Struct, eq=False):
    """One request's results, and the ranges that it waits for."""

    node: NodeContext
    call: Call
    transactional_id: str | None
    acks: int
    refused: dict[tuple[int, int], KafkaError] = {}
    """By (producer id, epoch): the error with which the transaction coordinator has refused a Join."""
    results: list[ProduceTopicResult] = []
    writes: dict[RangeReplica, RangeWrite] = {}
    waiting: int = 0
    record_errors_left: int = MAX_RECORD_ERRORS
    entities: int = 0
    """The number of topics and partitions in the response."""
    redirected: list[ProducePartitionResult] = []
    """The results that name another leader, whose address the response must carry (KIP-951)."""

    def name_leader(self, partition: Partition | None, result: ProducePartitionResult) -> None:
        """Add the partition's current leader to a failed result, if it is known."""
        leader_hints.name_leader(self.node.cluster, partition, result)
        if result.leader_id != NO_NODE:
            self.redirected.append(result)

    def before_pause(self) -> None:
        """Note what was appended so far. Raft may roll it back before the request starts to wait for it."""
        for log, write in self.writes.items():
            if write.accepted and log.appended_lsn not in write.paused_at[-1:]:
                write.paused_at += (log.appended_lsn,)

    def finish(self) -> None:
        """Respond as `acks` requires. Every batch has been appended or rejected."""
        for log, write in self.writes.items():
            if write.accepted and self.acks:
                self.waiting += 1
                write.wait(log)
            elif write.accepted:
                log.request_flush()
        self.writes.clear()  # They refer to this object, and only the garbage collector would free a cycle.
        if not self.acks:
            self._end_without_response()
        elif not self.waiting:
            self.respond()

    def respond(self) -> None:
        call = self.call
        encode = partial(encode_produce_response, call.version, call.correlation_id, self.results)
        if self.redirected:
            endpoints = leader_hints.endpoints(self.node.cluster, call.caller.listener, self.redirected)
            encode = partial(encode, node_endpoints=endpoints)
        call.answer_encoded(encode, self.entities + MAX_RECORD_ERRORS - self.record_errors_left)

    def _end_without_response(self) -> None:
        """With acks=0, an error closes the connection as in Kafka, so that the producer notices."""
        errors = (one.error for topic in self.results for one in topic.partitions if one.error)
        if (error := next(errors, None)) is not None:
            self.call.disconnect(f"produce with acks=0 refused: {error.name}")
        self.call.answer_nothing()
