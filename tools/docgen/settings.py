"""Generates docs/reference/settings.md from the configuration structs and the docstrings of their fields."""

from __future__ import annotations

import ast
import inspect
import json
from itertools import pairwise

import msgspec
from msgspec import inspect as types

from broker.config.broker_config import (
    BackupConfig,
    BrokerConfig,
    Limits,
    RemoteStorageConfig,
    SchemaRegistryConfig,
)
from broker.config.broker_settings import FIELDS, BrokerSettings, Entry
from broker.config.security_config import ListenerConfig, OAuthConfig, SecurityConfig, TlsConfig

TABLES: dict[str, type[msgspec.Struct]] = {
    "`[limits]`": Limits,
    "`[remote_storage]`": RemoteStorageConfig,
    "`[schema_registry]`": SchemaRegistryConfig,
    "`[backup]`": BackupConfig,
    "`[security]`": SecurityConfig,
    "`[security.tls]` and `[security.peer_tls]`": TlsConfig,
    "`[security.oauth]`": OAuthConfig,
    "`[listeners.NAME]`": ListenerConfig,
}

_INTRODUCTION = """\
<!-- Generated from broker/config/ by `python -m tools.docgen`. Do not edit. -->

# Broker settings

Each setting can come from the TOML file, from an environment variable or from `--set NAME=VALUE`.
[Configure](../operations/broker.md#configure) gives the syntax and the precedence. The variable's name is `SEALOG_`
and the setting's full name in capitals, with `_` for `.`: `node_id` is `SEALOG_NODE_ID`, and `connections` in
`[limits]` is `SEALOG_LIMITS_CONNECTIONS`. Names that end in `_ms` are in milliseconds, and those in `_bytes` in bytes.

A setting marked *dynamic* can be [changed at run time](../operations/broker.md#change-settings-at-run-time) under the
Kafka name shown. All others need a restart. [Topic settings](topic-settings.md) have their own page, and
[Security](../operations/security.md) has examples for the security tables.
"""


def settings_page() -> str:
    """Return the page as Markdown."""
    entries = BrokerSettings(BrokerConfig()).entries()
    dynamic = {FIELDS[entry.name]: entry for entry in entries if not entry.read_only}
    lines = [_INTRODUCTION, "## Top level", "", *_table(BrokerConfig, dynamic)]
    for heading, struct in TABLES.items():
        lines += ["", f"## {heading}", "", *_table(struct, {})]
    return "\n".join(lines) + "\n"


def _docstrings(struct: type[msgspec.Struct]) -> dict[str, str]:
    """Return the docstring below each field, on one line. Python discards these, so they are read from the source."""
    body = ast.parse(inspect.getsource(struct)).body[0].body
    return {
        field.target.id: " ".join(following.value.value.split())
        for field, following in pairwise(body)
        if isinstance(field, ast.AnnAssign) and isinstance(following, ast.Expr)
    }


def _table(struct: type[msgspec.Struct], dynamic: dict[str, Entry]) -> list[str]:
    # A dynamic setting needs no docstring, because DescribeConfigs already has a text for it.
    described = {name: entry.documentation for name, entry in dynamic.items()} | _docstrings(struct)
    lines = ["| Setting | Default | Description |", "|---|---|---|"]
    for field in types.type_info(struct).fields:
        if isinstance(field.type, types.StructType):
            continue  # It has its own section.
        if field.name not in described:
            raise ValueError(f"{struct.__name__}.{field.name} needs a docstring for the settings reference")
        sentences = [described[field.name]]
        if choices := _choices(field.type):
            sentences.append(f"Values: {', '.join(f'`{choice}`' for choice in choices)}.")
        if field.name in dynamic:
            sentences.append(f"*Dynamic:* `{dynamic[field.name].name}`.")
        lines.append(f"| `{field.name}` | {_default(field)} | {' '.join(sentences)} |")
    return lines


def _default(field: types.Field) -> str:
    if field.required:
        return "required"
    value = field.default_factory() if field.default is msgspec.NODEFAULT else field.default
    return "not set" if value is None else f"`{json.dumps(value)}`"


def _choices(kind: types.Type) -> list[str]:
    """Return the allowed values of an enumeration, or of the items of a list of them."""
    match kind:
        case types.LiteralType():
            return list(kind.values)
        case types.CollectionType():
            return _choices(kind.item_type)
        case types.UnionType():
            return [choice for member in kind.types for choice in _choices(member)]
    return []
