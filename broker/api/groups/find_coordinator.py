"""FindCoordinator (key 10; batched from version 4 on, KIP-699): names the leader of a key's coordinator shard.

While none of the requested shards has a known leader, the request waits briefly and then closes the connection. It does
not get COORDINATOR_NOT_AVAILABLE: after three of those, librdkafka 2.16 ignores its timeouts and waits until a
connection opens or closes (rdkafka_coord.c).

The request also waits rather than name a leader that has just gone silent. librdkafka asks again only after its next
attempt to connect to that node, and its reconnect backoff reaches several seconds during one election.
"""

from __future__ import annotations

from typing import Any, Final

from broker.api.context import NodeContext
from broker.api.waits import next_change
from broker.metadata.cluster_view import GROUP, NO_NODE, TRANSACTION, on_listener
from broker.net.call import Call, Steps, stepwise
from wire.errors import ErrorCode
from wire.request_types import FindCoordinatorRequest

BATCHED_VERSION: Final = 4
WAIT_MS: Final = 2_500
"""Long enough for an election."""


@stepwise
def handle(node: NodeContext, call: Call, request: FindCoordinatorRequest) -> Steps[None]:
    keys = request.coordinator_keys if call.version >= BATCHED_VERSION else (request.key,)
    is_known = getattr(request, "key_type", GROUP) in (GROUP, TRANSACTION)
    view = node.cluster
    deadline_ms = node.scheduler.monotonic_ms() + WAIT_MS
    while is_known and keys:
        is_overdue = node.scheduler.monotonic_ms() > deadline_ms
        if (yield from _any_has_leader(node, keys, may_be_silent=is_overdue)):
            break
        if is_overdue:
            call.disconnect("no leader of the coordinator shard is known")
            return
        yield next_change(node.scheduler, view, deadline_ms)
    brokers = {broker.id: broker for broker in on_listener(view.brokers(), call.caller.listener)}

    def find(key: str) -> dict[str, Any]:
        if not is_known:
            return _absent(ErrorCode.invalid_request, f"unknown coordinator type {request.key_type}")
        broker = brokers.get(view.coordinator(key))
        if broker is None:
            return _absent(ErrorCode.coordinator_not_available, "no coordinator is available")
        return {
            "error_code": ErrorCode.none,
            "error_message": None,
            "node_id": broker.id,
            "host": broker.host,
            "port": broker.port,
        }

    if call.version >= BATCHED_VERSION:
        call.answer(coordinators=({"key": key, **find(key)} for key in keys))
    else:
        call.answer(**find(request.key))


def _any_has_leader(node: NodeContext, keys: tuple[str, ...], *, may_be_silent: bool) -> Steps[bool]:
    brokers = {broker.id for broker in node.cluster.brokers()}
    for key in keys:
        yield 5  # Yield first, so that no election falls between the last check and the caller's wait.
        leader = node.cluster.coordinator(key)
        if leader in brokers and (may_be_silent or not node.cluster.is_failing_over(leader)):
            return True
    return False


def _absent(code: ErrorCode, message: str) -> dict[str, Any]:
    return {"error_code": code, "error_message": message, "node_id": NO_NODE, "host": "", "port": -1}
