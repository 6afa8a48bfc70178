"""Produce (key 0): validate each batch, append it, and respond when it is as durable as the producer asked.

Outside a transaction, acks=all waits for a flush. Inside one, the commit waits instead of each write, unless the
transaction is durable.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from typing_extensions import Buffer

from broker.api.context import DataContext
from broker.api.data import leader_hints, retried_batches
from broker.api.data.produce_response import ProduceState, finish
from broker.metadata.cluster_view import ClusterView
from broker.metadata.topic import TopicView
from broker.net.call import Call, Steps, stepwise
from broker.net.pacing import BUDGET_US
from storage.segment.layout import Appended
from storage.segment.producers import SequenceGap, SequenceOverlap
from txn.participant.partition import Partition
from wire.codec.produce_codec import ProducePartitionResult, ProduceTopicResult
from wire.errors import NO_ERROR, ErrorCode, KafkaError
from wire.records.batch import LOG_APPEND_TIME_BIT, NO_TIMESTAMP, TRANSACTIONAL_BIT, BatchHeader
from wire.records.cost import TooExpensiveError
from wire.records.validation import RejectedRecordsError, validate_batch
from wire.request_types import ProducePartitionProduceData, ProduceRequest

IMPLICIT_ADD_VERSION = 12
"""From here on the produce itself adds its partition to the transaction (KIP-890)."""
ABORTABLE_VERSION = 11
ZSTD_VERSION = 7
TOPIC_ID_VERSION = 13
PARTITION_COST_US = 15
"""Handling one partition of the request, apart from its records."""
_OF_THE_LOG = frozenset(
    {
        ErrorCode.out_of_order_sequence_number,
        ErrorCode.invalid_producer_epoch,
        ErrorCode.invalid_timestamp,
    }
)
"""Errors that Kafka reports together with the log start offset."""

_Validated = tuple[BatchHeader, Buffer] | KafkaError


@stepwise
def handle(node: DataContext, call: Call, request: ProduceRequest) -> Steps[None]:
    state = ProduceState(call, request, node.scheduler.now_ms(), node.cluster)
    has_valid_acks = state.acks in (-1, 0, 1)
    by_id = call.version >= TOPIC_ID_VERSION
    find_topic = node.topics.get_by_id if by_id else node.topics.get
    meter = call.meter
    for data in request.topic_data:
        results: list[ProducePartitionResult] = []
        key: Any = data.topic_id if by_id else data.name
        state.results.append(ProduceTopicResult("" if by_id else key, key if by_id else None, results))
        for part in data.partition_data:
            if meter.spent_us >= BUDGET_US:
                yield from _pause(node, state)
            meter.spent_us += PARTITION_COST_US
            if not has_valid_acks:
                results.append(ProducePartitionResult(part.index, ErrorCode.invalid_required_acks))
                continue
            topic = find_topic(key)
            result = _append(node, state, topic, key, part, None)
            if result is None:
                assert topic is not None
                validated = yield from _validate_in_worker(state, topic, part)
                _resumed(node, state)
                result = _append(node, state, find_topic(key), key, part, validated)
                assert result is not None
            results.append(result)
        state.entities += 1 + len(results)
        if not results:
            yield from _pause(node, state, PARTITION_COST_US)
    finish(node, state)


def _pause(node: DataContext, state: ProduceState, cost_us: int = 0) -> Steps[None]:
    _pausing(state)
    yield cost_us
    _resumed(node, state)


def _validate_in_worker(
    state: ProduceState, topic: TopicView, part: ProducePartitionProduceData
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


def _resumed(node: DataContext, state: ProduceState) -> None:
    """Forget what may have changed while the request was paused: its transaction, for one, may have ended."""
    state.admitted.clear()
    state.view = node.cluster
    state.now_ms = node.scheduler.now_ms()


def _append(
    node: DataContext,
    state: ProduceState,
    topic: TopicView | None,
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
        if not state.view.leads(partition):
            raise KafkaError(ErrorCode.not_leader_or_follower)
        if validated is None:
            allow_zstd = call.version >= ZSTD_VERSION
            validated = validate_batch(part.records, topic.rules, state.now_ms, allow_zstd, call.meter)
        elif isinstance(validated, KafkaError):
            return _rejected(state, partition, key, part, validated)
        header, records = validated
        append_time_ms = header.max_timestamp if header.attributes & LOG_APPEND_TIME_BIT else NO_TIMESTAMP
        overtakes = bool(call.first_sequences) and retried_batches.overtakes(call, key, part.index, header)
        log = partition.log
        if topic.rules.min_insync_replicas > 1 and state.acks == -1:
            wait = state.view.replica_wait(partition, topic.rules.min_insync_replicas)
            if wait is not None:
                state.replica_waits[log] = wait
        if not header.attributes & TRANSACTIONAL_BIT:
            if node.coordinator.admission.is_writing(partition, header.producer_id, header.producer_epoch):
                call.stats.errors[ErrorCode.invalid_txn_state] += 1
                return ProducePartitionResult(
                    part.index,
                    ErrorCode.invalid_txn_state,
                    log_start_offset=partition.log_start_offset,
                    error_message="a plain batch amid its producer's transaction",
                )
            appended = _append_plain(state.view, partition, header, records, overtakes=overtakes)
            if state.acks != -1:
                partition.acknowledged_end = partition.end_offset
            # A duplicate may be durable long since; what else this request wrote to the log is not.
            state.durable_at[log] = max(appended.lsn, state.durable_at.get(log, 0))
            return _accepted(state, partition, header, appended, append_time_ms)
        admission = node.coordinator.admission
        implicit = call.version >= IMPLICIT_ADD_VERSION
        producer = header.producer_id, header.producer_epoch
        at = partition.topic, partition.index
        transaction = state.admitted.get(producer)
        if transaction is None:
            if producer in call.refused_producers:
                raise call.refused_producers[producer]
            transaction = admission.admit_write(state.transactional_id, *producer, at, implicit=implicit)
            state.admitted[producer] = transaction
        elif at not in transaction.partitions:
            admission.admit_further(transaction, at, implicit=implicit)
        try:
            appended = log.append(
                partition.index,
                header,
                records,
                txn_seq=transaction.txn_seq,
                # A first batch that got lost must not be followed by a second one as if nothing were missing.
                require_known_producer=implicit or overtakes,
            )
        except SequenceGap as gap:
            if state.view.goes_on(partition):
                raise KafkaError(ErrorCode.not_enough_replicas, gap.message) from gap
            raise
        if appended.duplicate:
            _check_repeat(partition, header.producer_id, appended)
        else:
            admission.wrote(
                transaction,
                partition,
                appended.segment_id,
                appended.base_offset,
                appended.last_offset,
                appended.lsn,
            )
        if transaction.durable:
            state.durable_at[log] = max(appended.lsn, state.durable_at.get(log, 0))
            state.durable = True
        else:
            partition.acknowledged_end = partition.end_offset
        if not (implicit and transaction.untraced):
            state.traced = True
        if log not in state.transactional:
            state.durable_at.setdefault(log, 0)
            state.transactional.add(log)
        return _accepted(state, partition, header, appended, append_time_ms)
    except TooExpensiveError:
        return None
    except SequenceOverlap as overlap:
        assert partition is not None
        return _rejected(state, partition, key, part, _of_aborted(partition, header.producer_id, overlap))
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
    if partition is not None and (error.code in _OF_THE_LOG or isinstance(error, RejectedRecordsError)):
        result.log_start_offset = partition.log_start_offset
    if error.code in leader_hints.OF_PRODUCE:
        leader_hints.name_leader(state.view, partition, result)
    if error.retriable:
        retried_batches.remember(state.call, key, part.index, part.records)
    return result


def _append_plain(
    view: ClusterView, partition: Partition, header: BatchHeader, records: Any, *, overtakes: bool
) -> Appended:
    """Outside a transaction.

    Soon after a change of leaders a batch ahead of its turn is refused by NOT_ENOUGH_REPLICAS, on which clients send
    all again, in order. For librdkafka may send a batch to the new leader before it has taken back the one before it,
    which failed at the old one; and it takes OUT_OF_ORDER_SEQUENCE_NUMBER for a reason to number all that it has anew,
    under the next epoch: what else is in doubt, in whatever partition, would then be in the log twice. (A transaction
    that goes on under a new leader would abort for the same. One that misses batches for good was refused before.)
    """
    lately = view.led_lately(partition)
    try:
        return partition.log.append(
            partition.index, header, records, require_known_producer=lately or overtakes
        )
    except SequenceGap as gap:
        if lately:
            raise KafkaError(ErrorCode.not_enough_replicas, gap.message) from gap
        raise


def _check_repeat(partition: Partition, producer_id: int, appended: Appended) -> None:
    """A batch under sequences that an aborted transaction used is not in the log for any reader.

    Under the first protocol the epoch outlives an abort. A client that lost an answer, aborted, and used the sequences
    again for other records would lose these without a word, were it told that they are there (redpanda pull 5026).
    """
    if partition.transactions.is_aborted(producer_id, appended.base_offset):
        raise KafkaError(
            ErrorCode.transaction_abortable,
            f"its sequences are those of an aborted batch, at {appended.base_offset} of {partition}",
        )


def _of_aborted(partition: Partition, producer_id: int, overlap: SequenceOverlap) -> KafkaError:
    """The same, where the new batch is cut otherwise than the aborted one, so that it is no repeat of it.

    librdkafka gives the sequences of a batch that it took back when it aborted, and whose answer a crash took, to the
    next records. OUT_OF_ORDER_SEQUENCE_NUMBER would end that producer; on this it aborts, and counts on from there.
    """
    if not partition.transactions.is_aborted(producer_id, overlap.last_base_offset):
        return overlap
    return KafkaError(
        ErrorCode.transaction_abortable,
        f"its sequences are those of what was aborted, up to {overlap.last_base_offset} of {partition}",
    )


def _accepted(
    state: ProduceState, partition: Partition, header: BatchHeader, appended: Appended, append_time_ms: int
) -> ProducePartitionResult:
    partition.bytes_in += header.size_bytes
    partition.records_in += header.record_count
    if appended.duplicate and append_time_ms != NO_TIMESTAMP:
        known = partition.log.batch_at(partition.index, appended.base_offset)
        append_time_ms = known.max_timestamp if known is not None else NO_TIMESTAMP
    result = ProducePartitionResult(
        partition.index,
        NO_ERROR,
        appended.base_offset,
        append_time_ms,
        partition.log_start_offset,
    )
    log = partition.log
    state.written.append((result, partition, log))
    if log in state.replica_waits:
        # Also inside a transaction, where a write does not otherwise wait for its commit.
        state.durable_at[log] = max(appended.lsn, state.durable_at.get(log, 0))
    return result


def _code_for(call: Call, code: ErrorCode) -> ErrorCode:
    """The error that this version's clients understand.

    A fenced producer hears INVALID_PRODUCER_EPOCH from Produce, as in Kafka. One whose transaction a power cut took
    hears what its client aborts and goes on after. Under transactions v2 that is INVALID_PRODUCER_EPOCH, too, as after
    a timeout in Kafka: Kafka Streams 4.3 ends at TRANSACTION_ABORTABLE. In versions without TRANSACTION_ABORTABLE it
    is INVALID_PRODUCER_ID_MAPPING, since INVALID_PRODUCER_EPOCH is the end of a librdkafka producer.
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
