"""Produce (key 0): validate each batch, append it, and respond when it is as durable as the producer asked.

Outside a transaction, acks=all waits for a flush. Inside one, the commit waits instead of each write, unless the
transaction is durable.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from typing_extensions import Buffer

from broker.api.context import NodeContext
from broker.api.data import leader_hints, retried_batches
from broker.api.data.produce_response import ProduceState, finish
from broker.net.call import Call, Steps, stepwise
from broker.replicas.topics import ReplicatedTopic
from broker.replicas.transactions.read_barrier import prepared_transactions
from storage.segment.layout import Appended
from storage.segment.producers import SequenceGap, SequenceOverlap
from txn.core.identities import wrong_producer
from txn.keys import TxnKey
from txn.participant.participant import Writer
from txn.participant.partition import Partition
from wire.codec.produce_codec import ProducePartitionResult, ProduceTopicResult
from wire.errors import NO_ERROR, ErrorCode, KafkaError
from wire.records.batch import LOG_APPEND_TIME_BIT, NO_TIMESTAMP, TRANSACTIONAL_BIT, BatchHeader
from wire.records.cost import BUDGET_US, TooExpensiveError
from wire.records.validation import RejectedRecordsError, validate_batch
from wire.request_types import ProducePartitionProduceData, ProduceRequest

IMPLICIT_ADD_VERSION = 12
"""From this version on, a write adds its partition to the transaction (KIP-890)."""
ABORTABLE_VERSION = 11
ZSTD_VERSION = 7
TOPIC_ID_VERSION = 13
PARTITION_COST_US = 15
"""Handling one partition of the request, apart from its records."""
_WITH_LOG_START = frozenset(
    {
        ErrorCode.out_of_order_sequence_number,
        ErrorCode.invalid_producer_epoch,
        ErrorCode.invalid_timestamp,
    }
)
"""Errors that Kafka reports together with the log start offset."""

_Validated = tuple[BatchHeader, Buffer] | KafkaError


@stepwise
def handle(node: NodeContext, call: Call, request: ProduceRequest) -> Steps[None]:
    state = ProduceState(call, request.transactional_id, request.acks, node.scheduler.now_ms(), node.cluster)
    has_valid_acks = state.acks in (-1, 0, 1)
    by_id = call.version >= TOPIC_ID_VERSION
    find_topic = node.topics.get_by_id if by_id else node.topics.get
    meter = call.meter
    for data in request.topic_data:
        results: list[ProducePartitionResult] = []
        key: Any = data.topic_id if by_id else data.name
        state.results.append(ProduceTopicResult("" if by_id else key, key if by_id else None, results))
        topic = find_topic(key)
        for part in data.partition_data:
            if meter.spent_us >= BUDGET_US:
                yield from _pause(node, state)
                topic = find_topic(key)
            meter.spent_us += PARTITION_COST_US
            if not has_valid_acks:
                results.append(ProducePartitionResult(part.index, ErrorCode.invalid_required_acks))
                continue
            result = _append(node, state, topic, key, part, None)
            if result is None:
                assert topic is not None
                validated = yield from _validate_in_worker(state, topic, part)
                state.now_ms = node.scheduler.now_ms()
                topic = find_topic(key)
                result = _append(node, state, topic, key, part, validated)
                assert result is not None
            results.append(result)
        state.entities += 1 + len(results)
        if not results:
            yield from _pause(node, state, PARTITION_COST_US)
    finish(state)


def _pause(node: NodeContext, state: ProduceState, cost_us: int = 0) -> Steps[None]:
    _pausing(state)
    yield cost_us
    state.now_ms = node.scheduler.now_ms()


def _validate_in_worker(
    state: ProduceState, topic: ReplicatedTopic, part: ProducePartitionProduceData
) -> Steps[_Validated]:
    allow_zstd = state.call.version >= ZSTD_VERSION
    validate = partial(validate_batch, part.records, topic.rules, state.now_ms, allow_zstd)
    _pausing(state)
    try:
        return (yield from state.call.in_worker(validate))
    except KafkaError as error:
        return error.with_traceback(None)


def _pausing(state: ProduceState) -> None:
    """Note what was appended so far. Raft may roll it back before the request starts to wait for it."""
    state.paused_at.update((log, log.appended_lsn) for log in state.durable_at)


# fault point: produce.append
def _append(
    node: NodeContext,
    state: ProduceState,
    topic: ReplicatedTopic | None,
    key: Any,
    part: ProducePartitionProduceData,
    validated: _Validated | None,
) -> ProducePartitionResult | None:
    """Validate and append one partition's batch. `key` is the topic's name or id, as in the request.

    Returns None, having done nothing, if the batch must be validated in a worker thread. The caller then passes the
    outcome as `validated`.
    """
    call = state.call
    partition: Partition | None = None
    try:
        if topic is None and call.version >= TOPIC_ID_VERSION:
            raise KafkaError(ErrorCode.unknown_topic_id)
        partition = node.topics.partition(topic, part.index)
        assert topic is not None
        log = partition.log
        if not log.leads and not state.view.leads(partition):
            raise KafkaError(ErrorCode.not_leader_or_follower)
        if validated is None:
            allow_zstd = call.version >= ZSTD_VERSION
            validated = validate_batch(part.records, topic.rules, state.now_ms, allow_zstd, call.meter)
        elif isinstance(validated, KafkaError):
            return _rejected(state, partition, key, part, validated)
        header, records = validated
        overtakes = (
            retried_batches.overtakes(call, key, part.index, header) if call.first_sequences else False
        )
        if topic.rules.min_insync_replicas > 1 and state.acks == -1:
            wait = state.view.replica_wait(partition, topic.rules.min_insync_replicas)
            if wait is not None:
                state.replica_waits[log] = wait
        transaction = None
        if header.attributes & TRANSACTIONAL_BIT:
            producer = header.producer_id, header.producer_epoch
            transaction = node.participants.writer(partition, producer)
            if (
                transaction is None
                or transaction.transactional_id != state.transactional_id
                or producer in call.refused_producers
            ):
                raise _not_joined(state, partition, producer, transaction)
        elif node.participants.is_writing(partition, header.producer_id, header.producer_epoch):
            call.stats.errors[ErrorCode.invalid_txn_state] += 1
            return ProducePartitionResult(
                part.index,
                ErrorCode.invalid_txn_state,
                log_start_offset=partition.earliest_offset,
                error_message="non-transactional batch from a producer that has an open transaction",
            )
        txn_seq = transaction.key[2] if transaction is not None else 0
        try:
            appended = log.append(part.index, header, records, txn_seq=txn_seq, require_known_producer=True)
            # Under transactions v2 no gap is forgiven, so no later batch can take the place of the first.
            is_first = not header.base_sequence and (not txn_seq or call.version < IMPLICIT_ADD_VERSION)
        except SequenceGap as gap:
            _forgive_gap(node, state, partition, header, transaction, gap, overtakes=overtakes)
            appended, is_first = log.append(part.index, header, records, txn_seq=txn_seq), True
        if is_first:
            state.first_batches.append((log, retried_batches.remember(call, key, part.index, header)))
        if transaction is None:
            if state.acks != -1:
                partition.acknowledged_end = partition.end_offset
            # A duplicate has an old LSN, which must not lower that of the request's other writes to this log.
            state.durable_at[log] = max(appended.lsn, state.durable_at.get(log, 0))
            return _accepted(state, partition, header, appended)
        if appended.duplicate:
            _check_duplicate(partition, transaction.key, appended)
        if transaction.durable:
            state.durable_at[log] = max(appended.lsn, state.durable_at.get(log, 0))
            state.durable = True
        else:
            partition.acknowledged_end = partition.end_offset
        if log not in state.transactional:
            state.durable_at.setdefault(log, 0)
            state.transactional.add(log)
        return _accepted(state, partition, header, appended)
    except TooExpensiveError:
        return None
    except SequenceOverlap as overlap:
        assert partition is not None
        return _rejected(state, partition, key, part, _overlap_error(partition, header.producer_id, overlap))
    except KafkaError as error:
        return _rejected(state, partition, key, part, error)


def _rejected(
    state: ProduceState,
    partition: Partition | None,
    key: Any,
    part: ProducePartitionProduceData,
    error: KafkaError,
) -> ProducePartitionResult:
    result = ProducePartitionResult(
        part.index, _code_for(state.call, error.code), error_message=error.message
    )
    state.call.stats.errors[result.error] += 1
    if isinstance(error, RejectedRecordsError):
        result.record_errors = error.record_errors[: state.record_errors_left]
        state.record_errors_left -= len(result.record_errors)
    if partition is not None and (error.code in _WITH_LOG_START or isinstance(error, RejectedRecordsError)):
        result.log_start_offset = partition.earliest_offset
    if error.code in leader_hints.OF_PRODUCE:
        state.name_leader(partition, result)
    if error.retriable:
        retried_batches.remember_rejected(state.call, key, part.index, part.records)
    return result


def _not_joined(
    state: ProduceState, partition: Partition, producer: tuple[int, int], joined: Writer | None
) -> KafkaError:
    if state.transactional_id is None:
        return KafkaError(
            ErrorCode.transactional_id_authorization_failed,
            "a transactional batch requires a transactional id",
        )
    if joined is not None and joined.transactional_id != state.transactional_id:
        return wrong_producer(state.transactional_id, producer[0])
    return state.call.refused_producers.get(producer) or KafkaError(
        ErrorCode.not_leader_or_follower,
        f"the leader of {partition} or the transaction changed while the write waited for its coordinator",
    )


def _forgive_gap(
    node: NodeContext,
    state: ProduceState,
    partition: Partition,
    header: BatchHeader,
    transaction: Writer | None,
    gap: SequenceGap,
    *,
    overtakes: bool,
) -> None:
    """Let the producer continue after a gap that its expired state, or lost batches of an aborted transaction, explain.

    Under transactions v1 the producer keeps its epoch, and continues after the last batch that was acknowledged. Under
    transactions v2 each transaction starts at sequence 0.

    Raises:
        KafkaError: NOT_ENOUGH_REPLICAS, which clients retry, if the missing batch may still arrive. Otherwise `gap`.
    """
    is_explained = header.producer_id not in partition.producers.states
    if transaction is not None:
        may_be_lost = is_explained or node.participants.follows_loss(partition, transaction)
        is_explained = may_be_lost and state.call.version < IMPLICIT_ADD_VERSION
    if state.view.sequence_gaps.needs_retry(partition, header):
        raise KafkaError(ErrorCode.not_enough_replicas, gap.message) from gap
    if overtakes or not is_explained:
        raise gap
    partition.producers.forget(header.producer_id)


def _check_duplicate(partition: Partition, key: TxnKey, appended: Appended) -> None:
    """Reject a batch that looks like a duplicate of an aborted one.

    Under transactions v1, an abort does not bump the epoch. A client that missed a response and aborted may reuse
    the sequence numbers for other records. Acknowledging those as duplicates would lose them silently (Redpanda
    pull request 5026).
    """
    for other, _ in partition.transactions.open_transactions():
        if other[:2] == key[:2] and other != key and other not in prepared_transactions(partition):
            # The coordinator has lost that transaction. The original may belong to it, and is then about to be aborted.
            raise KafkaError(
                ErrorCode.not_enough_replicas,
                f"an earlier transaction of the producer is open in {partition}",
            )
    if partition.transactions.is_aborted(key[0], appended.base_offset):
        raise KafkaError(
            ErrorCode.transaction_abortable,
            f"the batch reuses the sequence numbers of the aborted batch at offset {appended.base_offset} "
            f"of {partition}",
        )


def _overlap_error(partition: Partition, producer_id: int, overlap: SequenceOverlap) -> KafkaError:
    """Return the error for a batch whose sequence numbers overlap earlier batches without matching one.

    After an abort, librdkafka reuses the sequence numbers of a batch whose response was lost.
    OUT_OF_ORDER_SEQUENCE_NUMBER would be fatal to it. On TRANSACTION_ABORTABLE it aborts and continues.
    """
    if not partition.transactions.is_aborted(producer_id, overlap.last_base_offset):
        return overlap
    return KafkaError(
        ErrorCode.transaction_abortable,
        f"the batch reuses the sequence numbers of aborted batches, up to offset {overlap.last_base_offset} "
        f"of {partition}",
    )


def _accepted(
    state: ProduceState, partition: Partition, header: BatchHeader, appended: Appended
) -> ProducePartitionResult:
    partition.bytes_in += header.size_bytes
    partition.records_in += header.record_count
    log = partition.log
    result = ProducePartitionResult(
        partition.index, NO_ERROR, appended.base_offset, NO_TIMESTAMP, partition.earliest_offset
    )
    if header.attributes & LOG_APPEND_TIME_BIT:
        stored = log.batch_at(partition.index, appended.base_offset) if appended.duplicate else header
        if stored is not None:
            result.log_append_time = stored.max_timestamp
    state.written.append((result, partition, log))
    if log in state.replica_waits:
        # Also inside a transaction, where a write does not otherwise wait for its commit.
        state.durable_at[log] = max(appended.lsn, state.durable_at.get(log, 0))
    return result


def _code_for(call: Call, code: ErrorCode) -> ErrorCode:
    """Translate an error into one that clients of this request version handle correctly.

    A fenced producer gets INVALID_PRODUCER_EPOCH, as in Kafka. A producer whose transaction was lost must get an
    error on which it aborts and continues. Under transactions v2 that is also INVALID_PRODUCER_EPOCH, as after a
    timeout in Kafka, because Kafka Streams 4.3 treats TRANSACTION_ABORTABLE as fatal. Versions without
    TRANSACTION_ABORTABLE get INVALID_PRODUCER_ID_MAPPING, because librdkafka treats INVALID_PRODUCER_EPOCH as
    fatal.
    """
    if code is ErrorCode.producer_fenced:
        return ErrorCode.invalid_producer_epoch
    if code is ErrorCode.invalid_txn_state and call.version >= ABORTABLE_VERSION:
        return ErrorCode.transaction_abortable
    if code is ErrorCode.transaction_abortable and call.version >= IMPLICIT_ADD_VERSION:
        return ErrorCode.invalid_producer_epoch
    if code is ErrorCode.transaction_abortable and call.version < ABORTABLE_VERSION:
        return ErrorCode.invalid_producer_id_mapping
    return code
