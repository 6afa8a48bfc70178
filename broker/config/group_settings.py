"""The settings of individual consumer groups (KIP-848) and share groups (KIP-932, KIP-1191).

A classic member brings its own timeouts. Kafka's settings for streams groups are rejected, because sealog has none.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from broker.config.broker_config import BrokerConfig
from broker.config.value_types import ConfigType, ValueType, boolean, format_value, int32, one_of
from wire.errors import ErrorCode, KafkaError

SESSION_TIMEOUT: Final = "session.timeout.ms"
HEARTBEAT_INTERVAL: Final = "heartbeat.interval.ms"
ASSIGNMENT_INTERVAL: Final = "assignment.interval.ms"
"""These three follow the prefix `consumer.` or `share.`."""
LOCK_DURATION: Final = "share.record.lock.duration.ms"
DELIVERY_COUNT_LIMIT: Final = "share.delivery.count.limit"
MAX_RECORD_LOCKS: Final = "share.partition.max.record.locks"
AUTO_OFFSET_RESET: Final = "share.auto.offset.reset"
ISOLATION_LEVEL: Final = "share.isolation.level"
RENEW_ENABLE: Final = "share.renew.acknowledge.enable"
EXACTLY_ONCE: Final = "share.exactly.once.enable"
DEAD_LETTER_TOPIC: Final = "errors.deadletterqueue.topic.name"
COPY_RECORDS: Final = "errors.deadletterqueue.copy.record.enable"
TOPIC_AUTHOR: Final = "dead-letter-topic-author"
"""The client that last set `DEAD_LETTER_TOPIC`."""
LAST_AUTHOR: Final = "dead-letter-last-author"
"""The client that last set `DEAD_LETTER_TOPIC` or `COPY_RECORDS`."""
AUTHORS: Final = {TOPIC_AUTHOR: {DEAD_LETTER_TOPIC}, LAST_AUTHOR: {DEAD_LETTER_TOPIC, COPY_RECORDS}}
"""These are stored with a group's settings, as "HOST OWNER", but clients can neither see nor set them."""
DEAD_LETTER_ID_SUFFIX: Final = "#sealog-dead-letters"
"""Follows the group id in the transactional id that writes a group's dead letters. Clients may not use it."""

_GROUP_TYPES: Final = ("consumer", "share")
_LIST_OFFSETS_TIMESTAMPS: Final = {"latest": -1, "earliest": -2}
_BY_DURATION: Final = re.compile(
    r"by_duration:(?i:P(?=.)(?:(\d{1,9})D)?(?:T(?=.)(?:(\d{1,9})H)?(?:(\d{1,9})M)?(?:(\d{1,12}(?:\.\d{0,9})?)S)?)?)"
)
_UNITS_MS: Final = (86_400_000, 3_600_000, 60_000, 1_000)
_START: Final[ValueType[str]] = ValueType(
    ConfigType.STRING,
    "latest, earliest, or by_duration: and an ISO 8601 duration such as PT12H",
    lambda text: text if text in _LIST_OFFSETS_TIMESTAMPS or _BY_DURATION.fullmatch(text) else None,
)
_TOPIC: Final[ValueType[str]] = ValueType(
    ConfigType.STRING,
    "a topic name that does not begin with __, or nothing",
    lambda text: text if re.fullmatch(r"(?!__)[a-zA-Z0-9._-]{0,249}", text) else None,
)


class Setting(NamedTuple):
    """One setting. Without a `default`, it has that of the broker setting of the same name with the prefix `group.`."""

    type: ValueType[Any]
    documentation: str
    default: str | bool | None = None


_MEMBERSHIP: Final = {
    SESSION_TIMEOUT: Setting(int32(1), "A member that sends no heartbeat for this long is removed."),
    HEARTBEAT_INTERVAL: Setting(int32(1), "The longest interval between a member's heartbeats."),
    ASSIGNMENT_INTERVAL: Setting(int32(0), "The longest delay between two target assignments."),
}
SETTINGS: Final[Mapping[str, Setting]] = {
    **{f"{kind}.{name}": setting for kind in _GROUP_TYPES for name, setting in _MEMBERSHIP.items()},
    LOCK_DURATION: Setting(int32(1_000, 3_600_000), "How long a member may hold a record."),
    DELIVERY_COUNT_LIMIT: Setting(int32(2, 32_767), "How often a record is delivered before it is archived."),
    MAX_RECORD_LOCKS: Setting(int32(100, 10_000), "The delivered and unfinished records of one partition."),
    AUTO_OFFSET_RESET: Setting(_START, "Where the group starts in a partition that is new to it.", "latest"),
    ISOLATION_LEVEL: Setting(
        one_of("read_committed", "read_uncommitted"),
        "Whether the group gets the records of open and aborted transactions.",
        "read_uncommitted",
    ),
    RENEW_ENABLE: Setting(boolean(), "Whether members may renew their locks.", True),
    EXACTLY_ONCE: Setting(
        boolean(), "Only transactions can accept records, and the group reads only committed records.", False
    ),
    DEAD_LETTER_TOPIC: Setting(
        _TOPIC, "The topic for rejected records and those past the delivery limit.", ""
    ),
    COPY_RECORDS: Setting(boolean(), "Whether a dead letter has the record's key, value and headers.", False),
}


