"""The state of one KIP-848 consumer group, including its changes that are not yet durable.

Invariants:

- The derived counts (owners, topic names, patterns, assignor votes, memory) always match the members.
- A partition has at most one owner. Claiming another member's partition raises `AlreadyOwned`. In a share group,
  no partition has an owner.
- Every change records the previous value, so that it can be stored as a delta and rolled back on failure.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple, TypeVar
from uuid import UUID

from broker.groups.budget import Budget
from broker.groups.consumer.member import Epochs, Member, Partitions, PatternSubscriber, Profile
from broker.groups.consumer.topics import TopicPatterns
from broker.groups.deadlines import Deadline
from broker.groups.messages import CONSUMER_TYPE, SHARE_TYPE
from broker.groups.record import GroupRecord
from broker.groups.states import ConsumerGroupState

MEMBER_OVERHEAD_BYTES = 2_048
"""A generous estimate of a member's memory use, including timers but excluding strings and partitions."""

PARTITION_BYTES = 100
"""Estimated memory use of one partition in an assignment or target."""


FIRST_EPOCH = 1
"""The epoch of a new group, as in Apache Kafka. The first subscription bumps it to 2."""


class Header(NamedTuple):
    """The group-level state that is stored in addition to the members."""

    epoch: int
    """The group epoch. Each change of members, subscriptions or topics bumps it and requires a new target."""
    assignment_epoch: int
    """The group epoch for which the current target assignment was computed."""
    topics_hash: int
    """Hash of the subscribed topics at the last epoch bump."""


@dataclass(slots=True)
class GroupChange:
    """Records to write in one atomic batch. A value of None deletes the record."""

    state: GroupRecord | None
    members: dict[str, GroupRecord | None] = field(default_factory=dict)
    """By member id."""
    assignments: dict[str, GroupRecord | None] = field(default_factory=dict)
    whole: bool = False
    """If True, this is the complete group, and stored member records that are not listed are deleted."""


@dataclass(slots=True)
class Write:
    """A pending change: the previous state for rollback, and the callbacks that wait for durability."""

    header: Header | None
    """The previous header, or None if the group did not exist."""
    members: dict[str, tuple[Member | None, Partitions | None]] = field(default_factory=dict)
    """The previous (member, target) of each changed member."""
    waiting: list[Callable[[Exception | None], None]] = field(default_factory=list)


class Timers:
    """A member's session and rebalance deadlines."""

    __slots__ = ("rebalance", "session")

    def __init__(self, session: Callable[[int], None], rebalance: Callable[[int], None]) -> None:
        self.session = Deadline(session)
        self.rebalance = Deadline(rebalance)
        """When the member is removed for not completing its part of a rebalance."""


class SharedAccounting:
    """Accounting shared by all groups: memory, topic patterns and the total member count."""

    __slots__ = ("budget", "members", "patterns")

    def __init__(self, budget: Budget, patterns: TopicPatterns) -> None:
        self.budget = budget
        self.patterns = patterns
        self.members = 0

    def count_pattern(self, profile: Profile, sign: int) -> None:
        if profile.pattern and sign > 0:
            self.patterns.acquire(profile.pattern_subscriber, profile.owner)
        elif profile.pattern:
            self.patterns.release(profile.pattern_subscriber)


