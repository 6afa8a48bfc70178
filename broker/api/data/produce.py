"""Produce (key 0): validate each batch, append it, and respond when it is as durable as the producer asked.

A request first waits while one of its ranges is split, merged or transferred to another leader. It then joins its
transaction at the ranges where this is the first write. `broker.api.data.produce_response` waits for the logs.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from functools import partial
from typing import Any

from typing_extensions import Buffer

from broker.api.context import NodeContext
from broker.api.data import produce_errors, retried_batches
from broker.api.data.produce_errors import IMPLICIT_ADD_VERSION
from broker.api.data.produce_response import ProduceState, RangeWrite
from broker.api.waits import MAX_HELD_MS, next_change, pause
from broker.net.call import Call, Steps
from broker.replicas.topics import ReplicatedTopic
from broker.replicas.transactions.participants import Joins
from storage.segment.layout import Appended
from storage.segment.producers import SequenceGap, SequenceOverlap
from txn.participant.participant import Writer
from txn.participant.partition import Partition
from wire.codec.produce_codec import ProducePartitionResult, ProduceTopicResult
from wire.errors import NO_ERROR, ErrorCode, KafkaError
from wire.records.batch import LOG_APPEND_TIME_BIT, NO_TIMESTAMP, TRANSACTIONAL_BIT, BatchHeader
from wire.records.cost import BUDGET_US, TooExpensiveError
from wire.records.validation import validate_batch
from wire.request_types import ProduceRequest

ZSTD_VERSION = 7
TOPIC_ID_VERSION = 13
PARTITION_COST_US = 15
"""Handling one partition of the request, apart from its records."""
JOIN_CHECK_COST_US = 5
CHECKED_PER_STEP = 500
"""How many batches are checked for a missing Join before the request may pause."""

FindTopic = Callable[[Any], ReplicatedTopic | None]
"""Looks up a topic by its name or id, whichever the request's version has."""


def handle(node: NodeContext, call: Call, request: ProduceRequest) -> None:
    call.run(_produce(node, call, request))


def _produce(node: NodeContext, call: Call, request: ProduceRequest) -> Steps[None]:
    state = ProduceState(node, call, request.transactional_id, request.acks)
    by_id, allow_zstd = call.version >= TOPIC_ID_VERSION, call.version >= ZSTD_VERSION
    find_topic: FindTopic = node.topics.get_by_id if by_id else node.topics.get
    if state.transactional_id is not None or node.topics.changing or node.cluster.is_any_held():
        yield from _await_ranges(state, request, find_topic, by_id)
    meter, now_ms = call.meter, node.scheduler.now_ms()
    for data in request.topic_data:
        results: list[ProducePartitionResult] = []
        key: Any = data.topic_id if by_id else data.name
        state.results.append(ProduceTopicResult("" if by_id else key, key if by_id else None, results))
        topic = find_topic(key)
        for part in data.partition_data:
            if meter.spent_us >= BUDGET_US:
                state.before_pause()
                yield 0
                topic, now_ms = find_topic(key), node.scheduler.now_ms()
            meter.spent_us += PARTITION_COST_US
            try:
                led, partition = _route(state, topic, part.index)
                try:
                    header, batch = validate_batch(part.records, led.rules, now_ms, allow_zstd, meter)
                except TooExpensiveError:
                    state.before_pause()
                    try:
                        header, batch = yield from call.in_worker(
                            partial(validate_batch, part.records, led.rules, now_ms, allow_zstd)
                        )
                    finally:
                        topic, now_ms = find_topic(key), node.scheduler.now_ms()
                    led, partition = _route(state, topic, part.index)
                results.append(_write(state, led, key, partition, header, batch))
            except KafkaError as error:
                results.append(produce_errors.rejected(state, topic, key, part, error))
        state.entities += 1 + len(results)
        if not results:
            state.before_pause()
            yield PARTITION_COST_US
            now_ms = node.scheduler.now_ms()
    state.finish()


def _await_ranges(
    state: ProduceState, request: ProduceRequest, find_topic: FindTopic, by_id: bool
) -> Steps[None]:
    """Wait for leadership transfers, splits and merges, and join the transaction where this is its first write.

    After `MAX_HELD_MS` the write goes ahead, and the client gets NOT_LEADER_OR_FOLLOWER and retries.
    """
    node, meter = state.node, state.call.meter
    view, scheduler = node.cluster, node.scheduler
    while view.is_any_held() and any(map(view.is_held, _partitions(request, find_topic, by_id))):
        # The transfer ends here before the successor has won. After a pause, the response can usually name it.
        yield pause(scheduler)
    deadline_ms = scheduler.monotonic_ms() + MAX_HELD_MS
    while True:
        while (
            node.topics.changing
            and scheduler.monotonic_ms() <= deadline_ms
            and any(map(view.is_held_for_split_or_merge, _partitions(request, find_topic, by_id)))
        ):
            yield next_change(scheduler, view, deadline_ms)
        if state.transactional_id is None:
            return
        joins = Joins(state.transactional_id, state.call.version >= IMPLICIT_ADD_VERSION, state.refused)
        for data in request.topic_data:
            if (topic := find_topic(data.topic_id if by_id else data.name)) is None:
                continue
            for at in range(0, len(data.partition_data), CHECKED_PER_STEP):
                if meter.spent_us >= BUDGET_US:
                    yield 0
                parts = data.partition_data[at : at + CHECKED_PER_STEP]
                meter.spent_us += JOIN_CHECK_COST_US * len(parts)
                node.participants.find_unjoined(topic.partitions, parts, joins)
        if not joins.partitions:
            return
        yield partial(node.participants.join, joins, deadline_ms)
        if joins.was_sent and not (node.topics.changing or state.refused):
            return
        # A range may have been split or merged while the coordinator was asked.
        is_held = node.topics.changing and any(
            map(view.is_held_for_split_or_merge, _partitions(request, find_topic, by_id))
        )
        if (joins.is_current() and not is_held) or scheduler.monotonic_ms() > deadline_ms:
            return
        state.refused.clear()


