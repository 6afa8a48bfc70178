"""Settings for KIP-848 consumer groups."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum

from broker.groups.consumer.assignors import ASSIGNORS


class MigrationPolicy(Enum):
    """Kafka's group.consumer.migration.policy: the directions in which a non-empty group may change protocol.

    An empty group always takes the protocol of the first member that joins.
    """

    BIDIRECTIONAL = "bidirectional"
    UPGRADE = "upgrade"
    DOWNGRADE = "downgrade"
    DISABLED = "disabled"

    @property
    def may_upgrade(self) -> bool:
        return self in (MigrationPolicy.BIDIRECTIONAL, MigrationPolicy.UPGRADE)

    @property
    def may_downgrade(self) -> bool:
        return self in (MigrationPolicy.BIDIRECTIONAL, MigrationPolicy.DOWNGRADE)


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsumerConfig:
    """KIP-848 group settings. Construction raises ValueError for invalid or inconsistent values."""

    session_timeout_ms: int = 45_000
    """Kafka's group.consumer.session.timeout.ms. A member that sends no heartbeat for this long is removed."""

    heartbeat_interval_ms: int = 5_000
    """Kafka's group.consumer.heartbeat.interval.ms, used as an upper bound.

    Members learn of changes only by heartbeat, so the interval is shorter while there are few members.
    """

    assignment_interval_ms: int = 1_000
    """Kafka's group.consumer.assignment.interval.ms, used as an upper bound. Small groups reassign immediately."""

    assignors: tuple[str, ...] = ("uniform", "range")
    """Kafka's group.consumer.assignors. The first is the default when no member requests one."""

    migration_policy: MigrationPolicy = MigrationPolicy.BIDIRECTIONAL

    def __post_init__(self) -> None:
        if not 0 < self.heartbeat_interval_ms < self.session_timeout_ms:
            raise ValueError("need 0 < heartbeat_interval_ms < session_timeout_ms")
        if self.assignment_interval_ms < 0:
            raise ValueError("assignment_interval_ms must not be negative")
        unknown = [name for name in self.assignors if name not in ASSIGNORS]
        if unknown or not self.assignors or len(set(self.assignors)) < len(self.assignors):
            known = ", ".join(ASSIGNORS)
            raise ValueError(
                f"assignors must list one or more of {known} without duplicates, got {list(self.assignors)}"
            )


Overrides = Callable[[str, str, ConsumerConfig], ConsumerConfig]
"""Returns the settings of one group, given its type, its id and the broker's defaults."""
