"""A member of a KIP-848 consumer group: its subscription, assignment and state machine.

Members are immutable, and state changes follow `TRANSITIONS`. A change that could not be stored is rolled back by
restoring the previous value.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from types import MappingProxyType
from typing import Final, NamedTuple, TypeAlias
from uuid import UUID

from broker.groups.group import protocols_size_bytes

Partitions: TypeAlias = Mapping[UUID, frozenset[int]]
"""Partitions by topic id. Topics without partitions are omitted."""

Epochs: TypeAlias = Mapping[UUID, Mapping[int, int]]
"""Topic id -> partition -> the member epoch in which the partition was assigned to its owner."""

JOIN_EPOCH = 0
"""Sent to join, or to join again after being fenced."""

LEAVE_EPOCH = -1
"""Sent to leave the group permanently."""

AWAY_EPOCH = -2
"""Sent by a static member that leaves temporarily. It remains the member's epoch until it returns."""


class MemberState(Enum):
    """A member's progress towards its target assignment. The values are stored in records."""

    JOINING = "joining"
    """Just created. The same request gives it its first assignment."""

    STABLE = "stable"
    """Owns exactly its target assignment."""

    REVOKING = "revoking"
    """Was asked to revoke partitions and has not confirmed it yet (Kafka: UNREVOKED_PARTITIONS)."""

    WAITING = "waiting"
    """At the target epoch, but other members still own some of its partitions (Kafka: UNRELEASED_PARTITIONS)."""

    AWAY = "away"
    """A static member that left temporarily. Its partitions are reserved until its session expires."""


_PRESENT: Final = frozenset({MemberState.STABLE, MemberState.REVOKING, MemberState.WAITING})

TRANSITIONS: Final[Mapping[MemberState, frozenset[MemberState]]] = MappingProxyType(
    {
        MemberState.JOINING: _PRESENT,
        MemberState.STABLE: _PRESENT | {MemberState.AWAY},
        MemberState.REVOKING: _PRESENT | {MemberState.AWAY},
        MemberState.WAITING: _PRESENT | {MemberState.AWAY},
        # A returning static member is a new Member that replaces this one.
        MemberState.AWAY: frozenset({MemberState.AWAY}),
    }
)


class ImpossibleMove(RuntimeError):
    """A transition outside `TRANSITIONS` was attempted. This is a bug in the coordinator, not a client error."""

    def __init__(self, member_id: str, current: MemberState, wanted: MemberState) -> None:
        super().__init__(f"member {member_id!r} cannot go from {current.value} to {wanted.value}")


@dataclass(frozen=True, slots=True)
class ClassicMetadata:
    """The JoinGroup fields of a classic-protocol member in a KIP-848 group."""

    session_timeout_ms: int
    protocols: tuple[tuple[str, bytes], ...]
    """(name, metadata) pairs in order of preference, as in JoinGroup."""


class PatternSubscriber(NamedTuple):
    """Everything that decides which topics a member's pattern matches."""

    pattern: str
    principal: str
    host: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Profile:
    """The identity, subscription and timeouts that a member reports."""

    instance_id: str | None = None
    """The id of a static member, which stays the same across restarts (KIP-345)."""
    rack_id: str | None = None
    client_id: str = ""
    client_host: str = ""
    rebalance_timeout_ms: int = -1
    """How long the member may take to revoke partitions."""
    topics: frozenset[str] = frozenset()
    """Subscribed topics by name; they need not exist."""
    pattern: str = ""
    """A regular expression that subscribes to additional topics, or "" for none."""
    principal: str = ""
    """Whose permissions limit what `pattern` matches. "" without a pattern."""
    owner: str = ""
    """Who is charged for the member."""
    assignor: str | None = None
    """The server-side assignor that the member requests."""
    classic: ClassicMetadata | None = None

    @property
    def pattern_subscriber(self) -> PatternSubscriber:
        return PatternSubscriber(self.pattern, self.principal, self.client_host if self.pattern else "")

    @property
    def size_bytes(self) -> int:
        """The profile's estimated memory use."""
        size = len(self.client_id) + len(self.client_host) + len(self.instance_id or "") + len(self.pattern)
        size += len(self.principal) + len(self.rack_id or "") + sum(len(topic) + 64 for topic in self.topics)
        if self.classic is not None:
            size += protocols_size_bytes(self.classic.protocols)
        return size


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """An immutable snapshot of one member."""

    member_id: str
    profile: Profile
    epoch: int = JOIN_EPOCH
    """The latest epoch sent to the member, or AWAY_EPOCH while it is away."""
    previous_epoch: int = -1
    """The preceding epoch, which a client that missed the last response still sends."""
    state: MemberState = MemberState.JOINING
    assigned: Epochs = field(default_factory=dict)
    """The partitions that the member may consume."""
    revoking: Epochs = field(default_factory=dict)
    """The partitions that the member was asked to revoke and still owns."""

    def moved(
        self,
        state: MemberState,
        *,
        epoch: int,
        assigned: Epochs | None = None,
        revoking: Epochs | None = None,
    ) -> Member:
        """Return a copy in another state, with `revoking` cleared unless given. Raises ImpossibleMove."""
        if state not in TRANSITIONS[self.state]:
            raise ImpossibleMove(self.member_id, self.state, state)
        return replace(
            self,
            state=state,
            epoch=epoch,
            previous_epoch=self.previous_epoch if epoch == self.epoch else self.epoch,
            assigned=self.assigned if assigned is None else assigned,
            revoking=revoking or {},
        )

    def left_temporarily(self) -> Member:
        """Return the state of this static member after it leaves temporarily."""
        # The successor's epochs start again, so record the partitions as assigned in epoch 0.
        assigned = {topic_id: dict.fromkeys(epochs, 0) for topic_id, epochs in self.assigned.items()}
        return self.moved(MemberState.AWAY, epoch=AWAY_EPOCH, assigned=assigned)

    def returned(self, member_id: str) -> Member:
        """Return the joining member that succeeds this one under the same instance id."""
        return Member(member_id=member_id, profile=self.profile, previous_epoch=0, assigned=self.assigned)

    def is_settled(self, target_epoch: int) -> bool:
        """Return whether the member is fully reconciled to the target of `target_epoch`."""
        return self.state is MemberState.STABLE and self.epoch == target_epoch

    @property
    def speaks_classic(self) -> bool:
        return self.profile.classic is not None

    def assignment_epoch_of(self, topic_id: UUID, partition: int) -> int | None:
        """Return the epoch in which a partition was assigned, or None if the member does not own it."""
        given = self.assigned.get(topic_id, {}).get(partition)
        return self.revoking.get(topic_id, {}).get(partition) if given is None else given

    def owns_all(self, partitions: Partitions) -> bool:
        """Return whether all of `partitions` are assigned to the member."""
        return all(
            partition in self.assigned.get(topic_id, {})
            for topic_id, numbers in partitions.items()
            for partition in numbers
        )


def without_epochs(epochs: Epochs) -> Partitions:
    return {topic_id: frozenset(partitions) for topic_id, partitions in epochs.items()}
