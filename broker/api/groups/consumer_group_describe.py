"""ConsumerGroupDescribe (key 69; KIP-848). Classic groups are reported as not found."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from broker.api.context import NodeContext
from broker.api.operations import GROUP, allowed
from broker.coordinator.shard import CoordinatorShard
from broker.groups import ConsumerMemberDescription
from broker.groups.messages import CONSUMER_TYPE
from broker.net.call import Call, Fields, Steps, once_each, stepwise
from wire.errors import ErrorCode
from wire.request_types import ConsumerGroupDescribeRequest

_CLASSIC, _CONSUMER = 0, 1
"""Kinds of members (version 1 and above)."""


@stepwise
def handle(node: NodeContext, call: Call, request: ConsumerGroupDescribeRequest) -> Steps[None]:
    asked = request.include_authorized_operations
    shards = yield from node.shards.enter_each(call, request.group_ids)
    call.answer(
        groups=once_each(
            request.group_ids, lambda name: group_fields(shards[name], name, asked, CONSUMER_TYPE, _member)
        )
    )


def group_fields(
    node: CoordinatorShard | ErrorCode,
    group_id: str,
    asked: bool,
    kind: str,
    describe_member: Callable[[CoordinatorShard, ConsumerMemberDescription], Fields],
) -> Fields:
    """Describe a consumer group or a share group, as `kind` says. `asked` is for the authorized operations."""
    if not group_id:  # As in Kafka, any broker says so, because such a group has no coordinator.
        return {"error_code": ErrorCode.invalid_group_id, "group_id": group_id}
    if isinstance(node, ErrorCode):
        return {"error_code": node, "group_id": group_id}
    group = node.groups.describe_consumer_group(group_id, kind)
    if group is None:
        return {
            "group_id": group_id,
            "error_code": ErrorCode.group_id_not_found,
            "error_message": f"there is no {kind} group {group_id!r}",
        }
    return {
        "error_code": ErrorCode.none,
        "group_id": group_id,
        "group_state": group.state.value,
        "group_epoch": group.epoch,
        "assignment_epoch": group.assignment_epoch,
        "assignor_name": group.assignor,
        "members": (describe_member(node, member) for member in group.members),
        "authorized_operations": allowed(GROUP, asked),
    }


def member_fields(node: CoordinatorShard, member: ConsumerMemberDescription) -> Fields:
    """Return the fields that the members of both types of group have."""
    return {
        "member_id": member.member_id,
        "rack_id": member.rack_id,
        "member_epoch": member.member_epoch,
        "client_id": member.client_id,
        "client_host": f"/{member.client_host}",  # As Java prints an address. Tools cut the slash off.
        "subscribed_topic_names": member.topics,
        "assignment": _assignment(node, member.assignment),
    }


def _member(node: CoordinatorShard, member: ConsumerMemberDescription) -> Fields:
    return member_fields(node, member) | {
        "instance_id": member.instance_id,
        "subscribed_topic_regex": member.pattern,
        "target_assignment": _assignment(node, member.target),
        "member_type": _CLASSIC if member.speaks_classic else _CONSUMER,
    }


def _assignment(node: CoordinatorShard, partitions: Any) -> Any:
    topics = ((node.topics.get_by_id(topic_id), numbers) for topic_id, numbers in partitions.items())
    return {
        "topic_partitions": [
            {"topic_id": topic.id, "topic_name": topic.name, "partitions": tuple(sorted(numbers))}
            for topic, numbers in topics
            if topic is not None
        ]
    }
