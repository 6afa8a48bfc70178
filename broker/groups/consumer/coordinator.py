"""The group coordinator for the KIP-848 consumer protocol, without I/O.

Invariants, in addition to those of `core`, `heartbeat`, `classic_members` and `migration`:

- The coordinator is deterministic. The caller supplies the time, member ids and storage.
- After `load`, members continue with the same epochs and assignments.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from uuid import UUID

from broker.groups.consumer.classic_members import ClassicMembers
from broker.groups.consumer.config import ConsumerConfig, Overrides
from broker.groups.consumer.core import ChangeStore, Core
from broker.groups.consumer.group import ConsumerGroup
from broker.groups.consumer.heartbeat import Heartbeats
from broker.groups.consumer.member import Member, Partitions, without_epochs
from broker.groups.consumer.messages import (
    ConsumerGroupDescription,
    ConsumerMemberDescription,
    HeartbeatReply,
    HeartbeatRequest,
)
from broker.groups.consumer.migration import Migration
from broker.groups.consumer.record import StoredGroup, read_group
from broker.groups.consumer.topics import TopicAccess, TopicSource
from broker.groups.rebalance import Rebalancer
from wire.errors import ErrorCode


class ConsumerCoordinator:
    """Coordinates all KIP-848 groups of one shard. It shares timers and limits with the classic `rebalancer`."""

    def __init__(
        self,
        config: ConsumerConfig,
        rebalancer: Rebalancer,
        topics: TopicSource,
        access: TopicAccess,
        store: ChangeStore,
        new_member_id: Callable[[str], str],
        overrides: Overrides,
    ) -> None:
        self._core = Core(config, rebalancer, topics, access, store, overrides)
        migration = Migration(self._core, rebalancer)
        self._heartbeats = Heartbeats(self._core, migration, new_member_id)
        self.classic_members = ClassicMembers(self._core, migration, new_member_id)
        self.groups = self._core.groups

    @property
    def pattern_count(self) -> int:
        return len(self._core.patterns)

    def load(self, stored: Mapping[str, StoredGroup]) -> None:
        """Restore groups from stored records and restart their sessions. Call this before any request.

        Raises:
            BadGroupRecord: A record cannot be read.
        """
        for group_id, records in stored.items():
            self._core.adopt(read_group(group_id, records))

    def heartbeat(self, request: HeartbeatRequest, reply: HeartbeatReply) -> None:
        """Handle ConsumerGroupHeartbeat. `reply` is called once, after the state it reports is durable."""
        self._heartbeats.heartbeat(request, reply)

    def check_commit(
        self,
        group: ConsumerGroup,
        member_id: str,
        group_instance_id: str | None,
        member_epoch: int,
        partitions: Iterable[tuple[UUID, int]],
        *,
        transactional: bool,
        knows_epochs: bool,
    ) -> ErrorCode:
        """Check that a client may commit offsets for `partitions` (KIP-848, KIP-1251).

        A commit without a member epoch is accepted if the group is empty, or if it is transactional and names no
        member. A member may commit with its current epoch, or with an older one if it has owned every partition
        since that epoch.

        Returns:
            NONE; UNKNOWN_MEMBER_ID; UNSUPPORTED_VERSION if a KIP-848 member uses a request version without epochs;
            or, for a wrong epoch, STALE_MEMBER_EPOCH (ILLEGAL_GENERATION for classic members and in transactions).
        """
        if member_epoch < 0 and not group.members:
            return ErrorCode.none
        if transactional and member_epoch == -1 and not member_id and group_instance_id is None:
            return ErrorCode.none
        member = group.members.get(member_id)
        if member is None:
            return ErrorCode.unknown_member_id
        if not transactional and not member.speaks_classic and not knows_epochs:
            return ErrorCode.unsupported_version
        if member_epoch == member.epoch:
            return ErrorCode.none
        if member_epoch < member.epoch and all(
            (given := member.assignment_epoch_of(*partition)) is not None and member_epoch >= given
            for partition in partitions
        ):
            return ErrorCode.none
        return ErrorCode.illegal_generation if transactional else _stale(member)

    def check_fetch(self, group: ConsumerGroup, member_id: str | None, member_epoch: int) -> ErrorCode:
        """Check that a client may fetch offsets. It must name no member, or a member with its current epoch.

        Returns:
            NONE, UNKNOWN_MEMBER_ID, or STALE_MEMBER_EPOCH (ILLEGAL_GENERATION for classic members).
        """
        if member_id is None and member_epoch < 0:
            return ErrorCode.none
        member = group.members.get(member_id or "")
        if member is None:
            return ErrorCode.unknown_member_id
        return ErrorCode.none if member_epoch == member.epoch else _stale(member)

    def subscribed_topics(self, group: ConsumerGroup) -> frozenset[str]:
        """Return the names of the topics that any member subscribes to."""
        return frozenset(self._core.subscribed_names(group))

    def delete(self, group: ConsumerGroup, done: Callable[[Exception | None], None]) -> None:
        """Delete an empty group and call `done` when the deletion is durable or has failed."""
        self._core.replace(group)
        self._core.when_stored(group, done)

    def describe(self, group: ConsumerGroup) -> ConsumerGroupDescription:
        return ConsumerGroupDescription(
            group.group_id,
            group.state,
            group.epoch,
            group.assignment_epoch,
            self._core.assignor_of(group),
            tuple(_describe(member, group.target_of(member.member_id)) for member in group.members.values()),
        )


def _stale(member: Member) -> ErrorCode:
    return ErrorCode.illegal_generation if member.speaks_classic else ErrorCode.stale_member_epoch


def _describe(member: Member, target: Partitions) -> ConsumerMemberDescription:
    profile = member.profile
    owned = dict(without_epochs(member.assigned))
    for topic_id, numbers in without_epochs(member.revoking).items():
        owned[topic_id] = owned.get(topic_id, frozenset()) | numbers
    return ConsumerMemberDescription(
        member_id=member.member_id,
        instance_id=profile.instance_id,
        rack_id=profile.rack_id,
        member_epoch=member.epoch,
        client_id=profile.client_id,
        client_host=profile.client_host,
        topics=tuple(sorted(profile.topics)),
        pattern=profile.pattern,
        assignment=owned,
        target=target,
        speaks_classic=member.speaks_classic,
    )
