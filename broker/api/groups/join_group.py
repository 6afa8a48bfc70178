"""JoinGroup (key 11)."""

from __future__ import annotations

from broker.coordinator.shard import CoordinatorShard
from broker.groups import JoinRequest, JoinResult
from broker.net.call import Call
from wire.codec.building import to_ms
from wire.errors import ErrorCode
from wire.request_types import JoinGroupRequest

KNOWN_MEMBER_VERSION = 4
NULLABLE_PROTOCOL_VERSION = 7
SKIP_ASSIGNMENT_VERSION = 9
MAX_PROTOCOLS = 100
"""Clients offer a few assignors. Every rebalance compares the lists of all members."""
MAX_NAME_CHARS = 4_096
"""Of a group id and a protocol type, which outlive the members that are charged for memory."""


def handle(node: CoordinatorShard, call: Call, request: JoinGroupRequest) -> None:
    def reply(result: JoinResult) -> None:
        protocol_name = result.protocol_name
        if protocol_name is None and call.version < NULLABLE_PROTOCOL_VERSION:
            protocol_name = ""
        call.answer(
            error_code=result.error,
            generation_id=result.generation_id,
            protocol_type=result.protocol_type,
            protocol_name=protocol_name,
            leader=result.leader_id,
            skip_assignment=result.skip_assignment,
            member_id=result.member_id,
            members=[
                {
                    "member_id": member.member_id,
                    "group_instance_id": member.group_instance_id,
                    "metadata": member.metadata,
                }
                for member in result.members
            ],
        )

    names = request.group_id, request.protocol_type
    if len(request.protocols) > MAX_PROTOCOLS or any(len(name) > MAX_NAME_CHARS for name in names):
        reply(JoinResult(error=ErrorCode.invalid_request, member_id=request.member_id))
        return
    rebalance_timeout = getattr(request, "rebalance_timeout", None)
    node.groups.join(
        JoinRequest(
            group_id=request.group_id,
            member_id=request.member_id,
            group_instance_id=getattr(request, "group_instance_id", None),
            client_id=call.client_id,
            client_host=call.client_host,
            owner=call.caller.owner,
            session_timeout_ms=to_ms(request.session_timeout),
            rebalance_timeout_ms=-1 if rebalance_timeout is None else to_ms(rebalance_timeout),
            protocol_type=request.protocol_type,
            protocols=[(protocol.name, protocol.metadata) for protocol in request.protocols],
            require_known_member_id=call.version >= KNOWN_MEMBER_VERSION,
            can_skip_assignment=call.version >= SKIP_ASSIGNMENT_VERSION,
        ),
        node.scheduler.monotonic_ms(),
        reply,
    )
    node.arm_group_timer()


def refuse(call: Call, request: JoinGroupRequest, code: ErrorCode) -> None:
    protocol_name = "" if call.version < NULLABLE_PROTOCOL_VERSION else None
    call.answer(error_code=code, generation_id=-1, protocol_name=protocol_name, member_id=request.member_id)
