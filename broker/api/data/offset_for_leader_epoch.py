"""OffsetForLeaderEpoch (key 23; KIP-101, KIP-320): the end offset of a leader epoch.

Consumers use it to validate their position after a leader change or a restart. The cases follow Kafka's
LeaderEpochFileCache.
"""

from __future__ import annotations

from typing import Any

from broker.api.context import NodeContext
from broker.api.data.fetch_partition import check_leader_epoch
from broker.net.call import Call
from txn.participant.partition import Partition
from wire.errors import ErrorCode, KafkaError
from wire.request_types import OffsetForLeaderEpochOffsetForLeaderPartition, OffsetForLeaderEpochRequest

_UNDEFINED = -1


def handle(node: NodeContext, call: Call, request: OffsetForLeaderEpochRequest) -> None:
    view = node.cluster

    def one(name: str, wanted: OffsetForLeaderEpochOffsetForLeaderPartition) -> Any:
        code, epoch, end_offset = ErrorCode.none, _UNDEFINED, _UNDEFINED
        try:
            partition = node.topics.partition(node.topics.get(name), wanted.partition)
            # The successor of a split or merged range may have served later offsets and epochs.
            if not view.leads(partition) or partition.log.is_retired:
                raise KafkaError(ErrorCode.not_leader_or_follower)
            check_leader_epoch(partition, wanted.current_leader_epoch)
            epoch, end_offset = end_of_epoch(partition, wanted.leader_epoch)
            if (
                wanted.leader_epoch
                and epoch < partition.log.term
                and _has_fetched_on(call, partition, epoch, end_offset)
            ):
                # Its Fetch may still be waiting, so no offset is sure to cover the new position. The client retries.
                epoch = end_offset = _UNDEFINED
                code = ErrorCode.offset_not_available
        except KafkaError as refused:
            code = refused.code
        return {
            "error_code": code,
            "partition": wanted.partition,
            "leader_epoch": epoch,
            "end_offset": end_offset,
        }

    call.answer(
        topics=(
            {"topic": topic.topic, "partitions": (one(topic.topic, wanted) for wanted in topic.partitions)}
            for topic in request.topics
        )
    )


def _has_fetched_on(call: Call, partition: Partition, epoch: int, end_offset: int) -> bool:
    """Return whether the client has already fetched from the position that it validates, and that position is valid.

    librdkafka can send such a Fetch just before this request. It then compares the end of the old epoch with its new
    position, concludes that the log was truncated, and rewinds or fails. True at most once per Fetch.
    """
    offset = call.history.fetch_offsets.pop(partition, 0)
    return 0 < offset <= end_offset and (offset == end_offset or partition.epoch_at(offset - 1) == epoch)


def end_of_epoch(partition: Partition, epoch: int) -> tuple[int, int]:
    """Return the highest epoch up to `epoch` that has records, and its end offset. Both are -1 for a future epoch."""
    term = partition.log.term
    # Terms begin at 1, so epoch 0 says nothing about the client's position. Clients such as sarama commit it when they
    # know no epoch, which works on Kafka because its first epoch is 0.
    if epoch in (0, term):
        return epoch, partition.end_offset
    if epoch < 0 or epoch > term:
        return _UNDEFINED, _UNDEFINED
    floor = epoch
    for known, first_offset in partition.epochs:
        if known > epoch:
            return floor, max(first_offset, partition.log_start_offset)
        floor = known
    return floor, partition.end_offset
