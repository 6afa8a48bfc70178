"""ConsumerGroupHeartbeat (key 68; KIP-848): a member joins its group, keeps its session alive, or leaves."""

from __future__ import annotations

from functools import partial
from typing import Any
from uuid import UUID

from broker.api.waits import result_of
from broker.coordinator.shard import CoordinatorShard
from broker.groups import HeartbeatRequest, HeartbeatResult
from broker.groups.consumer.member import JOIN_EPOCH
from broker.net.call import Call, Steps, stepwise
from wire.codec.building import to_ms
from wire.errors import ErrorCode
from wire.request_types import ConsumerGroupHeartbeatRequest

NAMES_ITSELF_VERSION = 1


@stepwise
def handle(node: CoordinatorShard, call: Call, request: ConsumerGroupHeartbeatRequest) -> Steps[None]:
    reply = partial(answer_heartbeat, call)
    # An upgrade takes the topics that this node does not know for deleted, and drops them from the assignments.
    is_upgrade = request.member_epoch == JOIN_EPOCH and node.groups.is_classic(request.group_id)
    if is_upgrade and not (yield from result_of(node.metadata_barrier.wait)):
        reply(HeartbeatResult(error=ErrorCode.coordinator_load_in_progress))
        return
    timeout_ms = to_ms(request.rebalance_timeout)
    yield from node.groups.consumer_heartbeat_in_steps(
        HeartbeatRequest(
            group_id=request.group_id,
            member_id=request.member_id,
            member_epoch=request.member_epoch,
            instance_id=request.instance_id,
            rack_id=request.rack_id,
            client_id=call.client_id,
            client_host=call.client_host,
            owner=call.caller.owner,
            principal=call.caller.principal,
            rebalance_timeout_ms=None if timeout_ms == -1 else timeout_ms,
            topics=request.subscribed_topic_names,
            pattern=getattr(request, "subscribed_topic_regex", None),
            assignor=request.server_assignor,
            owned=_owned(request.topic_partitions),
            names_itself=call.version >= NAMES_ITSELF_VERSION,
        ),
        node.scheduler.monotonic_ms,
        reply,
    )
    node.arm_group_timer()


def answer_heartbeat(call: Call, result: HeartbeatResult) -> None:
    """Respond to ConsumerGroupHeartbeat or ShareGroupHeartbeat."""
    call.answer(
        error_code=result.error,
        error_message=result.message,
        member_id=result.member_id,
        member_epoch=result.member_epoch,
        heartbeat_interval=result.heartbeat_interval_ms,
        assignment=None
        if result.assignment is None
        else {
            "topic_partitions": [
                {"topic_id": topic_id, "partitions": tuple(sorted(result.assignment[topic_id]))}
                for topic_id in sorted(result.assignment)
            ]
        },
    )


def _owned(topics: Any) -> dict[UUID, frozenset[int]] | None:
    if topics is None:
        return None
    owned: dict[UUID, set[int]] = {}
    for topic in topics:
        # The topic id of all zeros, which is None here, names no topic.
        if topic.topic_id is not None and topic.partitions:
            owned.setdefault(topic.topic_id, set()).update(topic.partitions)
    return {topic_id: frozenset(partitions) for topic_id, partitions in owned.items()}
