"""Requests and results of the group coordinator, independent of protocol versions.

The API handlers convert between these and Kafka's messages. Version-dependent behaviour is expressed as flags. A
string that older versions cannot encode as null (the protocol name before JoinGroup v7) is None here and an empty
string on the wire.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from broker.groups.states import ConsumerGroupState, GroupState
from wire.errors import ErrorCode

Protocols: TypeAlias = tuple[tuple[str, bytes], ...]
"""(name, metadata) pairs in order of preference. The metadata is opaque to the classic coordinator."""

NO_MEMBER_ID = ""
NO_GENERATION = -1

CLASSIC_TYPE = "classic"
CONSUMER_TYPE = "consumer"
SHARE_TYPE = "share"
"""Group types as reported by ListGroups: the classic protocol and the consumer protocol (KIP-848)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinRequest:
    """JoinGroup, versions 0-9."""

    group_id: str
    member_id: str = NO_MEMBER_ID
    group_instance_id: str | None = None
    """The id of a static member, which stays the same across restarts (KIP-345)."""
    client_id: str = ""
    client_host: str = ""
    owner: str = ""
    """Who is charged for the member."""
    session_timeout_ms: int
    rebalance_timeout_ms: int = -1
    """If zero or negative, the session timeout is used. Version 0 has no such field."""
    protocol_type: str
    protocols: Sequence[tuple[str, bytes]]
    require_known_member_id: bool = False
    """True from version 4: a dynamic member is first issued an id and must rejoin with it (KIP-394)."""
    can_skip_assignment: bool = False
    """True from version 9: a returning static leader gets the member list but skips assignment (KIP-814)."""


@dataclass(frozen=True, slots=True)
class JoinedMember:
    """A member as reported to the leader, with its metadata for the selected protocol."""

    member_id: str
    group_instance_id: str | None
    metadata: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinResult:
    """A JoinGroup response. Only the leader receives `members`."""

    error: ErrorCode = ErrorCode.none
    member_id: str
    generation_id: int = NO_GENERATION
    protocol_type: str | None = None
    protocol_name: str | None = None
    leader_id: str = ""
    skip_assignment: bool = False
    members: tuple[JoinedMember, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncRequest:
    """SyncGroup, versions 0-5. `assignments` comes from the leader; other members send none."""

    group_id: str
    generation_id: int
    member_id: str
    group_instance_id: str | None = None
    protocol_type: str | None = None
    protocol_name: str | None = None
    require_protocol: bool = False
    """KIP-559, true for version 5: protocol type and name must be given."""
    assignments: Sequence[tuple[str, bytes]] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncResult:
    error: ErrorCode = ErrorCode.none
    protocol_type: str | None = None
    protocol_name: str | None = None
    assignment: bytes = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class LeavingMember:
    """A member to remove. An administrator removes a static member by instance id alone."""

    member_id: str = NO_MEMBER_ID
    group_instance_id: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaveRequest:
    """LeaveGroup, versions 0-5; below version 3 `members` has exactly one entry."""

    group_id: str
    members: Sequence[LeavingMember]


@dataclass(frozen=True, slots=True)
class LeftMember:
    member_id: str
    group_instance_id: str | None
    error: ErrorCode


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaveResult:
    error: ErrorCode = ErrorCode.none
    members: tuple[LeftMember, ...] = ()

    @property
    def single_error(self) -> ErrorCode:
        """The error to report in versions 0-2, which have no per-member errors."""
        if self.error is ErrorCode.none and self.members:
            return self.members[0].error
        return self.error


@dataclass(frozen=True, slots=True)
class GroupOverview:
    """One group for ListGroups."""

    group_id: str
    protocol_type: str
    state: GroupState | ConsumerGroupState
    group_type: str = CLASSIC_TYPE


@dataclass(frozen=True, slots=True)
class MemberDescription:
    """One member for DescribeGroups; `metadata` is empty unless the group is stable."""

    member_id: str
    group_instance_id: str | None
    client_id: str
    client_host: str
    metadata: bytes
    assignment: bytes


@dataclass(frozen=True, slots=True)
class GroupDescription:
    """One group for DescribeGroups; `protocol_name` is "" unless the group is stable."""

    group_id: str
    state: GroupState | ConsumerGroupState
    generation_id: int
    protocol_type: str
    protocol_name: str
    leader_id: str | None
    members: tuple[MemberDescription, ...]
    group_type: str = CLASSIC_TYPE
    """DescribeGroups reports only classic groups."""
    topics: frozenset[str] | None = None
    """The subscribed topic names. Set only for KIP-848 groups, whose coordinator tracks them."""


JoinReply: TypeAlias = Callable[[JoinResult], None]
SyncReply: TypeAlias = Callable[[SyncResult], None]