@dataclass(frozen=True, slots=True)
class ShareSettings:
    """The settings in force for the records of a share group."""

    lock_duration_ms: int
    delivery_count_limit: int
    max_record_locks: int
    auto_offset_reset: str
    read_committed: bool
    may_renew: bool
    exactly_once: bool
    dead_letter_topic: str
    copies_records: bool

    @classmethod
    def of(cls, own: Mapping[str, str], config: BrokerConfig) -> ShareSettings:
        """Combine a group's validated settings with the defaults."""
        exactly_once = value_of(EXACTLY_ONCE, own, config)
        return cls(
            lock_duration_ms=value_of(LOCK_DURATION, own, config),
            delivery_count_limit=value_of(DELIVERY_COUNT_LIMIT, own, config),
            max_record_locks=value_of(MAX_RECORD_LOCKS, own, config),
            auto_offset_reset=value_of(AUTO_OFFSET_RESET, own, config),
            read_committed=exactly_once or value_of(ISOLATION_LEVEL, own, config) == "read_committed",
            may_renew=value_of(RENEW_ENABLE, own, config),
            exactly_once=exactly_once,
            dead_letter_topic=value_of(DEAD_LETTER_TOPIC, own, config),
            copies_records=value_of(COPY_RECORDS, own, config),
        )

    def start_timestamp(self, now_ms: int) -> int:
        """Return `auto_offset_reset` as a timestamp of ListOffsets."""
        match = _BY_DURATION.fullmatch(self.auto_offset_reset)
        if match is None:
            return _LIST_OFFSETS_TIMESTAMPS[self.auto_offset_reset]
        duration_ms = sum(float(text) * unit for text, unit in zip(match.groups("0"), _UNITS_MS, strict=True))
        return max(0, now_ms - int(duration_ms))


def value_of(name: str, own: Mapping[str, str], config: BrokerConfig) -> Any:
    """Return a group's own value of a setting, or else the default."""
    setting = SETTINGS[name]
    if name in own:
        return setting.type.parse(own[name])
    return getattr(config, "group_" + name.replace(".", "_")) if setting.default is None else setting.default


def validate(values: Mapping[str, str | None], config: BrokerConfig) -> dict[str, str]:
    """Check the complete settings of one group, and return them in normalized form.

    Raises:
        KafkaError: INVALID_CONFIG.
    """
    checked = {name: _normalize(name, text) for name, text in values.items()}
    lowest_ms, highest_ms = config.group_min_session_timeout_ms, config.group_max_session_timeout_ms
    for kind in _GROUP_TYPES:
        session, heartbeat = f"{kind}.{SESSION_TIMEOUT}", f"{kind}.{HEARTBEAT_INTERVAL}"
        session_ms, heartbeat_ms = value_of(session, checked, config), value_of(heartbeat, checked, config)
        if session in checked and not lowest_ms <= session_ms <= highest_ms:
            raise KafkaError(
                ErrorCode.invalid_config,
                f"{session} must be from {lowest_ms} (group.min.session.timeout.ms) "
                f"to {highest_ms} (group.max.session.timeout.ms)",
            )
        if heartbeat_ms >= session_ms:
            raise KafkaError(
                ErrorCode.invalid_config,
                f"{heartbeat} ({heartbeat_ms}) must be below {session} ({session_ms})",
            )
    topic, prefix = checked.get(DEAD_LETTER_TOPIC), config.errors_deadletterqueue_topic_name_prefix
    if topic and not topic.startswith(prefix):
        raise KafkaError(
            ErrorCode.invalid_config,
            f"{DEAD_LETTER_TOPIC} must begin with {prefix!r} ({DEAD_LETTER_TOPIC}.prefix)",
        )
    return checked


def with_authors(
    values: dict[str, str], stored: Mapping[str, str], named: Collection[str], owner: str, host: str
) -> dict[str, str]:
    """Add the `AUTHORS` to a group's new settings, after a request of `owner` with the settings `named`."""
    if DEAD_LETTER_TOPIC not in values and COPY_RECORDS not in values:
        return values
    return values | {
        author: stored.get(author, "") if settings.isdisjoint(named) else f"{host} {owner}"
        for author, settings in AUTHORS.items()
    }


def author_of(stored: Mapping[str, str], author: str) -> tuple[str, str]:
    """Return the `Caller.owner` and the address of one of the `AUTHORS`."""
    host, _, owner = stored.get(author, "").partition(" ")
    return owner, host


def _normalize(name: str, text: str | None) -> str:
    if name not in SETTINGS:
        raise KafkaError(
            ErrorCode.invalid_config, f"unknown group setting {name[:100]!r}; known are {', '.join(SETTINGS)}"
        )
    return format_value(SETTINGS[name].type.check(name, text))
