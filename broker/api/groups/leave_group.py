"""LeaveGroup (key 13; several members at once from version 3 on, KIP-345)."""

from __future__ import annotations

from typing import Any

from broker.coordinator.shard import CoordinatorShard
from broker.groups import LeaveRequest, LeaveResult, LeavingMember
from broker.net.call import Call, Steps, stepwise
from wire.request_types import LeaveGroupRequest

BATCHED_VERSION = 3
MEMBERS_PER_STEP = 500


@stepwise
def handle(node: CoordinatorShard, call: Call, request: LeaveGroupRequest) -> Steps[None]:
    def leave(members: list[LeavingMember]) -> LeaveResult:
        leaving = LeaveRequest(group_id=request.group_id, members=members)
        result = node.groups.leave(leaving, node.scheduler.monotonic_ms())
        node.arm_group_timer()
        return result

    if call.version < BATCHED_VERSION:
        call.answer(error_code=leave([LeavingMember(member_id=request.member_id)]).single_error)
        return
    left: list[Any] = []
    for start in range(0, len(request.members) or 1, MEMBERS_PER_STEP):
        part = request.members[start : start + MEMBERS_PER_STEP]
        result = leave(
            [LeavingMember(member_id=one.member_id, group_instance_id=one.group_instance_id) for one in part]
        )
        left += result.members
        yield 10 * len(part)
    call.answer(
        error_code=result.error,
        members=(
            {"member_id": one.member_id, "group_instance_id": one.group_instance_id, "error_code": one.error}
            for one in left
        ),
    )
