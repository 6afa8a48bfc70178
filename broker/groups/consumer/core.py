"""Logic shared by all request types of KIP-848 groups: topic changes, target assignments, timers and persistence.

Invariants:

- A response reports only durable state, so it waits for all pending writes of its group. If a write fails, the
  group is rolled back and the waiting requests get an error.
- All changes that one call makes to a group are stored as one atomic batch.
- A member that misses its session timeout or its rebalance timeout is removed and its partitions are released.

Source: consumer groups in Kafka's group coordinator; KIP-848.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from functools import partial
from typing import Final, TypeAlias, TypeVar
from uuid import UUID

from broker.groups.consumer.assignors import ASSIGNORS, Assignor, Subscriber
from broker.groups.consumer.config import ConsumerConfig, Overrides
from broker.groups.consumer.group import (
    PARTITION_BYTES,
    ConsumerGroup,
    GroupChange,
    SharedAccounting,
    Timers,
    Write,
    size_bytes,
)
from broker.groups.consumer.member import Member, MemberState, Partitions, PatternSubscriber, Profile
from broker.groups.consumer.reconcile import reconcile
from broker.groups.consumer.record import make_change
from broker.groups.consumer.topics import TopicAccess, TopicPatterns, TopicSource, topics_hash
from broker.groups.rebalance import Rebalancer
from broker.groups.record import GroupRecord
from wire.apis import MAX_ITEMS
from wire.errors import ErrorCode, KafkaError

Stored: TypeAlias = Callable[[Exception | None], None]
ChangeStore: TypeAlias = Callable[[str, GroupChange, Stored], None]
"""`store(group_id, change, done)`. `done(error)` is called once, when the change is durable or has failed.

A change is atomic, and the changes of one group become durable in order.
"""

SHORTEST_INTERVAL_MS: Final = 500
"""The heartbeat interval while there are few members."""

MS_PER_MEMBER: Final = 5
"""Heartbeat interval per member. Caps the load at 200 heartbeats a second until the configured interval is reached."""

MAX_GROUP_TOPICS: Final = MAX_ITEMS
MAX_GROUP_PATTERNS: Final = 32
"""A group's subscriptions are combined in one event-loop iteration."""

Answer = TypeVar("Answer")


