"""DescribeConfigs (key 32): the settings of topics, groups and this broker, with the source of each value (KIP-226)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from broker.api.admin.configs.config_resources import (
    BROKER_RESOURCE,
    GROUP_RESOURCE,
    TOPIC_RESOURCE,
    check_group_id,
    find_topic,
)
from broker.api.context import NodeOrController
from broker.config import group_settings, topic_settings
from broker.config.broker_settings import Entry, Level, Source, broker_level
from broker.config.topic_settings import Setting
from broker.config.value_types import format_value
from broker.net.call import Call, Fields, error_fields, once_each
from wire.errors import ErrorCode, KafkaError
from wire.request_types import DescribeConfigsRequest, DescribeConfigsResource


def handle(node: NodeOrController, call: Call, request: DescribeConfigsRequest) -> None:
    results = once_each(
        request.resources,
        lambda resource: _resource(node, call, request, resource),
        key=lambda resource: (resource.resource_type, resource.resource_name, resource.configuration_keys),
    )
    call.answer(results=results)


def _resource(
    node: NodeOrController, call: Call, request: DescribeConfigsRequest, resource: DescribeConfigsResource
) -> Any:
    named = {"resource_type": resource.resource_type, "resource_name": resource.resource_name}
    try:
        entries = list(_entries(node, resource.resource_type, resource.resource_name))
    except KafkaError as refused:
        return named | error_fields(refused)
    call.meter.spent_us += 5 * len(entries)
    names = frozenset(resource.configuration_keys or ())  # none named: all of them, as in Kafka
    configs = [_config(request, entry, chain) for entry, chain in entries if not names or entry.name in names]
    return {**named, **error_fields(None), "configs": configs}


_DEFAULT_IS_NO_SYNONYM = frozenset({"retention.ms", "segment.ms"})
"""Kafka takes their defaults from broker settings in hours, so it lists no default among their synonyms."""

_Chain = tuple[tuple[Source, str, str], ...]
"""The synonyms of a setting as (source, name, value), in order of precedence."""


def _entries(node: NodeOrController, kind: int, name: str) -> Iterator[tuple[Entry, _Chain]]:
    if kind == TOPIC_RESOURCE:
        yield from topic_entries(node, find_topic(node, name).config)
    elif kind == BROKER_RESOURCE:
        level = broker_level(node.config.node_id, name)
        entries = node.settings.entries() if level is Level.BROKER else node.settings.set_for_all()
        for entry in entries:
            yield entry, tuple((source, entry.name, value) for source, value in entry.chain)
    elif kind == GROUP_RESOURCE:
        yield from _group_entries(node, node.settings.groups.get(check_group_id(name), {}))
    else:
        raise KafkaError(ErrorCode.invalid_request, f"resources of type {kind} have no settings here")


def _group_entries(node: NodeOrController, own: Mapping[str, str]) -> Iterator[tuple[Entry, _Chain]]:
    for name, setting in group_settings.SETTINGS.items():
        chain = [(Source.GROUP, name, own[name])] if name in own else []
        if setting.default is None:
            default = node.settings.entry(f"group.{name}")
            chain += [(source, default.name, value) for source, value in default.chain]
        else:
            chain.append((Source.DEFAULT, name, format_value(setting.default)))
        values = tuple((source, value) for source, _, value in chain)
        yield Entry(name, setting.type.config_type, False, values, setting.documentation), tuple(chain)


def topic_entries(node: NodeOrController, overrides: Mapping[str, str]) -> Iterator[tuple[Entry, _Chain]]:
    """Yield every setting of a topic with its synonyms. `overrides` is what the topic sets itself."""
    for name, setting in topic_settings.SETTINGS.items():
        if not setting.internal or name in overrides:
            yield _topic_entry(node, setting, overrides)


def _topic_entry(
    node: NodeOrController, setting: Setting[object], overrides: Mapping[str, str]
) -> tuple[Entry, _Chain]:
    chain: list[tuple[Source, str, str]] = []
    if setting.name in overrides:
        chain.append((Source.TOPIC, setting.name, overrides[setting.name]))
    broker_name = setting.broker_name or setting.name
    if setting.broker_field is None:
        chain.append((Source.DEFAULT, broker_name, setting.default_text(node.config)))
    else:
        chain += [(source, broker_name, value) for source, value in node.settings.entry(broker_name).chain]
    values = tuple((source, value) for source, _, value in chain)
    if setting.broker_name is None or setting.name in _DEFAULT_IS_NO_SYNONYM:
        chain = [each for each in chain if each[0] is not Source.DEFAULT]
    return Entry(setting.name, setting.type.config_type, False, values, setting.documentation), tuple(chain)


def config_fields(entry: Entry) -> Fields:
    """Return what DescribeConfigs and CreateTopics both report about a setting."""
    return {
        "name": entry.name,
        "value": entry.value,
        "read_only": entry.read_only,
        "config_source": int(entry.source),
        "is_sensitive": False,
    }


def _config(request: DescribeConfigsRequest, entry: Entry, chain: _Chain) -> Fields:
    synonyms = chain if request.include_synonyms else ()
    return config_fields(entry) | {
        "synonyms": [
            {"name": name, "value": value, "source": int(source)} for source, name, value in synonyms
        ],
        "config_type": int(entry.type),
        "documentation": entry.documentation if getattr(request, "include_documentation", False) else None,
    }
