"""The broker's settings under Kafka's names, with their sources and dynamic updates.

In order of precedence, a value comes from: the dynamic setting for this broker, the dynamic setting for all
brokers, the configuration file or command line, the built-in default. Only the settings in `_DYNAMIC` can be
changed at run time.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import msgspec

from broker.config import value_types
from broker.config.broker_config import BrokerConfig
from broker.config.group_settings import ShareSettings
from broker.config.value_types import ConfigType, ValueType, format_value
from wire.errors import ErrorCode, KafkaError


class Source(enum.IntEnum):
    """Where a value comes from (DescribeConfigs)."""

    TOPIC = 1
    BROKER = 2
    ALL_BROKERS = 3
    STATIC = 4
    DEFAULT = 5
    GROUP = 8


class Level(enum.Enum):
    """The scope of a dynamic setting. The value is the name of its metadata record."""

    BROKER = "broker"
    ALL_BROKERS = "all-brokers"


def broker_level(node_id: int, name: str) -> Level:
    """Return the level that a broker resource name refers to. The empty name means all brokers.

    Raises:
        KafkaError: INVALID_REQUEST for another broker's id.
    """
    if name == "":
        return Level.ALL_BROKERS
    if name != str(node_id):
        raise KafkaError(ErrorCode.invalid_request, f"this broker is {node_id}, not {name!r}")
    return Level.BROKER


_SOURCES = {Level.BROKER: Source.BROKER, Level.ALL_BROKERS: Source.ALL_BROKERS}

_NAMES = {
    "data": "log.dirs",
    "listen": "listeners",
    "advertised_listener": "advertised.listeners",
    "auto_create_topics": "auto.create.topics.enable",
    "segment_bytes": "log.segment.bytes",
    "segment_ms": "log.roll.ms",
    "retention_ms": "log.retention.ms",
    "retention_bytes": "log.retention.bytes",
    "retention_check_interval_ms": "log.retention.check.interval.ms",
    "cleanup_policy": "log.cleanup.policy",
    "compaction_interval_ms": "log.cleaner.backoff.ms",
    "delete_retention_ms": "log.cleaner.delete.retention.ms",
    "min_cleanable_dirty_ratio": "log.cleaner.min.cleanable.ratio",
    "min_compaction_lag_ms": "log.cleaner.min.compaction.lag.ms",
    "max_compaction_lag_ms": "log.cleaner.max.compaction.lag.ms",
}
"""Kafka's names for the fields whose name is not simply the field name with dots."""

_DYNAMIC = {
    "auto_create_topics": "Whether a Metadata request creates a topic that does not exist.",
    "cleanup_policy": "The default cleanup policy of topics: delete, compact, or both.",
    "compression_type": "The codec in which batches are stored; topics may set their own.",
    "dead_node_timeout_ms": "How long a node may be down before its replicas are rebuilt elsewhere, in ms; 0 means "
    "never.",
    "delete_retention_ms": "How long compaction keeps tombstones, in ms; topics may set their own.",
    "errors_deadletterqueue_auto_create_topics_enable": "Whether a missing dead-letter topic is created.",
    "errors_deadletterqueue_topic_name_prefix": "The name of a dead-letter topic must begin with this.",
    "group_initial_rebalance_delay_ms": "How long an empty group delays its first rebalance for more members, in ms.",
    "group_max_session_timeout_ms": "The longest session timeout that a member of a group may ask for, in ms.",
    "group_min_session_timeout_ms": "The shortest session timeout that a member of a group may ask for, in ms.",
    "max_compaction_lag_ms": "The longest time that a record stays uncompacted, in ms; topics may set their own.",
    "message_max_bytes": "The largest record batch that is accepted, in bytes; topics may set their own.",
    "min_cleanable_dirty_ratio": "The uncompacted fraction of a log at which compaction starts; topics may set "
    "their own.",
    "min_compaction_lag_ms": "The shortest time that a record stays uncompacted, in ms; topics may set their own.",
    "min_insync_replicas": "How many replicas must have an acks=all write; topics may set their own.",
    "num_partitions": "The default number of partitions of a new topic.",
    "offsets_retention_check_interval_ms": "How often expired consumer offsets are removed, in ms.",
    "offsets_retention_minutes": "How long a group's offsets are kept after its last member left, in minutes.",
    "producer_id_expiration_ms": "How long a partition remembers a producer that writes nothing, in ms.",
    "retention_bytes": "How many bytes are kept per partition; -1 means no limit. Topics may set their own.",
    "retention_ms": "How long data is kept, in ms; -1 means no limit. Topics may set their own.",
    "segment_bytes": "The size at which a segment is sealed, in bytes; topics may set their own.",
    "segment_ms": "The age at which a segment is sealed though it is not full, in ms; topics may set their own.",
    "transaction_max_timeout_ms": "The longest transaction timeout that a producer may ask for, in ms.",
    "transaction_remove_expired_transaction_cleanup_interval_ms": "How often expired transactional ids are removed, "
    "in ms.",
    "transactional_id_expiration_ms": "How long an unused transactional id without an open transaction is kept, in ms.",
}
"""The fields that may be changed while the broker runs, with their documentation."""

