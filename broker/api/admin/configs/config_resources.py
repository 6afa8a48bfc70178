"""The logic that AlterConfigs and IncrementalAlterConfigs share.

Each resource is changed atomically. The checks and error codes follow Kafka's ConfigAdminManager and
ConfigurationControlManager.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn

from broker.api.context import NodeOrController
from broker.api.waits import Countdown
from broker.config import group_settings, topic_names, topic_settings
from broker.config.value_types import ConfigType
from broker.controller.controller import Controller
from broker.net.call import Call, Steps, error_fields, stepwise
from broker.replicas.topics import ReplicatedTopic
from broker.security.caller import Caller
from txn import keys
from wire.errors import ErrorCode, KafkaError

TOPIC_RESOURCE: Final = 2
BROKER_RESOURCE: Final = 4
GROUP_RESOURCE: Final = 32
MAX_SETTINGS: Final = 1_000
"""Per resource in one request. No resource has that many settings."""
_ALTER_COST_US: Final = 500

Done = Callable[[KafkaError | None], None]


class Resource(NamedTuple):
    """A topic, broker or consumer group whose settings can be changed."""

    stored: dict[str, str]
    """Its explicit settings, including changes that are not yet durable."""
    list_default: Callable[[str], str]
    """Returns the default of a list setting. Raises KafkaError(INVALID_CONFIG) if it is not a list."""
    check: Callable[[Mapping[str, str | None]], dict[str, str]]
    """Validates and returns a complete set of settings. Raises KafkaError."""
    replace: Callable[[dict[str, str], Done], None]
    """Replaces all settings with validated ones, and calls back when they are durable."""


def _topic_resource(node: Controller, topic: ReplicatedTopic) -> Resource:
    stored = node.topics.stored_config(topic)

    def list_default(name: str) -> str:
        setting = topic_settings.find(name)
        return (
            setting.default_text(node.config)
            if setting.type.config_type is ConfigType.LIST
            else _no_list(name)
        )

    def check(values: Mapping[str, str | None]) -> dict[str, str]:
        checked = topic_settings.validate(values)
        topic_settings.check_tiering(checked, node.config, stored)
        return checked

    return Resource(stored, list_default, check, partial(node.topics.configure, topic))


def _group_resource(node: Controller, group_id: str, named: list[str], caller: Caller) -> Resource:
    stored = node.stored_settings(keys.group_config(group_id))

    def check(values: Mapping[str, str | None]) -> dict[str, str]:
        checked = group_settings.validate(values, node.config)
        return group_settings.with_authors(checked, stored, named, caller.owner, caller.host)

    settings = {name: text for name, text in stored.items() if name not in group_settings.AUTHORS}
    return Resource(settings, _no_list, check, partial(node.configure_group, group_id, caller.owner))


def _no_list(name: str) -> NoReturn:
    raise KafkaError(ErrorCode.invalid_config, f"{name[:100]} is not a list of values")


def check_group_id(name: str) -> str:
    """Return the name of a group resource, whose group need not exist. Raises KafkaError(INVALID_REQUEST) if empty."""
    if not name:
        raise KafkaError(ErrorCode.invalid_request, "a group resource needs a name")
    return name


def find_resource(node: Controller, wanted: Any, caller: Caller) -> Resource:
    """Return the resource that an item of a request names.

    Raises:
        KafkaError: INVALID_TOPIC_EXCEPTION, UNKNOWN_TOPIC_OR_PARTITION, INVALID_REQUEST.
    """
    kind, name = wanted.resource_type, wanted.resource_name
    if kind == TOPIC_RESOURCE:
        if not name:
            raise KafkaError(ErrorCode.invalid_request, "a topic resource needs a name")
        return _topic_resource(node, find_topic(node, name))
    if kind == BROKER_RESOURCE:
        level, key = node.settings_of(name)
        return Resource(
            node.stored_settings(key),
            node.settings.list_default,
            partial(node.settings.check, level),
            partial(node.configure, level, key),
        )
    if kind == GROUP_RESOURCE:
        return _group_resource(node, check_group_id(name), [one.name for one in wanted.configs], caller)
    raise KafkaError(ErrorCode.invalid_request, f"resources of type {kind} have no settings here")


def find_topic(node: NodeOrController, name: str) -> ReplicatedTopic:
    """Return a topic. Raises KafkaError: INVALID_TOPIC_EXCEPTION or UNKNOWN_TOPIC_OR_PARTITION."""
    topic_names.check_legal(name)
    topic = node.topics.get(name)
    if topic is None:
        raise KafkaError(ErrorCode.unknown_topic_or_partition, f"topic {name!r} does not exist")
    return topic


@stepwise
def alter(
    node: Controller, call: Call, request: Any, changed: Callable[[Resource, Any], dict[str, str | None]]
) -> Steps[None]:
    """Alter every resource of a request. `changed` returns a resource's complete new settings."""
    times = Counter((wanted.resource_type, wanted.resource_name) for wanted in request.resources)
    results: list[Any] = []
    pending = Countdown(lambda: call.answer(responses=results))

    def report(wanted: Any, error: KafkaError | None) -> None:
        results.append(
            {
                **error_fields(error),
                "resource_type": wanted.resource_type,
                "resource_name": wanted.resource_name,
            }
        )
        pending.arrive()

    for wanted in request.resources:
        yield 10 + 5 * len(wanted.configs)
        pending.expect()
        try:
            if times[wanted.resource_type, wanted.resource_name] > 1:
                raise KafkaError(ErrorCode.invalid_request, "each resource may be named once")
            _check_names(wanted)
            resource = find_resource(node, wanted, call.caller)
            values = resource.check(changed(resource, wanted))
        except KafkaError as refused:
            report(wanted, refused)
            continue
        if request.validate_only:
            report(wanted, None)
        else:
            resource.replace(values, partial(report, wanted))
            yield _ALTER_COST_US
    pending.arrive()


def _check_names(wanted: Any) -> None:
    if len(wanted.configs) > MAX_SETTINGS:
        raise KafkaError(
            ErrorCode.invalid_request, f"at most {MAX_SETTINGS} settings may be named per resource"
        )
    names = [config.name for config in wanted.configs]
    if len(set(names)) < len(names):
        raise KafkaError(ErrorCode.invalid_request, "each setting may be named once")
