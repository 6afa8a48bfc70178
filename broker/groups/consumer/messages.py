"""Requests and results of the KIP-848 coordinator, independent of protocol versions."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from broker.groups.consumer.member import Partitions
from broker.groups.states import ConsumerGroupState
from wire.errors import ErrorCode


@dataclass(frozen=True, slots=True, kw_only=True)
class HeartbeatRequest:
    """ConsumerGroupHeartbeat, versions 0-1. A field that is None is unset or unchanged."""

    group_id: str
    member_id: str
    member_epoch: int
    instance_id: str | None = None
    rack_id: str | None = None
    client_id: str = ""
    client_host: str = ""
    owner: str = ""
    """Who is charged for the member."""
    principal: str = ""
    rebalance_timeout_ms: int | None = None
    topics: Sequence[str] | None = None
    pattern: str | None = None
    """A regular expression for topic names. An empty string removes the pattern."""
    assignor: str | None = None
    owned: Partitions | None = None
    """The partitions that the client currently owns, by topic id."""
    names_itself: bool = True
    """True from version 1: the client generates its own member id."""

    @property
    def is_full(self) -> bool:
        """Whether all fields are set, as after a client-side error. The response then has the full assignment."""
        says_topics = self.topics is not None or self.pattern is not None
        return self.rebalance_timeout_ms is not None and says_topics and self.owned is not None


@dataclass(frozen=True, slots=True, kw_only=True)
class HeartbeatResult:
    error: ErrorCode = ErrorCode.none
    message: str | None = None
    member_id: str | None = None
    member_epoch: int = 0
    heartbeat_interval_ms: int = 0
    assignment: Partitions | None = None
    """None if the assignment has not changed since the last response."""


HeartbeatReply: TypeAlias = Callable[[HeartbeatResult], None]


@dataclass(frozen=True, slots=True)
class ConsumerMemberDescription:
    """One member for ConsumerGroupDescribe."""

    member_id: str
    instance_id: str | None
    rack_id: str | None
    member_epoch: int
    client_id: str
    client_host: str
    topics: tuple[str, ...]
    pattern: str
    assignment: Partitions
    """All partitions that the member owns, including those it is revoking."""
    target: Partitions
    speaks_classic: bool


@dataclass(frozen=True, slots=True)
class ConsumerGroupDescription:
    """One group for ConsumerGroupDescribe."""

    group_id: str
    state: ConsumerGroupState
    epoch: int
    assignment_epoch: int
    assignor: str
    members: tuple[ConsumerMemberDescription, ...]
