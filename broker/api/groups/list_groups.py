"""ListGroups (key 16; KIP-518 for the filter by state, KIP-848 for that by type)."""

from __future__ import annotations

from broker.api.context import NodeContext
from broker.groups.group_views import all_groups
from broker.net.call import Call, Steps, stepwise
from broker.security.visibility import UNRESTRICTED
from wire.errors import ErrorCode
from wire.request_types import ListGroupsRequest


@stepwise
def handle(node: NodeContext, call: Call, request: ListGroupsRequest) -> Steps[None]:
    """List the groups of this node's shards."""
    shards = yield from node.shards.enter_all(call)
    if shards is None:
        call.answer(error_code=ErrorCode.coordinator_load_in_progress, groups=())
        return
    states = {state.strip().lower() for state in getattr(request, "states_filter", ())}
    types = {kind.strip().lower() for kind in getattr(request, "types_filter", ())}
    visibility = UNRESTRICTED if call.visibility.cluster() else call.visibility
    call.answer(
        error_code=ErrorCode.none,
        groups=(
            {
                "group_id": group.group_id,
                "protocol_type": group.protocol_type,
                "group_state": group.state.value,
                "group_type": group.group_type,
            }
            if visibility.group(group.group_id)
            and (not states or group.state.value.lower() in states)
            and (not types or group.group_type in types)
            else None
            for shard in shards
            for group in all_groups(shard)
        ),
    )
