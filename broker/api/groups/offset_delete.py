"""OffsetDelete (key 47; KIP-496): delete a group's offsets for topics to which no member subscribes."""

from __future__ import annotations

from broker.api.groups.offset_commit import answer_partitions
from broker.api.waits import catch_up_on_topics
from broker.coordinator.shard import CoordinatorShard
from broker.groups import group_views
from broker.groups.messages import SHARE_TYPE
from broker.net.call import Call, Steps, stepwise
from txn.records import TopicPartition
from txn.store import StoreFailed
from wire.errors import ErrorCode
from wire.request_types import OffsetDeleteRequest


@stepwise
def handle(node: CoordinatorShard, call: Call, request: OffsetDeleteRequest) -> Steps[None]:
    if not request.group_id:
        call.answer(error_code=ErrorCode.invalid_group_id, topics=())
        return
    yield from catch_up_on_topics(
        node, ((topic.name, one.partition_index) for topic in request.topics for one in topic.partitions)
    )
    codes: dict[TopicPartition, ErrorCode] = {}
    for topic in request.topics:
        known = node.topics.get(topic.name)
        for one in topic.partitions:
            exists = known is not None and 0 <= one.partition_index < len(known.partitions)
            codes[topic.name, one.partition_index] = (
                ErrorCode.none if exists else ErrorCode.unknown_topic_or_partition
            )
            yield 2
        yield 2
    # No pause from here on: the group must not change between the check and the deletion.
    group = group_views.describe(node, request.group_id)
    if group is None or group.group_type == SHARE_TYPE:
        call.answer(error_code=ErrorCode.group_id_not_found, topics=())
        return
    if group.members and group.protocol_type != group_views.CONSUMER_PROTOCOL:
        call.answer(error_code=ErrorCode.non_empty_group, topics=())
        return
    subscribed = group_views.subscribed_topics(group) if group.members else frozenset()
    for at, code in codes.items():
        # If the subscriptions are unknown, assume that every topic is in use.
        if code is ErrorCode.none and (subscribed is None or at[0] in subscribed):
            codes[at] = ErrorCode.group_subscribed_to_topic
    unread = [
        (known.id, index)
        for (name, index), code in codes.items()
        if code is ErrorCode.none and (known := node.topics.get(name))
    ]
    try:
        lsn = node.offsets.delete(request.group_id, unread)
    except StoreFailed:
        call.answer(error_code=ErrorCode.coordinator_not_available, topics=())
        return

    def durable(error: Exception | None) -> None:
        if error is not None:
            call.answer(error_code=ErrorCode.coordinator_not_available, topics=())
        else:
            answer_partitions(call, request, codes)

    node.store.when_durable(lsn, durable)
