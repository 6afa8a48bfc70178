"""DeleteGroups (key 42; KIP-229): delete empty groups and their offsets. Responds when that is durable."""

from __future__ import annotations

from functools import partial
from typing import Any

from broker.api.context import NodeContext
from broker.api.waits import Countdown
from broker.coordinator.shard import CoordinatorShard
from broker.groups import group_views
from broker.net.call import Call, Steps, stepwise
from txn.store import StoreFailed
from wire.errors import ErrorCode
from wire.request_types import DeleteGroupsRequest

_DELETE_COST_US = 1_000


@stepwise
def handle(node: NodeContext, call: Call, request: DeleteGroupsRequest) -> Steps[None]:
    results: dict[str, ErrorCode] = {}
    pending = Countdown(
        lambda: call.answer(
            results=({"group_id": group_id, "error_code": code} for group_id, code in results.items())
        )
    )

    def report(group_id: str, code: ErrorCode) -> None:
        results[group_id] = code
        pending.arrive()

    shards = yield from node.shards.enter_each(call, request.groups_names)
    for group_id, shard in shards.items():
        if isinstance(shard, ErrorCode):
            results[group_id] = shard
            yield 2
            continue
        pending.expect()
        delete_group(shard, group_id, partial(report, group_id))
        yield 10 if results.get(group_id) is ErrorCode.group_id_not_found else _DELETE_COST_US
    pending.arrive()


def delete_group(node: CoordinatorShard, group_id: str, reply: Any) -> None:
    """Delete the offsets, then the group. A crash in between leaves an empty group without offsets."""
    group = group_views.describe(node, group_id)
    if group is None:
        reply(ErrorCode.group_id_not_found)
        return
    if not group_views.is_empty(group) or node.queues.has_pending(group_id):
        reply(ErrorCode.non_empty_group)
        return
    for queue in list(node.queues.of(group_id).values()):
        node.queues.delete(queue)
    try:
        lsn = node.offsets.delete_group(group_id)
    except StoreFailed:
        reply(ErrorCode.coordinator_not_available)
        return
    if node.groups.describe(group_id) is not None:
        node.groups.delete(group_id, reply)
        node.arm_group_timer()
        return
    node.store.when_durable(
        lsn, lambda error: reply(ErrorCode.coordinator_not_available if error else ErrorCode.none)
    )
