"""Limits and delays for consumer groups."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupConfig:
    """Consumer group settings. Construction raises ValueError for invalid or inconsistent values."""

    min_session_timeout_ms: int = 6_000
    """Kafka's group.min.session.timeout.ms. A join with a shorter timeout gets INVALID_SESSION_TIMEOUT."""

    max_session_timeout_ms: int = 1_800_000
    """Kafka's group.max.session.timeout.ms."""

    initial_rebalance_delay_ms: int = 0
    """Kafka's group.initial.rebalance.delay.ms: how long a new group waits for more members to join.

    The delay is repeated while new members keep arriving, up to the group's rebalance timeout.
    """

    new_member_join_timeout_ms: int = 300_000
    """How long the first JoinGroup of a new member may stay unanswered before the member is removed.

    The member cannot heartbeat yet, so this timeout is the only way to detect that its client has died.
    """

    max_members_per_group: int = 5_000
    """Kafka's group.max.size. The same limit applies separately to pending member ids (KIP-394)."""

    def __post_init__(self) -> None:
        if not 0 < self.min_session_timeout_ms <= self.max_session_timeout_ms:
            raise ValueError("need 0 < min_session_timeout_ms <= max_session_timeout_ms")
        if self.initial_rebalance_delay_ms < 0:
            raise ValueError("initial_rebalance_delay_ms must not be negative")
        for name in ("new_member_join_timeout_ms", "max_members_per_group"):
            if getattr(self, name) <= 0:
                raise ValueError(f"{name} must be positive")
