"""The state of a Produce request, and its response once the appended batches are as durable as the producer asked."""

from __future__ import annotations

from collections.abc import Hashable
from functools import partial

from msgspec import Struct

from broker.api.data import leader_hints
from broker.metadata.cluster_view import NO_NODE, ReplicaWait
from broker.net.call import Call
from broker.replicas.view import RangesView
from storage.log.replicated.replica import RangeReplica
from txn.participant.partition import Partition
from wire.codec.produce_codec import ProducePartitionResult, ProduceTopicResult, encode_produce_response
from wire.errors import ErrorCode, KafkaError

MAX_RECORD_ERRORS = 10_000
"""The limit for the `record_errors` of all partitions in one response."""


class ProduceState(Struct, eq=False):
    """What one request has appended, and how many logs it is still waiting for."""

    call: Call
    transactional_id: str | None
    acks: int
    now_ms: int
    view: RangesView
    results: list[ProduceTopicResult] = []
    durable_at: dict[RangeReplica, int] = {}
    replica_waits: dict[RangeReplica, ReplicaWait] = {}
    """The logs whose `min.insync.replicas` asks for more than a commit."""
    transactional: set[RangeReplica] = set()
    durable: bool = False
    """The request belongs to a durable transaction: the response waits for a flush, whatever `acks` says."""
    failed: dict[RangeReplica, Exception] = {}
    written: list[tuple[ProducePartitionResult, Partition, RangeReplica]] = []
    first_batches: list[tuple[RangeReplica, Hashable]] = []
    """The entries of `Call.first_sequences` to remove unless their log fails."""
    waiting: int = 0
    paused_at: set[tuple[RangeReplica, int]] = set()
    record_errors_left: int = MAX_RECORD_ERRORS
    entities: int = 0
    """The number of topics and partitions in the response."""
    redirected: list[ProducePartitionResult] = []
    """The results that name another leader, whose address the response must carry (KIP-951)."""

    def name_leader(self, partition: Partition | None, result: ProducePartitionResult) -> None:
        """Add the partition's current leader to a failed result, if it is known."""
        leader_hints.name_leader(self.view, partition, result)
        if result.leader_id != NO_NODE:
            self.redirected.append(result)


# fault point: produce.wait
def finish(state: ProduceState) -> None:
    """Respond as `acks` requires. Every batch has been appended or rejected."""
    acks = state.acks
    if acks == 0:
        _answer_acks_0(state)
        return
    state.waiting = 1
    for log, lsn in state.paused_at:
        if log.was_rolled_back(lsn):
            state.failed[log] = KafkaError(ErrorCode.not_leader_or_follower, "the batch was not replicated")
    for log, lsn in state.durable_at.items():
        if lsn and (acks == -1 or state.durable):
            state.waiting += 1
            log.when_durable(lsn, partial(_committed, state, log))
        elif lsn:
            log.request_flush()
        if log in state.transactional:
            state.waiting += 1
            log.when_replicated(partial(_arrived, state, log))
        elif acks == 1:
            state.waiting += 1
            log.when_written(partial(_arrived, state, log))
    _arrived(state, None, None)


def _committed(state: ProduceState, log: RangeReplica, error: Exception | None) -> None:
    if error is None and log in state.replica_waits:
        state.replica_waits[log](partial(_arrived, state, log))
    else:
        _arrived(state, log, error)


def _arrived(state: ProduceState, log: RangeReplica | None, error: Exception | None) -> None:
    """End one of the request's waits, and respond after the last."""
    if error is not None and log is not None:
        state.failed[log] = error
    state.waiting -= 1
    if state.waiting:
        return
    if state.failed:
        _mark_failed(state)
    call = state.call
    for written_to, key in state.first_batches:
        if written_to not in state.failed:
            call.first_sequences.pop(key, None)
    encode = partial(encode_produce_response, call.version, call.correlation_id, state.results)
    if state.redirected:
        endpoints = leader_hints.endpoints(state.view, call.caller.listener, state.redirected)
        encode = partial(encode, node_endpoints=endpoints)
    call.answer_encoded(encode, state.entities + MAX_RECORD_ERRORS - state.record_errors_left)


def _mark_failed(state: ProduceState) -> None:
    """Report an error for batches whose log has failed, was deleted, or has another leader now."""
    for result, partition, log in state.written:
        error = state.failed.get(log)
        if error is not None:
            result.error = error.code if isinstance(error, KafkaError) else ErrorCode.kafka_storage_error
            result.error_message = str(error)
            state.call.stats.errors[result.error] += 1
            result.base_offset = result.log_append_time = result.log_start_offset = -1
            if result.error in leader_hints.OF_PRODUCE:
                state.name_leader(partition, result)


def _answer_acks_0(state: ProduceState) -> None:
    """There is no response. As in Kafka, an error closes the connection, so that the producer notices."""
    for log in state.durable_at:
        log.request_flush()
    for topic_result in state.results:
        for one in topic_result.partitions:
            if one.error is not ErrorCode.none:
                state.call.disconnect(f"produce with acks=0 refused: {one.error.name}")
                break
    state.call.answer_nothing()
