"""FindCoordinator (key 10; batched from version 4 on, KIP-699). One node coordinates all groups and transactions."""

from __future__ import annotations

from typing import Any

from broker.api.context import NodeContext
from broker.metadata.cluster_view import GROUP, NO_NODE, TRANSACTION, on_listener
from broker.net.call import Call
from wire.errors import ErrorCode
from wire.request_types import FindCoordinatorRequest

BATCHED_VERSION = 4


def handle(node: NodeContext, call: Call, request: FindCoordinatorRequest) -> None:
    kind = getattr(request, "key_type", GROUP)
    known = kind in (GROUP, TRANSACTION)
    view = node.cluster
    brokers = {broker.id: broker for broker in on_listener(view.brokers(), call.caller.listener)}

    def find(key: str) -> dict[str, Any]:
        if not known:
            return _absent(ErrorCode.invalid_request, f"unknown coordinator type {request.key_type}")
        broker = brokers.get(view.coordinator(kind, key))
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
        call.answer(
            coordinators=(call.build("Coordinator", key=key, **find(key)) for key in request.coordinator_keys)
        )
    else:
        call.answer(**find(request.key))


def _absent(code: ErrorCode, message: str) -> dict[str, Any]:
    return {"error_code": code, "error_message": message, "node_id": NO_NODE, "host": "", "port": -1}
