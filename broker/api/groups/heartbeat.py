"""Heartbeat (key 12)."""

from __future__ import annotations

from broker.coordinator.shard import CoordinatorShard
from broker.net.call import Call
from wire.request_types import HeartbeatRequest


def handle(node: CoordinatorShard, call: Call, request: HeartbeatRequest) -> None:
    code = node.groups.heartbeat(
        request.group_id,
        request.generation_id,
        request.member_id,
        getattr(request, "group_instance_id", None),
        node.scheduler.monotonic_ms(),
    )
    call.answer(error_code=code)
    node.arm_group_timer()
