"""DescribeGroups (key 15), for classic groups. An unknown group is Dead, and also an error from version 6 on."""

from __future__ import annotations

from typing import Any

from broker.api.context import NodeContext
from broker.api.operations import GROUP, allowed
from broker.coordinator.shard import CoordinatorShard
from broker.groups import CLASSIC_TYPE, GroupState, group_views
from broker.net.call import Call, Steps, once_each, stepwise
from wire.errors import ErrorCode
from wire.request_types import DescribeGroupsRequest

NOT_FOUND_VERSION = 6


@stepwise
def handle(node: NodeContext, call: Call, request: DescribeGroupsRequest) -> Steps[None]:
    asked = getattr(request, "include_authorized_operations", False)
    shards = yield from node.shards.enter_each(call, request.groups)
    call.answer(
        groups=once_each(request.groups, lambda group_id: _group(shards[group_id], call, group_id, asked))
    )


def _group(node: CoordinatorShard | ErrorCode, call: Call, group_id: str, asked: bool) -> Any:
    if isinstance(node, ErrorCode):
        return {"error_code": node, "group_id": group_id}
    group = group_views.describe(node, group_id)
    if group is None or group.group_type != CLASSIC_TYPE:
        known = call.version < NOT_FOUND_VERSION
        reason = "does not exist" if group is None else "is not a classic group"
        return {
            "error_code": ErrorCode.none if known else ErrorCode.group_id_not_found,
            "error_message": None if known else f"group {group_id!r} {reason}",
            "group_id": group_id,
            "group_state": GroupState.DEAD.value,
            "authorized_operations": allowed(GROUP, asked),
        }
    return {
        "error_code": ErrorCode.none,
        "group_id": group_id,
        "group_state": group.state.value,
        "protocol_type": group.protocol_type,
        "protocol_data": group.protocol_name,
        "members": (
            {
                "member_id": member.member_id,
                "group_instance_id": member.group_instance_id,
                "client_id": member.client_id,
                "client_host": f"/{member.client_host}",  # As Java prints an address. Tools cut the slash off.
                "member_metadata": member.metadata,
                "member_assignment": member.assignment,
            }
            for member in group.members
        ),
        "authorized_operations": allowed(GROUP, asked),
    }
