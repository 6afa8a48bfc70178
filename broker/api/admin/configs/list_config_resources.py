"""ListConfigResources (key 74; KIP-1142): the topics, the brokers, and the consumer groups that have settings.

Version 0 lists only client metrics subscriptions (KIP-1000). sealog has none of those, and no broker loggers.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from broker.api.admin.configs.config_resources import BROKER_RESOURCE, GROUP_RESOURCE, TOPIC_RESOURCE
from broker.controller.controller import Controller
from broker.net.call import Call
from wire.errors import ErrorCode
from wire.request_types import ListConfigResourcesRequest

_BROKER_LOGGER, _CLIENT_METRICS = 8, 16
_TYPES: Final = frozenset({TOPIC_RESOURCE, BROKER_RESOURCE, _BROKER_LOGGER, _CLIENT_METRICS, GROUP_RESOURCE})


def handle(node: Controller, call: Call, request: ListConfigResourcesRequest) -> None:
    """Serve ListConfigResources.

    An empty list of types means all. An unknown type gets UNSUPPORTED_VERSION, as in Kafka.
    """
    types = frozenset(getattr(request, "resource_types", (_CLIENT_METRICS,))) or _TYPES
    if not types <= _TYPES:
        call.answer(error_code=ErrorCode.unsupported_version, config_resources=())
        return
    names: dict[int, Callable[[], list[str]]] = {
        GROUP_RESOURCE: lambda: list(node.settings.groups),
        BROKER_RESOURCE: lambda: [str(broker.id) for broker in node.cluster.brokers()],
        TOPIC_RESOURCE: lambda: [topic.name for topic in node.topics],
    }
    visible = {GROUP_RESOURCE: call.visibility.group, TOPIC_RESOURCE: call.visibility.topic}
    resources = (
        {"resource_name": name, "resource_type": kind} if kind not in visible or visible[kind](name) else None
        for kind, listed in names.items()
        if kind in types
        for name in listed()
    )
    call.answer(error_code=ErrorCode.none, config_resources=resources)
