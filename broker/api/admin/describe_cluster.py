"""DescribeCluster (key 60; KIP-700, KIP-919): the brokers, each of which may be the controller."""

from __future__ import annotations

from broker.api.context import NodeContext
from broker.api.operations import CLUSTER, allowed
from broker.metadata.cluster_view import on_listener
from broker.net.call import Call
from wire.errors import ErrorCode
from wire.request_types import DescribeClusterRequest

_BROKERS, _CONTROLLERS = 1, 2


def handle(node: NodeContext, call: Call, request: DescribeClusterRequest) -> None:
    endpoint_type = getattr(request, "endpoint_type", _BROKERS)
    if endpoint_type != _BROKERS:
        known = endpoint_type == _CONTROLLERS
        call.answer(
            error_code=ErrorCode.mismatched_endpoint_type if known else ErrorCode.unsupported_endpoint_type,
            error_message="this is a broker endpoint; sealog has no other endpoint types",
            endpoint_type=_BROKERS,
            cluster_id="",
            brokers=(),
        )
        return
    view = node.cluster
    down = view.down_nodes() if getattr(request, "include_fenced_brokers", False) else ()
    call.answer(
        error_code=ErrorCode.none,
        endpoint_type=_BROKERS,
        cluster_id=node.cluster_id,
        controller_id=view.controller(),
        brokers=[
            {
                "broker_id": one.id,
                "host": one.host,
                "port": one.port,
                "rack": one.rack,
                "is_fenced": one.id in down,
            }
            for one in on_listener(view.brokers(), call.caller.listener)
        ],
        cluster_authorized_operations=allowed(CLUSTER, request.include_cluster_authorized_operations),
    )
