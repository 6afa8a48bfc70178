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
from broker.api.data.fetch import check_leader_epoch
from broker.net.call import Call, Steps, stepwise
from txn.participant.partition import Partition
from wire.errors import ErrorCode, KafkaError
from wire.records import search
from wire.records.search import TimedOffset
from wire.request_types import ListOffsetsPartition, ListOffsetsRequest

_LATEST, _EARLIEST, _MAX_TIMESTAMP, _EARLIEST_LOCAL, _LATEST_TIERED = -1, -2, -3, -4, -5
_EARLIEST_PENDING_UPLOAD = -6
_SINCE = {_MAX_TIMESTAMP: 7, _EARLIEST_LOCAL: 8, _LATEST_TIERED: 9, _EARLIEST_PENDING_UPLOAD: 11}
"""The first request version that knows each special timestamp."""
_READ_COMMITTED = 1
OFFSET_NOT_AVAILABLE_VERSION = 5
_NOT_FOUND = TimedOffset(-1, -1)
_READ_COST_US = 1_000
"""Reading one run or stretch of batches from a segment."""


@stepwise
def handle(node: NodeContext, call: Call, request: ListOffsetsRequest) -> Steps[None]:
    committed = getattr(request, "isolation_level", 0) == _READ_COMMITTED
    by_topic: dict[str, list[Any]] = {}
    for topic in request.topics:
        if topic.partitions:
            by_topic.setdefault(topic.name, []).extend(topic.partitions)
        yield 1
    topics = []
    for name, entries in by_topic.items():
        times = Counter(wanted.partition_index for wanted in entries)
        partitions = []
        for index, wanted in {wanted.partition_index: wanted for wanted in entries}.items():
            try:
                if times[index] > 1:
                    raise KafkaError(
                        ErrorCode.invalid_request, "the request names the partition more than once"
                    )
                fields = yield from _look_up(node, call, name, wanted, committed=committed)
            except KafkaError as refused:
                fields = {"error_code": refused.code}
            partitions.append(call.build("ListOffsetsPartitionResponse", partition_index=index, **fields))
            yield 5
        topics.append(call.build("ListOffsetsTopicResponse", name=name, partitions=tuple(partitions)))
    call.answer(topics=tuple(topics))


def _look_up(
    node: NodeContext, call: Call, name: str, wanted: ListOffsetsPartition, *, committed: bool
) -> Steps[dict[str, Any]]:
    timestamp = wanted.timestamp
    if call.version < _SINCE.get(timestamp, 0):
        raise KafkaError(
            ErrorCode.unsupported_version, f"timestamp {timestamp} needs a later request version"
        )
    if timestamp not in (_EARLIEST, _EARLIEST_LOCAL):
        yield from catch_up(_led_partition(node, call, name, wanted))
    partition = _led_partition(node, call, name, wanted)
    end = partition.readable_end(read_committed=committed)
    if timestamp == _LATEST:
        found = TimedOffset(end, -1)
    elif timestamp in (_EARLIEST, _EARLIEST_LOCAL):
        found = TimedOffset(partition.log_start_offset, -1)
    elif timestamp in (_LATEST_TIERED, _EARLIEST_PENDING_UPLOAD):
        found = _NOT_FOUND  # there is no tiered storage
    elif timestamp == _MAX_TIMESTAMP or timestamp >= 0:
        try:
            found = yield from _search(call, partition, None if timestamp < 0 else timestamp, end)
        except KafkaError:
            _led_partition(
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


def _led_partition(node: NodeContext, call: Call, name: str, wanted: ListOffsetsPartition) -> Partition:
    """Return the partition if this node may report its offsets. Raises KafkaError."""
    partition = node.topics.partition(node.topics.get(name), wanted.partition_index)
    if not node.cluster.leads(partition):
        raise KafkaError(ErrorCode.not_leader_or_follower)
    check_leader_epoch(partition, getattr(wanted, "current_leader_epoch", -1))
    if not node.cluster.has_committed_in_term(partition):
        # The end offset could be lower than the one that the previous leader reported (KIP-207).
        raise KafkaError(
            ErrorCode.offset_not_available
            if call.version >= OFFSET_NOT_AVAILABLE_VERSION
            else ErrorCode.leader_not_available
        )
    return partition


def _search(call: Call, partition: Partition, timestamp: int | None, end: int) -> Steps[TimedOffset]:
    """Find the first record at or after `timestamp`, or, if that is None, the first with the largest timestamp."""
    best = _NOT_FOUND
    for batch in partition.log.timestamp_candidates(partition.index, timestamp, end):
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
