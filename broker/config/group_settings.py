"""The settings of individual consumer groups (KIP-848), which override the broker's `group.consumer.*` settings.

They apply to members that use the consumer protocol. A classic member brings its own timeouts. Kafka's settings for
share groups and streams groups are rejected, because sealog has no such groups.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from broker.config import value_types
from broker.config.broker_config import BrokerConfig
from broker.config.value_types import ValueType
from wire.errors import ErrorCode, KafkaError

SESSION_TIMEOUT: Final = "consumer.session.timeout.ms"
HEARTBEAT_INTERVAL: Final = "consumer.heartbeat.interval.ms"
ASSIGNMENT_INTERVAL: Final = "consumer.assignment.interval.ms"


class Setting(NamedTuple):
    """One setting. Its default is the broker setting of the same name with the prefix `group.`."""

    type: ValueType[int]
    documentation: str


SETTINGS: Final[Mapping[str, Setting]] = {
    SESSION_TIMEOUT: Setting(
        value_types.int32(1), "A member that sends no heartbeat for this long is removed."
    ),
    HEARTBEAT_INTERVAL: Setting(value_types.int32(1), "The longest interval between a member's heartbeats."),
    ASSIGNMENT_INTERVAL: Setting(value_types.int32(0), "The longest delay between two target assignments."),
}


def validate(values: Mapping[str, str | None], config: BrokerConfig) -> dict[str, str]:
    """Check the complete settings of one group, and return them as decimal numbers.

    Raises:
        KafkaError: INVALID_CONFIG.
    """
    parsed = {name: _parse(name, text) for name, text in values.items()}
    session_ms = parsed.get(SESSION_TIMEOUT, config.group_consumer_session_timeout_ms)
    lowest_ms, highest_ms = config.group_min_session_timeout_ms, config.group_max_session_timeout_ms
    if SESSION_TIMEOUT in parsed and not lowest_ms <= session_ms <= highest_ms:
        raise KafkaError(
            ErrorCode.invalid_config,
            f"{SESSION_TIMEOUT} must be from {lowest_ms} (group.min.session.timeout.ms) "
            f"to {highest_ms} (group.max.session.timeout.ms)",
        )
    heartbeat_ms = parsed.get(HEARTBEAT_INTERVAL, config.group_consumer_heartbeat_interval_ms)
    if heartbeat_ms >= session_ms:
        raise KafkaError(
            ErrorCode.invalid_config,
            f"{HEARTBEAT_INTERVAL} ({heartbeat_ms}) must be below {SESSION_TIMEOUT} ({session_ms})",
        )
    return {name: str(value) for name, value in parsed.items()}


def _parse(name: str, text: str | None) -> int:
    if name not in SETTINGS:
        raise KafkaError(
            ErrorCode.invalid_config, f"unknown group setting {name[:100]!r}; known are {', '.join(SETTINGS)}"
        )
    return SETTINGS[name].type.check(name, text)
