"""The facade through which request handlers reach the consumer groups of both protocols.

A group id belongs to either the classic coordinator or the consumer (KIP-848) coordinator, never both, and each
request is routed to the owner. Ownership can change when a member of the other protocol joins or when the last
KIP-848 member leaves; see `consumer.migration`. A share group keeps its id until it is deleted.

Times are in milliseconds of a monotonic clock.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, suppress
from uuid import UUID

from broker.groups.budget import Budget
from broker.groups.config import GroupConfig
from broker.groups.consumer import queries
from broker.groups.consumer.classic_members import ClassicMembers
from broker.groups.consumer.config import ConsumerConfig, Overrides
from broker.groups.consumer.core import ChangeStore, Core
from broker.groups.consumer.group import ConsumerGroup, GroupChange
from broker.groups.consumer.heartbeat import Heartbeats
from broker.groups.consumer.member import PatternSubscriber
from broker.groups.consumer.messages import (
    ConsumerGroupDescription,
    HeartbeatReply,
    HeartbeatRequest,
    HeartbeatResult,
)
from broker.groups.consumer.migration import REBALANCE_KEY, Migration
from broker.groups.consumer.record import StoredGroup, read_group
from broker.groups.consumer.topics import TopicAccess, TopicSource
from broker.groups.coordinator import GroupCoordinator
from broker.groups.messages import (
    CONSUMER_TYPE,
    NO_MEMBER_ID,
    SHARE_TYPE,
    GroupDescription,
    GroupOverview,
    JoinReply,
    JoinRequest,
    JoinResult,
    LeaveRequest,
    LeaveResult,
    LeavingMember,
    MemberDescription,
    SyncReply,
    SyncRequest,
    SyncResult,
)
from broker.groups.rebalance import store_error
from broker.groups.share import ShareCore, ShareGroups
from broker.groups.states import GroupState
from wire.errors import ErrorCode, KafkaError


class Groups:
    """The classic and consumer group coordinators of one shard.

    Args:
        topics: The broker's topics, used to resolve subscriptions.
        access: Limits the topics that a pattern matches.
        new_member_id: Returns a unique member id for a prefix.
        store: Persists changes to a group.
        overrides: Applies a group's own settings to `consumer_config`.
    """

    def __init__(
        self,
        config: GroupConfig,
        consumer_config: ConsumerConfig,
        topics: TopicSource,
        *,
        access: TopicAccess,
        new_member_id: Callable[[str], str],
        store: ChangeStore,
        overrides: Overrides = lambda _kind, _group_id, defaults: defaults,
        budget: Budget,
    ) -> None:
        self._classic = GroupCoordinator(
            config,
            new_member_id=new_member_id,
            store=lambda group_id, record, done: store(group_id, GroupChange(record, whole=True), done),
            budget=budget,
        )
        self._shared = self._classic.rebalancer
        self._consumer = Core(consumer_config, self._shared, topics, access, store, overrides)
        migration = Migration(self._consumer, self._shared)
        self._heartbeats = Heartbeats(self._consumer, migration, new_member_id)
        self._classic_members = ClassicMembers(self._consumer, migration, new_member_id)
        self.share = ShareGroups(
            ShareCore(consumer_config, self._shared, topics, access, store, overrides), new_member_id
        )

    # -- loading and timers

    def load(self, stored: Mapping[str, StoredGroup], now_ms: int) -> None:
        """Restore groups from stored records and restart their sessions. Call this before any request.

        Raises:
            BadGroupRecord: A record cannot be read.
        """
        classic = {
            group_id: records.state
            for group_id, records in stored.items()
            if records.state is not None and not records.is_consumer_group
        }
        self._classic.load(classic, now_ms)
        with self._shared.outbox:
            for group_id, records in stored.items():
                if group_id not in classic:
                    group = read_group(group_id, records)
                    self._core_of(group).adopt(group)
            for group_id, record in classic.items():
                if record.get(REBALANCE_KEY) and self._shared.groups[group_id].state is GroupState.STABLE:
                    self._shared.prepare(self._shared.groups[group_id])

    def reconfigure(self, config: GroupConfig) -> None:
        """Apply new limits and delays to subsequent requests."""
        self._classic.reconfigure(config)

    def next_deadline(self) -> int | None:
        """Return the time at which to call `tick` next, or None if no timeout is pending."""
        return self._classic.next_deadline()

    def tick(self, now_ms: int) -> None:
        """Process expired timeouts. Each call does bounded work; see `GroupCoordinator.tick`."""
        self._classic.tick(now_ms)

    # -- consumer protocol (KIP-848)

    def consumer_heartbeat(self, request: HeartbeatRequest, now_ms: int, reply: HeartbeatReply) -> None:
        """Handle ConsumerGroupHeartbeat. `reply` is called once, after the state it reports is durable."""
        with self._shared.outbox:
            self._shared.advance(now_ms)
            if request.group_id in self.share.groups:
                message = f"group {request.group_id!r} is a share group"
                self._shared.outbox.add(
                    reply, HeartbeatResult(error=ErrorCode.group_id_not_found, message=message)
                )
            else:
                self._heartbeats.heartbeat(request, reply)

    def consumer_heartbeat_in_steps(
        self, request: HeartbeatRequest, now_ms: Callable[[], int], reply: HeartbeatReply
    ) -> Iterator[int]:
        """Like `consumer_heartbeat`, but first match the group's patterns, yielding the cost in microseconds."""
        patterns, group = self._consumer.patterns, self._consumer.groups.get(request.group_id)
        if group is not None and group.topics_seen != patterns.changes:
            yield from patterns.refresh(group.pattern_subscribers)
        new = PatternSubscriber(request.pattern or "", request.principal, request.client_host)
        if not new.pattern:
            self.consumer_heartbeat(request, now_ms(), reply)
            return
        with ExitStack() as stack:
            with suppress(KafkaError):  # The heartbeat reports it, after the checks that Kafka makes first.
                patterns.check(new, request.owner)
                patterns.acquire(new, request.owner)
                stack.callback(patterns.release, new)
                yield from patterns.refresh([new])
            self.consumer_heartbeat(request, now_ms(), reply)

    def is_classic(self, group_id: str) -> bool:
        """Return whether the group is classic and has members, so that a joining KIP-848 member would upgrade it."""
        group = self._shared.groups.get(group_id)
        return group is not None and bool(group.members)

    # -- classic protocol

    def join(self, request: JoinRequest, now_ms: int, reply: JoinReply) -> None:
        """Handle JoinGroup. An empty KIP-848 group is replaced by a classic group when a new member joins."""
        with self._shared.outbox:
            self._shared.advance(now_ms)
            if request.group_id in self.share.groups:
                refused = JoinResult(error=ErrorCode.inconsistent_group_protocol, member_id=request.member_id)
                self._shared.outbox.add(reply, refused)
                return
            group = self._consumer.groups.get(request.group_id)
            if group is not None and group.members:
                self._classic_members.join(group, request, reply)
                return
            if group is not None and request.member_id == NO_MEMBER_ID:
                # A failed deletion is harmless: the empty group is reloaded later and can be replaced again.
                self._consumer.replace(group)
            self._classic.join(request, now_ms, reply)

    def sync(self, request: SyncRequest, now_ms: int, reply: SyncReply) -> None:
        """Handle SyncGroup. `reply` is called once."""
        with self._shared.outbox:
            self._shared.advance(now_ms)
            group = self._consumer.groups.get(request.group_id)
            if group is None:
                self._classic.sync(request, now_ms, reply)
            elif group.members:
                self._classic_members.sync(group, request, reply)
            else:
                self._shared.outbox.add(reply, SyncResult(error=ErrorCode.unknown_member_id))

    def heartbeat(
        self, group_id: str, generation_id: int, member_id: str, group_instance_id: str | None, now_ms: int
    ) -> ErrorCode:
        """Handle Heartbeat. REBALANCE_IN_PROGRESS tells the member to rejoin."""
        group = self._consumer.groups.get(group_id)
        if group is None:
            return self._classic.heartbeat(group_id, generation_id, member_id, group_instance_id, now_ms)
        with self._shared.outbox:
            self._shared.advance(now_ms)
            return self._classic_members.heartbeat(group, generation_id, member_id, group_instance_id)

    def leave(self, request: LeaveRequest, now_ms: int) -> LeaveResult:
        """Handle LeaveGroup. Members of either protocol are removed immediately."""
        group = self._consumer.groups.get(request.group_id)
        if group is None:
            return self._classic.leave(request, now_ms)
        with self._shared.outbox:
            self._shared.advance(now_ms)
            return self._classic_members.leave(group, request)

    # -- offsets

    def validate_offset_commit(
        self,
        group_id: str,
        generation_id: int,
        member_id: str,
        group_instance_id: str | None,
        *,
        transactional: bool,
        now_ms: int,
        partitions: Iterable[tuple[UUID, int]] = (),
        knows_epochs: bool = False,
    ) -> ErrorCode:
        """Check that a client may commit offsets for the group.

        Args:
            generation_id: The generation, or the member epoch in a KIP-848 group.
            partitions: The (topic id, partition) pairs being committed.
            knows_epochs: Whether the request version supports member epochs and GROUP_ID_NOT_FOUND (OffsetCommit v9
                and later).
        """
        group = self._consumer.groups.get(group_id)
        if group is not None:
            return queries.check_commit(
                group,
                member_id,
                group_instance_id,
                generation_id,
                partitions,
                transactional=transactional,
                knows_epochs=knows_epochs,
            )
        if group_id in self.share.groups:
            return ErrorCode.group_id_not_found
        if knows_epochs and generation_id >= 0 and group_id not in self._shared.groups:
            return ErrorCode.group_id_not_found
        return self._classic.validate_offset_commit(
            group_id,
            generation_id,
            member_id,
            group_instance_id,
            transactional=transactional,
            now_ms=now_ms,
        )

    def validate_offset_fetch(self, group_id: str, member_id: str | None, member_epoch: int) -> ErrorCode:
        """Check that a client may fetch the group's offsets. Only KIP-848 groups validate the member."""
        group = self._consumer.groups.get(group_id)
        return ErrorCode.none if group is None else queries.check_fetch(group, member_id, member_epoch)

    # -- administration

    def group_ids(self) -> list[str]:
        """Return the groups that have or had members."""
        return [*self._shared.groups, *self._consumer.groups, *self.share.groups]

    def evict(self, group_id: str, owner: str, now_ms: int) -> int:
        """Remove the members and pending member ids of `owner` from a group, and return their number."""
        if group_id in self.share.groups:
            return self.share.evict(group_id, owner)
        owners: dict[str, str] = {}
        if classic := self._shared.groups.get(group_id):
            owners = classic.pending_owners | {name: one.owner for name, one in classic.members.items()}
        elif group := self._consumer.groups.get(group_id):
            owners = {name: one.profile.owner for name, one in group.members.items()}
        leaving = [LeavingMember(member_id=name) for name in owners if owners[name] == owner]
        if leaving:
            self.leave(LeaveRequest(group_id=group_id, members=leaving), now_ms)
        return len(leaving)

    def list_groups(self) -> list[GroupOverview]:
        """Return every group that has or had members. Groups that only have offsets are not included."""
        return self._classic.list_groups() + [
            GroupOverview(group.group_id, group.kind, group.state, group.kind)
            for group in (*self._consumer.groups.values(), *self.share.groups.values())
        ]

    def describe(self, group_id: str) -> GroupDescription | None:
        """Describe a group of any type, or return None if it is unknown."""
        group = self._find(group_id)
        return self._classic.describe(group_id) if group is None else self._overall(group)

    def describe_consumer_group(
        self, group_id: str, kind: str = CONSUMER_TYPE
    ) -> ConsumerGroupDescription | None:
        """Describe a KIP-848 group or a share group, or return None if there is no group of this type."""
        group = self._find(group_id)
        if group is None or group.kind != kind:
            return None
        return queries.describe(group, self._core_of(group).assignor_of(group))

    def delete(self, group_id: str, reply: Callable[[ErrorCode], None]) -> None:
        """Handle DeleteGroups for one group.

        `reply` is called when the deletion is durable, or immediately with GROUP_ID_NOT_FOUND or NON_EMPTY_GROUP.
        """
        group = self._find(group_id)
        if group is None:
            self._classic.delete(group_id, reply)
            return
        with self._shared.outbox:
            if group.members:
                self._shared.outbox.add(reply, ErrorCode.non_empty_group)
                return
            self._core_of(group).replace(group)
            self._core_of(group).when_stored(
                group, lambda error: reply(ErrorCode.none if error is None else store_error(error))
            )

    # -- internals

    def _find(self, group_id: str) -> ConsumerGroup | None:
        return self._consumer.groups.get(group_id) or self.share.groups.get(group_id)

    def _core_of(self, group: ConsumerGroup) -> Core:
        return self.share.core if group.kind == SHARE_TYPE else self._consumer

    def _overall(self, group: ConsumerGroup) -> GroupDescription:
        return GroupDescription(
            group_id=group.group_id,
            state=group.state,
            generation_id=group.epoch,
            protocol_type=group.kind,
            protocol_name="",
            leader_id=None,
            members=tuple(
                MemberDescription(
                    member.member_id,
                    member.profile.instance_id,
                    member.profile.client_id,
                    member.profile.client_host,
                    b"",
                    b"",
                )
                for member in group.members.values()
            ),
            group_type=group.kind,
            topics=frozenset(self._consumer.subscribed_names(group)),
        )
