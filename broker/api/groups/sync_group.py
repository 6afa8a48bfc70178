"""SyncGroup (key 14)."""

from __future__ import annotations

from broker.coordinator.shard import CoordinatorShard
from broker.groups import SyncRequest, SyncResult
from broker.net.call import Call
from wire.request_types import SyncGroupRequest

PROTOCOL_REQUIRED_VERSION = 5


def handle(node: CoordinatorShard, call: Call, request: SyncGroupRequest) -> None:
    def reply(result: SyncResult) -> None:
        call.answer(
            error_code=result.error,
            protocol_type=result.protocol_type,
            protocol_name=result.protocol_name,
            assignment=result.assignment,
        )

    node.groups.sync(
        SyncRequest(
            group_id=request.group_id,
            generation_id=request.generation_id,
            member_id=request.member_id,
            group_instance_id=getattr(request, "group_instance_id", None),
            protocol_type=getattr(request, "protocol_type", None),
            protocol_name=getattr(request, "protocol_name", None),
            require_protocol=call.version >= PROTOCOL_REQUIRED_VERSION,
            assignments=[(one.member_id, one.assignment) for one in request.assignments],
        ),
        node.scheduler.monotonic_ms(),
        reply,
    )
    node.arm_group_timer()
