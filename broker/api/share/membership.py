"""ShareGroupHeartbeat (key 76) and ShareGroupDescribe (key 77)."""

from __future__ import annotations

from functools import partial

from broker.api.context import NodeContext
from broker.api.groups.consumer_group_describe import group_fields, member_fields
from broker.api.groups.consumer_group_heartbeat import answer_heartbeat
from broker.api.waits import result_of
from broker.coordinator.shard import CoordinatorShard
from broker.groups import HeartbeatRequest
from broker.groups.consumer.member import JOIN_EPOCH
from broker.groups.messages import SHARE_TYPE
from broker.net.call import Call, Steps, once_each, stepwise
from wire.errors import ErrorCode
from wire.request_types import ShareGroupDescribeRequest, ShareGroupHeartbeatRequest


@stepwise
def heartbeat(node: CoordinatorShard, call: Call, request: ShareGroupHeartbeatRequest) -> Steps[None]:
    if request.member_epoch == JOIN_EPOCH:
        if not request.subscribed_topic_names:
            call.answer(
                error_code=ErrorCode.invalid_request, error_message="the first heartbeat must name topics"
            )
            return
        # Settings that were made before the first member started must apply to its first records.
        group = node.groups.share.groups.get(request.group_id)
        if not (group and group.members) and not (yield from result_of(node.metadata_barrier.wait)):
            call.answer(error_code=ErrorCode.coordinator_load_in_progress)
            return
    node.groups.share.heartbeat(
        HeartbeatRequest(
            group_id=request.group_id,
            member_id=request.member_id,
            member_epoch=request.member_epoch,
            rack_id=request.rack_id,
            client_id=call.client_id,
            client_host=call.client_host,
            owner=call.caller.owner,
            topics=request.subscribed_topic_names,
        ),
        node.scheduler.monotonic_ms(),
        partial(answer_heartbeat, call),
    )
    node.arm_group_timer()


@stepwise
def describe(node: NodeContext, call: Call, request: ShareGroupDescribeRequest) -> Steps[None]:
    asked = request.include_authorized_operations
    shards = yield from node.shards.enter_each(call, request.group_ids)
    call.answer(
        groups=once_each(
            request.group_ids, lambda name: group_fields(shards[name], name, asked, SHARE_TYPE, member_fields)
        )
    )