class Core:
    """Holds all KIP-848 groups. Call methods that can send a response inside the shared `Outbox` context."""

    def __init__(
        self,
        config: ConsumerConfig,
        shared: Rebalancer,
        topics: TopicSource,
        access: TopicAccess,
        store: ChangeStore,
        overrides: Overrides,
    ) -> None:
        self.config = config
        self.shared = shared
        self.topics = topics
        self._access = access
        self.patterns = TopicPatterns(topics, access, shared.budget.charges)
        self.accounting = SharedAccounting(shared.budget, self.patterns)
        self.groups: dict[str, ConsumerGroup] = {}
        self.when_fenced: Callable[[ConsumerGroup, Collection[Member]], bool] = lambda _group, _members: False
        """Hook called before members are removed. Returns True if it downgraded the group to classic instead."""
        self._store = store
        self._overrides = overrides

    # -- groups

    def config_of(self, group: ConsumerGroup) -> ConsumerConfig:
        """Return the broker's settings, overridden by the group's own."""
        return self._overrides(group.kind, group.group_id, self.config)

    def adopt(self, group: ConsumerGroup) -> None:
        """Register a group and start its members' timers."""
        self.groups[group.group_id] = group
        group.open(self.accounting, self._changed)
        for member in group.members.values():
            self.watch(group, member)

    def forget(self, group: ConsumerGroup) -> None:
        """Drop a group from memory."""
        for timers in group.timers.values():
            self._stop(timers)
        group.timers.clear()
        group.close()
        del self.groups[group.group_id]

    def replace(self, group: ConsumerGroup, state: GroupRecord | None = None) -> None:
        """Drop a group from memory and from the store. `state`, if given, is the classic record that replaces it."""
        group.mark_deleted()
        group.replacement = GroupChange(state, whole=True)
        self.forget(group)

    def check_growth(self, group: ConsumerGroup, before: Member | None, member: Member) -> None:
        """Raise KafkaError with GROUP_MAX_SIZE_REACHED unless the group has room for a new or changed member."""
        profile = member.profile
        freed_bytes = (
            size_bytes(before) if before is not None and before.profile.owner == profile.owner else 0
        )
        reason = self.shared.budget.memory_refusal(profile.owner, size_bytes(member) - freed_bytes)
        if len(group.names) + len(profile.topics.difference(group.names)) > MAX_GROUP_TOPICS:
            reason = f"a group may subscribe to at most {MAX_GROUP_TOPICS} topics by name"
        elif (
            profile.pattern
            and profile.pattern not in group.patterns
            and len(group.patterns) >= MAX_GROUP_PATTERNS
        ):
            reason = f"a group may subscribe to at most {MAX_GROUP_PATTERNS} different patterns"
        if reason:
            raise KafkaError(ErrorCode.group_max_size_reached, reason)

    # -- the store

    def when_stored(self, group: ConsumerGroup, then: Stored) -> None:
        """Call `then(None)` once the group's current state is durable, or `then(error)` if a write fails."""
        write = group.open_write or (group.writes[-1] if group.writes else None)
        if write is None:
            self.shared.outbox.add(then, None)
        else:
            write.waiting.append(then)

    def answer(
        self,
        group: ConsumerGroup,
        reply: Callable[[Answer], None],
        answer: Answer,
        refuse: Callable[[Exception], Answer],
    ) -> None:
        """Call `reply(answer)` once the group's state is durable, or `reply(refuse(error))` if a write fails."""
        self.when_stored(group, lambda error: reply(answer if error is None else refuse(error)))

    def _changed(self, group: ConsumerGroup) -> None:
        self.shared.outbox.add(self._submit_write, group)

    def _submit_write(self, group: ConsumerGroup) -> None:
        write, group.open_write = group.open_write, None
        if write is not None:
            group.writes.append(write)
            change = group.replacement or make_change(group, write)
            self._store(group.group_id, change, partial(self._stored, group, write))

    def _stored(self, group: ConsumerGroup, write: Write, error: Exception | None) -> None:
        with self.shared.outbox:
            if write not in group.writes:
                return  # already rolled back because an earlier write failed
            if error is None:
                group.writes.remove(write)
                for waiting in write.waiting:
                    self.shared.outbox.add(waiting, None)
            else:
                self._undo(group, write, error)

    def _undo(self, group: ConsumerGroup, failed: Write, error: Exception) -> None:
        current = self.groups.get(group.group_id) is group
        writes = [*group.writes, *([group.open_write] if group.open_write is not None else [])]
        group.open_write = None
        for write in reversed(writes[writes.index(failed) :]):
            if write in group.writes:
                group.writes.remove(write)
            if current and not group.undo(write):
                self.forget(group)
                current = False
            for waiting in write.waiting:
                self.shared.outbox.add(waiting, error)
        if current:
            for member_id in group.timers.keys() - group.members.keys():
                self._stop(group.timers.pop(member_id))
            for member in group.members.values():
                if member.member_id not in group.timers:
                    self.watch(group, member)
                elif member.state is MemberState.REVOKING:
                    self.start_rebalance_timer(group, member)
                elif not member.speaks_classic:
                    self.cancel_rebalance_timer(group, member)

    # -- topics and targets

    def subscribed_names(self, group: ConsumerGroup) -> set[str]:
        """Return the names of all subscribed topics, including topics that do not exist."""
        return set(group.names).union(*{self._matches(one) for one in group.pattern_subscribers})

    def _matches(self, subscriber: PatternSubscriber) -> frozenset[str]:
        return self._access.describable_topics(
            subscriber.principal, subscriber.host, self.patterns.matches(subscriber)
        )

    def _exclusions(self, group: ConsumerGroup, names: set[str]) -> Iterator[str]:
        """Describe the patterns that give their members only some of the group's topics, which ACLs may change."""
        digests: dict[frozenset[str], int] = {}
        for one in group.pattern_subscribers:
            visible = self._matches(one)
            if len(visible) < len(names):
                if visible not in digests:
                    digests[visible] = topics_hash(self.topics, visible)
                host = one.host if len(visible) < len(self.patterns.matches(one)) else ""
                yield f"{one.pattern} {one.principal} {host} {digests[visible]}"

    def _awaits_patterns(self, group: ConsumerGroup) -> bool:
        """Return whether the group must keep its assignment for now, as after a load, until its patterns are known."""
        return group.assignment_epoch > 0 and not all(map(self.patterns.is_known, group.pattern_subscribers))

    def topic_ids(self, profile: Profile) -> frozenset[UUID]:
        """Return the ids of the existing topics that a member subscribes to."""
        names = profile.topics
        if profile.pattern:
            names |= self._matches(profile.pattern_subscriber)
        found = (self.topics.get(name) for name in names)
        return frozenset(topic.id for topic in found if topic is not None)

    def update_group_epoch(self, group: ConsumerGroup, *, changed: bool) -> None:
        """Bump the group epoch if `changed` is set or the subscribed topics, or who may see them, changed."""
        changes = self.patterns.changes
        if not changed and group.topics_seen == changes:
            return
        group.topics_seen = changes if self.patterns.advance(group.pattern_subscribers) else None
        if not changed and self._awaits_patterns(group):
            return
        names = self.subscribed_names(group)
        found = topics_hash(self.topics, names, set(self._exclusions(group, names)))
        if changed or found != group.header.topics_hash:
            group.set_header(group.header._replace(epoch=group.epoch + 1, topics_hash=found))

    def update_target(self, group: ConsumerGroup) -> None:
        """Compute a target assignment for the group epoch, unless it exists or the last one is too recent."""
        if group.assignment_epoch == group.epoch or self._awaits_patterns(group):
            return
        counts: dict[UUID, int] = {}
        for name in self.subscribed_names(group):
            topic = self.topics.get(name)
            if topic is not None:
                counts[topic.id] = len(topic.partitions)
        # Wait about ten times as long as an assignment takes, to bound the CPU use of a large group with churn.
        effort_ms = (sum(counts.values()) + len(group.members)) // 10
        interval_ms = min(self.config_of(group).assignment_interval_ms, effort_ms)
        if group.assigned_ms is not None and self.shared.now_ms < group.assigned_ms + interval_ms:
            return
        if group.assignment_epoch and not self._has_room(group, sum(counts.values())):
            return
        for member_id, partitions in self._assign(group, counts).items():
            group.set_target(member_id, partitions)
        group.assigned_ms = self.shared.now_ms
        group.set_header(group.header._replace(assignment_epoch=group.epoch))

    def _has_room(self, group: ConsumerGroup, partitions: int) -> bool:
        """Return whether the members' owners can pay for a target of this size, and for the assignments that follow."""
        have = sum(len(numbers) for target in group.target.values() for numbers in target.values())
        growth_bytes = 2 * PARTITION_BYTES * (partitions - have)
        owners = dict.fromkeys(member.profile.owner for member in group.members.values())
        return not any(self.shared.budget.memory_refusal(owner, growth_bytes) for owner in owners)

    def _assign(self, group: ConsumerGroup, counts: dict[UUID, int]) -> dict[str, Partitions]:
        subscribed: dict[tuple[frozenset[str], frozenset[str]], frozenset[UUID]] = {}
        subscribers: dict[str, Subscriber] = {}
        for member in group.members.values():
            profile = member.profile
            key = (
                profile.topics,
                self._matches(profile.pattern_subscriber) if profile.pattern else frozenset(),
            )
            if key not in subscribed:
                subscribed[key] = self.topic_ids(profile)
            subscribers[member.member_id] = Subscriber(
                topics=subscribed[key],
                instance_id=profile.instance_id,
                current=group.target_of(member.member_id),
            )
        assigned = self.assignor(group)(subscribers, counts)
        return {member_id: assigned.get(member_id, {}) for member_id in group.members}

    def assignor(self, group: ConsumerGroup) -> Assignor:
        return ASSIGNORS[self.assignor_of(group)]

    def assignor_of(self, group: ConsumerGroup) -> str:
        """Return the assignor that most members request. Ties go to the first in the configuration."""
        return max(self.config.assignors, key=lambda name: group.votes[name])

    def reconcile(
        self, group: ConsumerGroup, member: Member, owned: Partitions | None, *, subscription_changed: bool
    ) -> Member:
        """Advance a member one step towards its target, update the group and return the new member state."""
        moved = member
        if subscription_changed or not member.is_settled(group.assignment_epoch):
            subscribed = self.topic_ids(member.profile)
            if self._awaits_patterns(group) and member.profile.pattern:
                subscribed = subscribed.union(group.target_of(member.member_id))
            moved = reconcile(
                member,
                target_epoch=group.assignment_epoch,
                target=group.target_of(member.member_id),
                subscribed=subscribed,
                owned=owned,
                is_free=group.is_free,
                subscription_changed=subscription_changed,
            )
        before = group.members.get(member.member_id)
        if moved != before:
            group.put(moved)
        if not moved.speaks_classic:
            self._time_revocation(group, before, moved)
        return moved

    # -- timers

    def watch(self, group: ConsumerGroup, member: Member) -> None:
        """Start or extend a member's session. A newly watched member that is revoking gets a full rebalance
        timeout.
        """
        member_id = member.member_id
        timers = group.timers.get(member_id)
        if timers is None:
            timers = group.timers[member_id] = Timers(
                partial(self._overdue, group, member_id), partial(self._overdue, group, member_id)
            )
            if not member.speaks_classic:
                self._time_revocation(group, None, member)
        self.touch(group, member)

    def touch(self, group: ConsumerGroup, member: Member) -> None:
        """Restart the member's session timeout."""
        classic = member.profile.classic
        timeout_ms = (
            self.config_of(group).session_timeout_ms if classic is None else classic.session_timeout_ms
        )
        self.shared.deadlines.set(group.timers[member.member_id].session, self.shared.now_ms + timeout_ms)

    def start_rebalance_timer(self, group: ConsumerGroup, member: Member) -> None:
        """Start the member's rebalance timeout unless it is already running."""
        deadline = group.timers[member.member_id].rebalance
        if deadline.due_ms is None:
            timeout_ms = max(0, member.profile.rebalance_timeout_ms)
            self.shared.deadlines.set(deadline, self.shared.now_ms + timeout_ms)

    def cancel_rebalance_timer(self, group: ConsumerGroup, member: Member) -> None:
        """Cancel the member's rebalance timeout."""
        self.shared.deadlines.cancel(group.timers[member.member_id].rebalance)

    def heartbeat_interval_ms(self, group: ConsumerGroup, member: Member) -> int:
        """Return the member's heartbeat interval, which is shorter with fewer members so changes spread quickly."""
        settled = member.is_settled(group.epoch)
        members = self.accounting.members if settled else len(group.members)
        return min(
            self.config_of(group).heartbeat_interval_ms, max(SHORTEST_INTERVAL_MS, MS_PER_MEMBER * members)
        )

    def _time_revocation(self, group: ConsumerGroup, before: Member | None, member: Member) -> None:
        if member.member_id not in group.timers:
            return  # a new member; watch() starts its timers
        if member.state is not MemberState.REVOKING:
            self.cancel_rebalance_timer(group, member)
        elif before is None or before.revoking != member.revoking:
            self.cancel_rebalance_timer(group, member)
            self.start_rebalance_timer(group, member)

    def _overdue(self, group: ConsumerGroup, member_id: str, _now_ms: int) -> None:
        member = group.members.get(member_id)
        if member is not None and self.groups.get(group.group_id) is group:
            self.fence(group, (member,))

    def _stop(self, timers: Timers) -> None:
        self.shared.deadlines.cancel(timers.session)
        self.shared.deadlines.cancel(timers.rebalance)

    # -- leaving

    def fence(self, group: ConsumerGroup, members: Collection[Member]) -> None:
        """Remove members, release their partitions and bump the group epoch."""
        if self.when_fenced(group, members):
            return
        for member in members:
            self.remove_member(group, member)
        self.update_group_epoch(group, changed=True)

    def remove_member(self, group: ConsumerGroup, member: Member) -> None:
        """Remove a member without bumping the group epoch."""
        timers = group.timers.pop(member.member_id, None)
        if timers is not None:
            self._stop(timers)
        group.remove(member)
