"""Derives the coordinators' configuration from the broker's settings."""

from __future__ import annotations

from dataclasses import replace

from broker.config import group_settings
from broker.config.broker_config import BrokerConfig
from broker.config.broker_settings import BrokerSettings
from broker.groups import ConsumerConfig, GroupConfig, MigrationPolicy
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


def with_group_settings(settings: BrokerSettings, group_id: str, defaults: ConsumerConfig) -> ConsumerConfig:
    """Apply a consumer group's own settings, if it has any."""
    own = settings.groups.get(group_id)
    if own is None:
        return defaults
    session_ms = int(own.get(group_settings.SESSION_TIMEOUT, defaults.session_timeout_ms))
    heartbeat_ms = int(own.get(group_settings.HEARTBEAT_INTERVAL, defaults.heartbeat_interval_ms))
    assignment_ms = int(own.get(group_settings.ASSIGNMENT_INTERVAL, defaults.assignment_interval_ms))
    if heartbeat_ms >= session_ms:
        # The broker's defaults have changed since the group's settings were validated.
        heartbeat_ms = max(1, session_ms // 3)
    return replace(
        defaults,
        session_timeout_ms=session_ms,
        heartbeat_interval_ms=heartbeat_ms,
        assignment_interval_ms=assignment_ms,
    )