_TYPES = {
    bool: ConfigType.BOOLEAN,
    int: ConfigType.INT,
    float: ConfigType.DOUBLE,
    str: ConfigType.STRING,
    list: ConfigType.LIST,
}

_LONG = frozenset(
    {
        "compaction_interval_ms",
        "dead_node_timeout_ms",
        "delete_retention_ms",
        "disk_reserve_bytes",
        "max_compaction_lag_ms",
        "min_compaction_lag_ms",
        "offsets_retention_check_interval_ms",
        "retention_bytes",
        "retention_check_interval_ms",
        "retention_ms",
        "scrub_bytes_per_second",
        "scrub_interval_ms",
        "segment_ms",
        "snapshot_log_bytes",
    }
)
"""The integer fields that are reported as LONG. This matches Apache Kafka for the settings that it has."""

FIELDS: Mapping[str, str] = {
    _NAMES.get(field, field.replace("_", ".")): field
    for field in BrokerConfig.__struct_fields__
    if field not in ("limits", "remote_storage", "backup", "schema_registry", "security", "listeners")
}
"""The fields of `BrokerConfig` by the names of their settings. Tables are not shown; `security` holds secrets."""


def find(name: str) -> str:
    """The field of `BrokerConfig` behind a setting.

    Raises:
        KafkaError: INVALID_CONFIG.
    """
    field = FIELDS.get(name)
    if field is None:
        raise KafkaError(ErrorCode.invalid_config, f"unknown broker setting {name!r}")
    return field


@dataclass(frozen=True, slots=True)
class Entry:
    """One setting. `chain` lists (source, value) for every source that sets it, in order of precedence."""

    name: str
    type: ConfigType
    read_only: bool
    chain: tuple[tuple[Source, str], ...]
    documentation: str

    @property
    def value(self) -> str:
        return self.chain[0][1]

    @property
    def source(self) -> Source:
        return self.chain[0][0]


