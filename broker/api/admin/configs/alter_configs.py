"""AlterConfigs (key 33; KIP-133): replace all settings of a topic, broker or consumer group."""

from __future__ import annotations

from broker.api.admin.configs.config_resources import Resource, alter
from broker.controller.controller import Controller
from broker.net.call import Call
from wire.errors import ErrorCode, KafkaError
from wire.request_types import AlterConfigsRequest, AlterConfigsResource


def handle(node: Controller, call: Call, request: AlterConfigsRequest) -> None:
    alter(node, call, request, _replaced)


def _replaced(_: Resource, wanted: AlterConfigsResource) -> dict[str, str | None]:
    """Settings that the request omits revert to their defaults."""
    for config in wanted.configs:
        if config.value is None:
            raise KafkaError(ErrorCode.invalid_request, f"{config.name} needs a value")
    return {config.name: config.value for config in wanted.configs}
