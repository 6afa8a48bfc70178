"""ListOffsets (key 2): the first offset, the end offset, or the first offset at or after a time.

The isolation level only sets the end: the high watermark, or the last stable offset. As in Kafka, a look-up by time
can return the offset of an aborted record. A read_committed consumer that starts there skips it.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Any

from broker.api.context import NodeContext
from broker.api.data.acknowledged_writes import catch_up
from broker.api.data.current_offsets import CurrentOffsets
from broker.api.data.fetch_partition import check_leader_epoch
from broker.api.data.remote_search import search_remote_log
from broker.metadata.cluster_view import NO_NODE
from broker.net.call import Call, Steps, stepwise
from storage.io.disk import MAX_LOADS, ColdRead
from storage.tiered.reader import RemoteLog
from txn.participant.partition import Partition
from wire.errors import ErrorCode, KafkaError
from wire.records import search
from wire.records.search import TimedOffset
from wire.request_types import ListOffsetsPartition, ListOffsetsRequest

_LATEST, _EARLIEST, _MAX_TIMESTAMP, _EARLIEST_LOCAL, _LATEST_TIERED = -1, -2, -3, -4, -5
_EARLIEST_PENDING_UPLOAD = -6
_LOG_START = (_EARLIEST, _EARLIEST_LOCAL)
_SINCE = {_MAX_TIMESTAMP: 7, _EARLIEST_LOCAL: 8, _LATEST_TIERED: 9, _EARLIEST_PENDING_UPLOAD: 11}
"""The first request version that knows each special timestamp."""
_READ_COMMITTED = 1
OFFSET_NOT_AVAILABLE_VERSION = 5
_NOT_FOUND = TimedOffset(-1, -1)
_READ_COST_US = 1_000
"""Reading one run or stretch of batches from a segment."""
MAX_MISDIRECTED = 100
"""After NOT_LEADER_OR_FOLLOWER, kafka-python 3.0 repeats its request to the same node without a pause until it times
out. Only a lost connection makes it refresh its metadata, so the connection is closed after this many in a row."""


@stepwise
def handle(node: NodeContext, call: Call, request: ListOffsetsRequest) -> Steps[None]:
    committed = getattr(request, "isolation_level", 0) == _READ_COMMITTED
    by_topic: dict[str, list[Any]] = {}
    for topic in request.topics:
        if topic.partitions:
            by_topic.setdefault(topic.name, []).extend(topic.partitions)
        yield 1
    current = yield from _await_current(node, by_topic, committed=committed)
    topics = []
    is_misdirected = bool(by_topic)
    for name, entries in by_topic.items():
        times = Counter(wanted.partition_index for wanted in entries)
        partitions = []
        for index, wanted in {wanted.partition_index: wanted for wanted in entries}.items():
            try:
                if times[index] > 1:
                    raise KafkaError(
                        ErrorCode.invalid_request, "the request names the partition more than once"
                    )
                fields = yield from _look_up(node, call, name, wanted, current, committed=committed)
            except KafkaError as refused:
                fields = {"error_code": refused.code}
            partitions.append({"partition_index": index, **fields})
            is_refused = fields["error_code"] is ErrorCode.not_leader_or_follower
            is_misdirected = is_misdirected and is_refused and _has_other_leader(node, name, index)
            yield 5
        topics.append({"name": name, "partitions": partitions})
    history = call.history
    history.misdirected_list_offsets = history.misdirected_list_offsets + 1 if is_misdirected else 0
    if history.misdirected_list_offsets > MAX_MISDIRECTED:
        call.disconnect("the client keeps asking for the offsets of partitions that other nodes lead")
    else:
        call.answer(topics=topics)


def start_offset(node: NodeContext, call: Call, partition: Partition, timestamp: int, end: int) -> Steps[int]:
    """Return where a new reader starts: the earliest offset, the first at or after a time, or else `end`."""
    if timestamp < 0:
        return partition.earliest_offset if timestamp == _EARLIEST else end
    found = yield from _search(call, partition, timestamp, end)
    found = yield from _search_remote(node, partition, timestamp, found)
    return end if found.offset < 0 else found.offset


def _has_other_leader(node: NodeContext, name: str, index: int) -> bool:
    partition = node.topics.partition(node.topics.get(name), index)
    return node.cluster.leadership(partition).leader not in (NO_NODE, node.cluster.node_id)


def _await_current(
    node: NodeContext, by_topic: dict[str, list[Any]], *, committed: bool
) -> Steps[CurrentOffsets]:
    """Wait until no offset that the request needs is lower than one that was reported before."""
    stable: list[Partition] = []
    starts: list[Partition] = []
    for name, entries in by_topic.items():
        topic = node.topics.get(name)
        for wanted in entries:
            if topic is not None and 0 <= wanted.partition_index < len(topic.partitions):
                if wanted.timestamp in _LOG_START:
                    starts.append(topic.partitions[wanted.partition_index])
                elif committed:
                    stable.append(topic.partitions[wanted.partition_index])
            yield 1
    current = CurrentOffsets(node.read_barrier, node.cluster)
    yield from current.for_list_offsets(stable=stable, starts=starts)
    return current


def _look_up(
    node: NodeContext,
    call: Call,
    name: str,
    wanted: ListOffsetsPartition,
    current: CurrentOffsets,
    *,
    committed: bool,
) -> Steps[dict[str, Any]]:
    timestamp = wanted.timestamp
    if call.version < _SINCE.get(timestamp, 0):
        raise KafkaError(
            ErrorCode.unsupported_version, f"timestamp {timestamp} needs a later request version"
        )
    if timestamp not in _LOG_START:
        yield from catch_up(_leader_partition(node, call, name, wanted))
    partition = _leader_partition(node, call, name, wanted)
    if (committed or timestamp in _LOG_START) and partition not in current:
        raise _not_available(call)
    end = partition.readable_end(read_committed=committed)
    if timestamp == _LATEST:
        found = TimedOffset(end, -1)
    elif timestamp == _EARLIEST:
        found = TimedOffset(partition.earliest_offset, -1)
    elif timestamp == _EARLIEST_LOCAL:
        found = TimedOffset(partition.log_start_offset, -1)
    elif timestamp in (_LATEST_TIERED, _EARLIEST_PENDING_UPLOAD):
        found = TimedOffset(_tiered_offset(node, partition, timestamp), -1)
    elif timestamp == _MAX_TIMESTAMP or timestamp >= 0:
        try:
            wanted_ms = None if timestamp < 0 else timestamp
            found = yield from _search(call, partition, wanted_ms, end)
            # Second, so that it also covers what local retention removed during the first search.
            found = yield from _search_remote(node, partition, wanted_ms, found)
        except KafkaError:
            _leader_partition(
                node, call, name, wanted
            )  # a topic that was deleted or moved meanwhile explains it better
            raise
    else:
        raise KafkaError(ErrorCode.unsupported_version, f"unknown special timestamp {timestamp}")
    epoch = partition.log.term if timestamp == _LATEST else partition.epoch_at(found.offset)
    return {
        "error_code": ErrorCode.none,
        "timestamp": found.timestamp,
        "offset": found.offset,
        "leader_epoch": epoch if found.offset >= 0 else -1,
    }


def _leader_partition(node: NodeContext, call: Call, name: str, wanted: ListOffsetsPartition) -> Partition:
    """Return the partition if this node may report its offsets. Raises KafkaError."""
    partition = node.topics.partition(node.topics.get(name), wanted.partition_index)
    if not node.cluster.leads(partition):
        raise KafkaError(ErrorCode.not_leader_or_follower)
    check_leader_epoch(partition, getattr(wanted, "current_leader_epoch", -1))
    if not node.cluster.has_committed_in_term(partition):
        # The end offset could be lower than the one that the previous leader reported (KIP-207).
        raise _not_available(call)
    return partition


def _not_available(call: Call) -> KafkaError:
    """Return the retriable error for an offset that could be lower than one that was reported before."""
    is_known = call.version >= OFFSET_NOT_AVAILABLE_VERSION
    return KafkaError(ErrorCode.offset_not_available if is_known else ErrorCode.leader_not_available)


def _tiered_offset(node: NodeContext, partition: Partition, kind: int) -> int:
    """Return the last uploaded offset (KIP-1005) or the next one to upload (KIP-1023), or -1 if there is none."""
    topic = node.topics.get(partition.topic)
    if topic is None or not topic.rules.tiered:
        return -1
    record = node.tiering.catalog.records.get(partition.topic_id)
    pending = max(record.end(partition.index) if record is not None else 0, partition.earliest_offset)
    if kind == _EARLIEST_PENDING_UPLOAD:
        return pending
    return pending - 1 if pending > partition.earliest_offset else -1


def _search_remote(
    node: NodeContext, partition: Partition, timestamp: int | None, local: TimedOffset
) -> Steps[TimedOffset]:
    """Improve on the result of `_search` with the offsets that are only in the remote log."""
    index, start, end = partition.index, partition.earliest_offset, partition.log_start_offset
    if start == end:
        return local

    def search_log(log: RemoteLog) -> TimedOffset | None:
        if timestamp is None:
            return log.max_timestamp(index, start)
        return log.offset_for_timestamp(index, timestamp, start, end)

    found = yield from search_remote_log(node.tiering.reads, partition, search_log)
    if found is None or (timestamp is None and local.timestamp > found.timestamp):
        return local
    return found


def _search(call: Call, partition: Partition, timestamp: int | None, end: int) -> Steps[TimedOffset]:
    """Find the first record at or after `timestamp`, or, if that is None, the first with the largest timestamp."""
    for _ in range(MAX_LOADS):
        try:
            return (yield from _search_log(call, partition, timestamp, end, cached_only=True))
        except ColdRead as cold:
            load = cold.load
        yield load
    return (yield from _search_log(call, partition, timestamp, end, cached_only=False))


def _search_log(
    call: Call, partition: Partition, timestamp: int | None, end: int, *, cached_only: bool
) -> Steps[TimedOffset]:
    best = _NOT_FOUND
    for batch in partition.log.timestamp_candidates(partition.index, timestamp, end, cached_only=cached_only):
        yield _READ_COST_US
        if batch is None:
            continue
        start = partition.log_start_offset
        if timestamp is None:
            found = yield from call.compute(partial(search.with_max_timestamp, batch.data, start))
            if found is not None and (best is _NOT_FOUND or found.timestamp > best.timestamp):
                best = found
        else:
            found = yield from call.compute(partial(search.first_at_or_after, batch.data, timestamp, start))
            if found is not None:
                return found
    return best
