"""Derives the coordinators' configuration from the broker's settings."""

from __future__ import annotations

from dataclasses import replace

from broker.config.broker_config import BrokerConfig
from broker.config.broker_settings import BrokerSettings
from broker.config.group_settings import ASSIGNMENT_INTERVAL, HEARTBEAT_INTERVAL, SESSION_TIMEOUT, value_of
from broker.groups import ConsumerConfig, GroupConfig, MigrationPolicy
from broker.groups.messages import CONSUMER_TYPE
from txn.core.node import TxnConfig


def transaction_config(config: BrokerConfig) -> TxnConfig:
    return TxnConfig(
        max_timeout_ms=config.transaction_max_timeout_ms,
        durable_threshold_ms=config.durable_transaction_threshold_ms,
        two_phase_commit=config.transaction_two_phase_commit,
    )


def group_config(config: BrokerConfig) -> GroupConfig:
    limits = config.limits
    return GroupConfig(
        min_session_timeout_ms=config.group_min_session_timeout_ms,
        max_session_timeout_ms=config.group_max_session_timeout_ms,
        initial_rebalance_delay_ms=config.group_initial_rebalance_delay_ms,
        max_members_per_group=limits.group_members,
    )


def consumer_config(config: BrokerConfig) -> ConsumerConfig:
    return ConsumerConfig(
        session_timeout_ms=config.group_consumer_session_timeout_ms,
        heartbeat_interval_ms=config.group_consumer_heartbeat_interval_ms,
        assignment_interval_ms=config.group_consumer_assignment_interval_ms,
        assignors=tuple(dict.fromkeys(config.group_consumer_assignors)),
        migration_policy=MigrationPolicy(config.group_consumer_migration_policy),
    )


def with_group_settings(
    settings: BrokerSettings, kind: str, group_id: str, defaults: ConsumerConfig
) -> ConsumerConfig:
    """Return the timing of a consumer group or a share group, as `kind` says. `defaults` is that of consumer groups."""
    own = settings.groups.get(group_id, {})
    if not own and kind == CONSUMER_TYPE:
        return defaults
    session_ms, heartbeat_ms, assignment_ms = (
        value_of(f"{kind}.{name}", own, settings.current)
        for name in (SESSION_TIMEOUT, HEARTBEAT_INTERVAL, ASSIGNMENT_INTERVAL)
    )
    if heartbeat_ms >= session_ms:
        # The broker's defaults have changed since the group's settings were validated.
        heartbeat_ms = max(1, session_ms // 3)
    return replace(
        defaults,
        session_timeout_ms=session_ms,
        heartbeat_interval_ms=heartbeat_ms,
        assignment_interval_ms=assignment_ms,
    )
