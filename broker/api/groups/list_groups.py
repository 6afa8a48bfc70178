"""ListGroups (key 16; KIP-518 for the filter by state, KIP-848 for that by type)."""

from __future__ import annotations

from broker.api.context import CoordinatorContext
from broker.groups.group_views import all_groups
from broker.net.call import Call
from wire.errors import ErrorCode
from wire.request_types import ListGroupsRequest


def handle(node: CoordinatorContext, call: Call, request: ListGroupsRequest) -> None:
    states = {state.strip().lower() for state in getattr(request, "states_filter", ())}
    types = {kind.strip().lower() for kind in getattr(request, "types_filter", ())}
    call.answer(
        error_code=ErrorCode.none,
        groups=(
            call.build(
                "ListedGroup",
                group_id=group.group_id,
                protocol_type=group.protocol_type,
                group_state=group.state.value,
                group_type=group.group_type,
            )
            for group in all_groups(node)
            if (not states or group.state.value.lower() in states)
            and (not types or group.group_type in types)
        ),
    )


def answer_empty(call: Call, request: ListGroupsRequest, code: ErrorCode) -> None:
    """Answer on a node that coordinates no consumer group."""
    call.answer(error_code=code, groups=())