class BrokerSettings:
    """The static and dynamic settings of one broker. `current` is the effective configuration."""

    def __init__(self, static: BrokerConfig) -> None:
        self._static = static
        self._set: dict[Level, dict[str, str]] = {Level.BROKER: {}, Level.ALL_BROKERS: {}}
        self._stored = dict(self._set)
        """The settings including changes that are not yet durable. New changes are validated against these."""
        self.current = static
        self.groups: dict[str, Mapping[str, str]] = {}
        """The durable settings of each consumer group that has its own; see `broker.config.group_settings`."""

    def share(self, group_id: str) -> ShareSettings:
        """Return the settings in force for a share group's records."""
        return ShareSettings.of(self.groups.get(group_id, {}), self.current)

    def check(self, level: Level, values: Mapping[str, str | None]) -> dict[str, str]:
        """Validate the complete new settings of one level, and return them in normalized form.

        Raises:
            KafkaError: INVALID_CONFIG for an unknown name or bad value, INVALID_REQUEST for a static setting.
        """
        checked: dict[str, str] = {}
        for name, value in values.items():
            field = find(name)
            if field not in _DYNAMIC:
                raise KafkaError(ErrorCode.invalid_request, f"{name} cannot be changed while the broker runs")
            checked[name] = format_value(_parsed(name, value))
        self._combined({**self._stored, level: checked})
        return checked

    def stored(self, level: Level, values: Mapping[str, str]) -> None:
        """Record validated values that are being written to the metadata store."""
        self._stored[level] = dict(values)

    def put(self, level: Level, values: Mapping[str, str]) -> None:
        """Apply validated values."""
        self._set[level] = dict(values)
        self.current = self._combined(self._set)

    def clear(self) -> None:
        """Remove all dynamic settings."""
        for level in Level:
            self._set[level], self._stored[level] = {}, {}
        self.current = self._static

    def restore(self, level: Level, values: Mapping[str, str]) -> list[str]:
        """Apply stored values. Those that are no longer valid are skipped, and their errors returned."""
        kept: Mapping[str, str] = values
        refused = []
        try:
            self.check(level, values)
        except KafkaError:
            kept = {}
            for name, value in values.items():
                try:
                    kept = self.check(level, {**kept, name: value})
                except KafkaError as error:
                    refused.append(str(error))
        self.stored(level, kept)
        self.put(level, kept)
        return refused

    def entry(self, name: str) -> Entry:
        """One setting by Kafka's name. Raises KeyError."""
        field = FIELDS[name]
        default, static = getattr(BrokerConfig(), field), getattr(self._static, field)
        chain = [(_SOURCES[level], values[name]) for level, values in self._set.items() if name in values]
        if static != default:
            chain.append((Source.STATIC, format_value(static)))
        chain.append((Source.DEFAULT, format_value(default)))
        kind = ConfigType.LONG if field in _LONG else _TYPES.get(type(static), ConfigType.STRING)
        return Entry(name, kind, field not in _DYNAMIC, tuple(chain), _DYNAMIC.get(field, ""))

    def list_default(self, name: str) -> str:
        """Return the static value of a list setting. Raises KafkaError(INVALID_CONFIG) if it is not a list."""
        static = getattr(self._static, find(name))
        if not isinstance(static, list):
            raise KafkaError(ErrorCode.invalid_config, f"{name} is not a list of values")
        return format_value(static)

    def entries(self) -> Iterator[Entry]:
        """Every setting."""
        for name in FIELDS:
            yield self.entry(name)

    def set_for_all(self) -> Iterator[Entry]:
        """Yield the settings that are set for all brokers, with only that source."""
        for name, value in self._set[Level.ALL_BROKERS].items():
            entry = self.entry(name)
            yield Entry(
                name, entry.type, entry.read_only, ((Source.ALL_BROKERS, value),), entry.documentation
            )

    def _combined(self, changes: Mapping[Level, Mapping[str, str]]) -> BrokerConfig:
        values: dict[str, Any] = {}
        for level in (Level.ALL_BROKERS, Level.BROKER):
            for name, text in changes[level].items():
                values[FIELDS[name]] = _parsed(name, text)
        try:
            config = msgspec.convert({**msgspec.structs.asdict(self._static), **values}, BrokerConfig)
        except msgspec.ValidationError as error:
            raise KafkaError(ErrorCode.invalid_config, str(error)) from error
        if config.group_min_session_timeout_ms > config.group_max_session_timeout_ms:
            raise KafkaError(
                ErrorCode.invalid_config,
                "group.min.session.timeout.ms must not be above group.max.session.timeout.ms",
            )
        return config


_PARSERS: Mapping[type, ValueType[object]] = {
    bool: value_types.boolean(),
    int: value_types.int64(),
    float: value_types.ratio(),
    str: ValueType(ConfigType.STRING, "a string", str),
    list: ValueType(
        ConfigType.LIST, "a list", lambda text: list(dict.fromkeys(value_types.split_list(text)))
    ),
}
"""By the type of a field's default. `BrokerConfig` checks the range of the parsed value."""


def _parsed(name: str, text: str | None) -> object:
    """Parse the value of a dynamic setting as Kafka does. Raises KafkaError(INVALID_CONFIG)."""
    return _PARSERS[type(getattr(BrokerConfig(), FIELDS[name]))].check(name, text)
