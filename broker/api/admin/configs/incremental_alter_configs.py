"""IncrementalAlterConfigs (key 44; KIP-339): change individual settings of a topic, broker or consumer group."""

from __future__ import annotations

from broker.api.admin.configs.config_resources import Resource, alter
from broker.config.value_types import split_list
from broker.controller.controller import Controller
from broker.net.call import Call
from wire.errors import ErrorCode, KafkaError
from wire.request_types import IncrementalAlterConfigsAlterConfigsResource, IncrementalAlterConfigsRequest

_SET, _DELETE, _APPEND, _SUBTRACT = 0, 1, 2, 3


def handle(node: Controller, call: Call, request: IncrementalAlterConfigsRequest) -> None:
    alter(node, call, request, _changed)


def _changed(
    resource: Resource, wanted: IncrementalAlterConfigsAlterConfigsResource
) -> dict[str, str | None]:
    values: dict[str, str | None] = dict(resource.stored)
    for config in wanted.configs:
        name, value, operation = config.name, config.value, config.config_operation
        if operation not in (_SET, _DELETE, _APPEND, _SUBTRACT):
            raise KafkaError(ErrorCode.invalid_request, f"unknown operation {operation}")
        if operation == _DELETE:
            values.pop(name, None)  # Deleting an unknown setting is not an error.
            continue
        if value is None:
            raise KafkaError(ErrorCode.invalid_request, f"{name} needs a value")
        if operation == _SET:
            values[name] = value
            continue
        default = resource.list_default(name)
        parts = _parts(values.get(name, default))
        named = _parts(value)
        if operation == _APPEND:
            parts += [part for part in named if part not in parts]
        else:
            parts = [part for part in parts if part not in named]
        values[name] = ",".join(parts)
    return values


def _parts(value: str | None) -> list[str]:
    return [part for part in dict.fromkeys(split_list(value or "")) if part]