class ConsumerGroup:
    """The members, epochs and target assignment of one group. Call `open` to start accounting and persistence."""

    def __init__(self, group_id: str, owner: str = "", kind: str = CONSUMER_TYPE) -> None:
        self.kind = kind
        self.owner = owner
        self.group_id = group_id
        self.header = Header(FIRST_EPOCH, 0, 0)
        self.assigned_ms: int | None = None
        """When the target was computed, by the coordinator's clock. None after a restore or rollback."""
        self.topics_seen: int | None = None
        """The sum of `TopicSource.changes` and `TopicAccess.changes` when the group last checked its topics."""
        self.members: dict[str, Member] = {}
        self.target: dict[str, Partitions] = {}
        self.static_ids: dict[str, str] = {}
        self.timers: dict[str, Timers] = {}
        self.names: Counter[str] = Counter()
        self.patterns: Counter[str] = Counter()
        self.pattern_subscribers: Counter[PatternSubscriber] = Counter()
        self.votes: Counter[str] = Counter()
        """The number of members that request each assignor."""
        self.classic_protocols: Counter[str] = Counter()
        self.classic_members = 0
        self.open_write: Write | None = None
        """The changes made by the current call."""
        self.writes: deque[Write] = deque()
        """Changes submitted to the store and not yet durable, oldest first."""
        self.replacement: GroupChange | None = None
        """The change to store after this group was deleted or downgraded."""
        self._bytes_by_owner: Counter[str] = Counter()
        self._target_owners: dict[str, str] = {}
        """By member id: who is charged for its target."""
        self._owners: dict[UUID, dict[int, str]] = {}
        self._accounting: SharedAccounting | None = None
        self._on_change: Callable[[ConsumerGroup], None] | None = None

    def open(self, accounting: SharedAccounting, on_change: Callable[[ConsumerGroup], None]) -> None:
        """Add the group to the shared accounting. `on_change` is called at the first change of each `Write`."""
        self._accounting, self._on_change = accounting, on_change
        self._account(accounting, 1)

    def close(self) -> None:
        """Remove the group from the shared accounting and stop recording its changes."""
        if self._accounting is not None:
            self._account(self._accounting, -1)
        self._accounting = self._on_change = None

    def _account(self, accounting: SharedAccounting, sign: int) -> None:
        accounting.budget.add_references(self.group_id, self.owner, sign)
        accounting.members += sign * len(self.members)
        for owner, size in self._bytes_by_owner.items():
            accounting.budget.add_memory(owner, sign * size)
        for member in self.members.values():
            accounting.count_pattern(member.profile, sign)

    # -- reading

    @property
    def size_bytes(self) -> int:
        return self._bytes_by_owner.total()

    @property
    def epoch(self) -> int:
        return self.header.epoch

    @property
    def assignment_epoch(self) -> int:
        return self.header.assignment_epoch

    @property
    def state(self) -> ConsumerGroupState:
        if not self.members:
            return ConsumerGroupState.EMPTY
        if self.kind == SHARE_TYPE:
            return ConsumerGroupState.STABLE
        if self.assignment_epoch < self.epoch:
            return ConsumerGroupState.ASSIGNING
        if all(member.is_settled(self.assignment_epoch) for member in self.members.values()):
            return ConsumerGroupState.STABLE
        return ConsumerGroupState.RECONCILING

    def static_member(self, instance_id: str) -> Member | None:
        return self.members.get(self.static_ids.get(instance_id, ""))

    def is_free(self, topic_id: UUID, partition: int) -> bool:
        """Return whether the partition has no owner. A member that is revoking it still owns it."""
        return partition not in self._owners.get(topic_id, {})

    def target_of(self, member_id: str) -> Partitions:
        return self.target.get(member_id, {})

    def is_blocked(self, member: Member) -> bool:
        """Return whether all of a member's missing partitions are still owned by others, so a rejoin cannot help."""
        return not any(
            partition not in member.assigned.get(topic_id, {}) and self.is_free(topic_id, partition)
            for topic_id, numbers in self.target_of(member.member_id).items()
            for partition in numbers
        )

    def supports_classic(self, names: Iterable[str]) -> bool:
        """Return whether a classic client may join: all classic members must support one of its protocols."""
        return any(self.classic_protocols[name] == self.classic_members for name in names)

    # -- changing

    def put(self, member: Member) -> None:
        """Add a member or replace its previous state."""
        self._record_previous(member.member_id)
        self._put(member)

    def remove(self, member: Member) -> None:
        """Remove a member and its target. The caller must have stopped its timers."""
        self._record_previous(member.member_id)
        self._drop(member)
        self._set_target(member.member_id, None)

    def set_target(self, member_id: str, partitions: Partitions) -> None:
        """Set a member's part of the target assignment."""
        if partitions != self.target.get(member_id):
            self._record_previous(member_id)
            self._set_target(member_id, partitions)

    def set_header(self, header: Header) -> None:
        """Set the group's epochs and topics hash."""
        if header != self.header:
            self._change()
            self.header = header

    def mark_new(self) -> None:
        """Mark the group as new, so that the next write stores all of it."""
        write = self._change()
        if write is not None:
            write.header = None
            write.members |= dict.fromkeys(self.members, (None, None))

    def mark_deleted(self) -> None:
        """Start a write for a group that is about to be deleted or replaced."""
        self._change()

    def undo(self, write: Write) -> bool:
        """Roll back a write. Returns False if the write created the group."""
        for member_id, (_, target) in write.members.items():
            current = self.members.get(member_id)
            if current is not None:
                self._drop(current)
            self._set_target(member_id, target)
        for member, _ in write.members.values():
            if member is not None:
                self._put(member)
        if write.header is not None:
            self.header = write.header
        self.assigned_ms = self.topics_seen = None
        return write.header is not None

    # -- internals

    def _change(self) -> Write | None:
        if self._on_change is not None and self.open_write is None:
            self.open_write = Write(self.header)
            self._on_change(self)
        return self.open_write

    def _record_previous(self, member_id: str) -> None:
        write = self._change()
        if write is not None and member_id not in write.members:
            write.members[member_id] = (self.members.get(member_id), self.target.get(member_id))

    def _put(self, member: Member) -> None:
        old = self.members.get(member.member_id)
        if old is not None:
            self._release(old)
            self._forget_name(old)
        self._claim(member)
        self.members[member.member_id] = member
        self._count(member, 1)
        if old is not None:
            self._count(old, -1)  # Afterwards, so that an unchanged pattern keeps its matches.
        if member.profile.instance_id is not None:
            self.static_ids[member.profile.instance_id] = member.member_id
        if old is None and self._accounting is not None:
            self._accounting.members += 1

    def _drop(self, member: Member) -> None:
        del self.members[member.member_id]
        self._count(member, -1)
        self._release(member)
        self._forget_name(member)
        if self._accounting is not None:
            self._accounting.members -= 1

    def _forget_name(self, member: Member) -> None:
        instance_id = member.profile.instance_id
        if instance_id is not None and self.static_ids.get(instance_id) == member.member_id:
            del self.static_ids[instance_id]

    def _set_target(self, member_id: str, partitions: Partitions | None) -> None:
        before = self.target.pop(member_id, {})
        if before:
            self._grow(self._target_owners.pop(member_id), -PARTITION_BYTES * _size(before))
        if partitions:
            self.target[member_id] = partitions
            member = self.members.get(member_id)
            owner = self._target_owners[member_id] = self.owner if member is None else member.profile.owner
            self._grow(owner, PARTITION_BYTES * _size(partitions))

    def _owned(self, member: Member) -> tuple[Epochs, ...]:
        return () if self.kind == SHARE_TYPE else (member.assigned, member.revoking)

    def _claim(self, member: Member) -> None:
        for epochs in self._owned(member):
            for topic_id, numbers in epochs.items():
                owners = self._owners.setdefault(topic_id, {})
                for number in numbers:
                    other = owners.setdefault(number, member.member_id)
                    if other != member.member_id:
                        raise AlreadyOwned(self.group_id, topic_id, number, other, member.member_id)

    def _release(self, member: Member) -> None:
        for epochs in self._owned(member):
            for topic_id, numbers in epochs.items():
                owners = self._owners[topic_id]
                for number in numbers:
                    del owners[number]
                if not owners:
                    del self._owners[topic_id]

    def _count(self, member: Member, sign: int) -> None:
        profile = member.profile
        _add(self.names, profile.topics, sign)
        if profile.pattern:
            _add(self.patterns, (profile.pattern,), sign)
            _add(self.pattern_subscribers, (profile.pattern_subscriber,), sign)
            if self._accounting is not None:
                self._accounting.count_pattern(profile, sign)
        if profile.assignor is not None:
            _add(self.votes, (profile.assignor,), sign)
        if profile.classic is not None:
            self.classic_members += sign
            _add(self.classic_protocols, {name for name, _ in profile.classic.protocols}, sign)
        self._grow(profile.owner, sign * size_bytes(member))

    def _grow(self, owner: str, more_bytes: int) -> None:
        _add(self._bytes_by_owner, (owner,), more_bytes)
        if self._accounting is not None:
            self._accounting.budget.add_memory(owner, more_bytes)


class AlreadyOwned(RuntimeError):
    """A partition was assigned to a second owner, because of a coordinator bug or inconsistent input."""

    def __init__(self, group_id: str, topic_id: UUID, partition: int, owner: str, other: str) -> None:
        super().__init__(
            f"group {group_id!r}: partition {partition} of topic {topic_id} is owned by {owner!r} "
            f"and cannot be assigned to {other!r}"
        )


def size_bytes(member: Member) -> int:
    """Estimate a member's memory use, excluding its target assignment."""
    partitions = _size(member.assigned) + _size(member.revoking)
    ids = len(member.member_id)
    return MEMBER_OVERHEAD_BYTES + ids + member.profile.size_bytes + PARTITION_BYTES * partitions


def _size(partitions: Partitions | Epochs) -> int:
    return sum(len(numbers) for numbers in partitions.values())


Key = TypeVar("Key")


def _add(counter: Counter[Key], keys: Iterable[Key], sign: int) -> None:
    for key in keys:
        counter[key] += sign
        if not counter[key]:
            del counter[key]