def _partitions(request: ProduceRequest, find_topic: FindTopic, by_id: bool) -> Iterator[Partition]:
    """Yield the request's partitions that exist."""
    for data in request.topic_data:
        if (topic := find_topic(data.topic_id if by_id else data.name)) is not None:
            known = topic.partitions
            yield from (known[part.index] for part in data.partition_data if 0 <= part.index < len(known))


# One batch. These functions raise KafkaError to reject it.


def _route(
    state: ProduceState, topic: ReplicatedTopic | None, index: int
) -> tuple[ReplicatedTopic, Partition]:
    """Return the topic and its partition if this node leads it."""
    if not -1 <= state.acks <= 1:
        raise KafkaError(ErrorCode.invalid_required_acks)
    if topic is None and state.call.version >= TOPIC_ID_VERSION:
        raise KafkaError(ErrorCode.unknown_topic_id)
    if topic is None or not 0 <= index < len(topic.partitions):
        raise KafkaError(ErrorCode.unknown_topic_or_partition)
    partition = topic.partitions[index]
    if (not partition.log.leads and not state.node.cluster.leads(partition)) or index in topic.restoring:
        raise KafkaError(ErrorCode.not_leader_or_follower)
    return topic, partition


# fault point: produce.append
def _write(
    state: ProduceState,
    topic: ReplicatedTopic,
    key: Hashable,
    partition: Partition,
    header: BatchHeader,
    batch: Buffer,
) -> ProducePartitionResult:
    """Append a valid batch if its producer may write it, and note what the response has to wait for."""
    log, node, call, index = partition.log, state.node, state.call, partition.index
    # First, because a retry that is refused for good must no longer hold back later batches.
    overtakes = retried_batches.overtakes(call, key, index, header) if call.first_sequences else False
    write = state.writes.get(log)
    if write is None:
        write = state.writes[log] = RangeWrite(state)
    if topic.rules.min_insync_replicas > 1 and state.acks == -1:
        write.replica_wait = node.cluster.replica_wait(partition, topic.rules.min_insync_replicas)
    writer = None
    if header.attributes & TRANSACTIONAL_BIT:
        producer = header.producer_id, header.producer_epoch
        writer = node.participants.writer(partition, producer)
        if writer is None or writer.transactional_id != state.transactional_id or producer in state.refused:
            raise produce_errors.not_joined(state, partition, producer, writer)
    elif node.participants.is_writing(partition, header.producer_id, header.producer_epoch):
        raise produce_errors.OpenTransactionError

    appended = _append_in_sequence(write, key, partition, header, batch, writer, overtakes)

    if writer is None or writer.durable or write.replica_wait is not None:
        write.lsn = max(write.lsn, appended.lsn)  # A duplicate has an old position.
    if writer is not None:
        write.is_transactional = True
    if state.acks == -1 if writer is None else writer.durable:
        write.awaits_commit = True
    elif appended.duplicate:
        partition.acknowledged_end = partition.end_offset
    else:
        partition.acknowledged_end = appended.last_offset + 1
    partition.bytes_in += header.size_bytes
    partition.records_in += header.record_count
    result = ProducePartitionResult(
        index, NO_ERROR, appended.base_offset, NO_TIMESTAMP, partition.earliest_offset
    )
    if header.attributes & LOG_APPEND_TIME_BIT:
        stored = log.batch_at(index, appended.base_offset) if appended.duplicate else header
        result.log_append_time = stored.max_timestamp if stored is not None else NO_TIMESTAMP
    write.accepted.append((partition, result))
    return result


def _append_in_sequence(
    write: RangeWrite,
    key: Hashable,
    partition: Partition,
    header: BatchHeader,
    batch: Buffer,
    writer: Writer | None,
    overtakes: bool,
) -> Appended:
    """Append a batch if it continues its producer's sequence numbers, or follows a gap that can be explained."""
    call, index = write.state.call, partition.index
    txn_seq = writer.key[2] if writer is not None else 0
    try:
        appended = partition.log.append(index, header, batch, txn_seq, True)
        # Under transactions v2 no gap is forgiven, so no later batch can take the place of the first.
        is_first = not header.base_sequence and (not txn_seq or call.version < IMPLICIT_ADD_VERSION)
    except SequenceGap as gap:
        produce_errors.forgive_gap(write.state, partition, header, writer, gap, overtakes=overtakes)
        appended, is_first = partition.log.append(index, header, batch, txn_seq), True
    except SequenceOverlap as overlap:
        raise produce_errors.overlap_error(partition, header.producer_id, overlap) from None
    if appended.duplicate and writer is not None:
        produce_errors.check_duplicate(partition, writer.key, appended)
    if is_first:
        write.first_batches.append(retried_batches.remember(call, key, index, header))
    return appended
