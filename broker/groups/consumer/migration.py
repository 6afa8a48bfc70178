"""Upgrades and downgrades groups between the classic and the consumer protocol (KIP-848, "Migration").

Invariants:

- A classic group is upgraded when the first KIP-848 member joins, and downgraded when the last one leaves. Ids,
  subscriptions, assignments and epochs (generations) carry over, and the conversion is one atomic batch.
- If a group cannot be converted, it is left unchanged and the request is rejected.
- An upgrade answers the classic group's parked requests. Its members rejoin the upgraded group.
- A downgrade starts a rebalance unless every member already owns its target assignment, so no member receives a
  partition that another has yet to revoke.

Source: Kafka's group coordinator and group.consumer.migration.policy.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import partial
from typing import Final
from uuid import UUID

from broker.groups.consumer.core import Core
from broker.groups.consumer.embedded import (
    PROTOCOL_TYPE,
    Allowance,
    MalformedProtocol,
    read_assignment,
    read_subscription,
    read_version,
    write_assignment,
)
from broker.groups.consumer.group import AlreadyOwned, ConsumerGroup, Header
from broker.groups.consumer.member import ClassicMetadata, Member, MemberState, Partitions, Profile
from broker.groups.consumer.topics import TopicSource, topics_hash
from broker.groups.group import Group
from broker.groups.group import Member as ClassicMember
from broker.groups.messages import NO_MEMBER_ID, JoinReply, JoinResult, SyncResult
from broker.groups.rebalance import Rebalancer, store_error
from broker.groups.record import make_record
from broker.groups.states import GroupState
from wire.errors import ErrorCode, KafkaError

REBALANCE_KEY: Final = "rebalance"
"""Set in the record of a downgraded group that still needs a rebalance, so that a restart resumes it.

The record of the next generation omits the key.
"""


class Migration:
    """Moves groups between the two coordinators. Must be called inside the shared `Outbox` context."""

    def __init__(self, core: Core, rebalancer: Rebalancer) -> None:
        self._core = core
        self._rebalancer = rebalancer
        core.when_fenced = self._downgrade_without

    # -- upgrade

    def plan_consumer_group(self, group_id: str, owner: str) -> ConsumerGroup:
        """Build the group for a joining KIP-848 member, converting a non-empty classic group if there is one.

        Nothing changes until the result is passed to `carry_out`.

        Raises:
            KafkaError: GROUP_ID_NOT_FOUND if the classic group cannot be upgraded, or GROUP_MAX_SIZE_REACHED if
                there are too many groups.
        """
        classic = self._rebalancer.groups.get(group_id)
        if classic is None:
            if reason := self._rebalancer.budget.group_refusal(group_id, owner):
                raise KafkaError(ErrorCode.group_max_size_reached, reason)
            return ConsumerGroup(group_id, owner)
        if not classic.members:
            return ConsumerGroup(group_id, classic.owner)
        if not self._core.config.migration_policy.may_upgrade:
            raise _not_upgraded(group_id, "the migration policy forbids it")
        if classic.protocol_type != PROTOCOL_TYPE:
            raise _not_upgraded(group_id, f"its protocol type is {classic.protocol_type!r}")
        try:
            return _upgraded(classic, self._core.topics)
        except (MalformedProtocol, AlreadyOwned) as error:
            raise _not_upgraded(group_id, str(error)) from error

    def carry_out(self, planned: ConsumerGroup) -> None:
        """Install a group from `plan_consumer_group`, replacing the classic group with the same id."""
        classic = self._rebalancer.groups.get(planned.group_id)
        if classic is not None:
            self._dismiss(classic)
        self._core.adopt(planned)
        planned.mark_new()
        if classic is not None:
            self._core.when_stored(planned, partial(self._upgrade_stored, classic))

    def _dismiss(self, classic: Group) -> None:
        """Remove a classic group from its coordinator and answer its parked requests with REBALANCE_IN_PROGRESS."""
        rebalancer = self._rebalancer
        for member_id in list(classic.pending):
            rebalancer.remove_pending(classic, member_id)
        for member in classic.members.values():
            rejoin = JoinResult(error=ErrorCode.rebalance_in_progress, member_id=member.member_id)
            rebalancer.answer_join(classic, member, rejoin)
            rebalancer.answer_sync(classic, member, SyncResult(error=ErrorCode.rebalance_in_progress))
            rebalancer.deadlines.cancel(member.session)
        rebalancer.deadlines.cancel(classic.join_deadline)
        rebalancer.deadlines.cancel(classic.sync_deadline)
        rebalancer.unregister(classic)

    def _upgrade_stored(self, classic: Group, error: Exception | None) -> None:
        """Release the classic group's memory after an upgrade, or restore the group if the write failed."""
        rebalancer, group_id = self._rebalancer, classic.group_id
        if error is None or group_id in rebalancer.groups or group_id in self._core.groups:
            for member in list(classic.members.values()):
                classic.remove(member)
            return
        rebalancer.adopt(classic)
        for member in classic.members.values():
            rebalancer.start_session(classic, member)
        if classic.state is GroupState.PREPARING_REBALANCE:
            due_ms = rebalancer.now_ms + classic.rebalance_timeout_ms
            rebalancer.deadlines.set(classic.join_deadline, due_ms)
        elif classic.state is not GroupState.EMPTY:
            rebalancer.prepare(classic)

    # -- downgrade

    def may_downgrade(self, group: ConsumerGroup, leaving: Collection[Member] = ()) -> bool:
        """Return whether the group can be downgraded once `leaving` is removed. Only classic members may remain."""
        gone = {member.member_id for member in leaving}
        staying = [member for member in group.members.values() if member.member_id not in gone]
        return (
            0 < len(staying) <= self._rebalancer.config.max_members_per_group
            and all(member.speaks_classic for member in staying)
            and self._core.config.migration_policy.may_downgrade
        )

    def downgrade(self, group: ConsumerGroup, joining: tuple[Member, JoinReply] | None = None) -> None:
        """Convert the group to classic. `joining` is answered once that is durable, or by the ensuing rebalance."""
        settled = all(member.is_settled(group.epoch) for member in group.members.values())
        self._downgrade(group, (), joining, rebalance=not settled)

    def _downgrade_without(self, group: ConsumerGroup, leaving: Collection[Member]) -> bool:
        if not self.may_downgrade(group, leaving):
            return False
        self._downgrade(group, leaving, None, rebalance=True)
        return True

    def _downgrade(
        self,
        group: ConsumerGroup,
        leaving: Collection[Member],
        joining: tuple[Member, JoinReply] | None,
        *,
        rebalance: bool,
    ) -> None:
        core, rebalancer = self._core, self._rebalancer
        gone = {member.member_id for member in leaving}
        classic = _downgraded(group, gone, rebalancer, core.topics)
        record = make_record(classic)
        if rebalance:
            record[REBALANCE_KEY] = True
        core.replace(group, record)
        rebalancer.adopt(classic)
        for member in classic.members.values():
            rebalancer.start_session(classic, member)
        if joining is not None:
            member_id, reply = joining[0].member_id, joining[1]
            if rebalance:
                classic.hold_join(classic.members[member_id], reply)
            else:
                # Report no leader, so that the member does not compute an assignment that would never be
                # distributed.
                result = JoinResult(
                    member_id=member_id,
                    generation_id=classic.generation_id,
                    protocol_type=classic.protocol_type,
                    protocol_name=classic.protocol_name,
                )
                core.answer(group, reply, result, not_joined)
        if rebalance:
            rebalancer.prepare(classic)


def _upgraded(classic: Group, topics: TopicSource) -> ConsumerGroup:
    """Convert a classic group to a KIP-848 group in which each member keeps its last assignment.

    Raises:
        MalformedProtocol: A subscription or assignment cannot be decoded, or an assignment has user data.
        AlreadyOwned: The leader assigned a partition to two members.
    """
    group = ConsumerGroup(classic.group_id, classic.owner)
    allowance = Allowance()
    epoch = classic.generation_id
    protocol = classic.select_protocol()
    for old in classic.members.values():
        subscription = read_subscription(old.metadata(protocol), allowance)
        assigned: Partitions = {}
        if old.assignment:
            by_name, user_data = read_assignment(old.assignment, allowance)
            if user_data:
                raise MalformedProtocol("its assignor stores custom user data in the assignments")
            assigned = by_topic_id(by_name, topics)
        group.put(
            Member(
                member_id=old.member_id,
                profile=Profile(
                    instance_id=old.group_instance_id,
                    rack_id=subscription.rack_id,
                    client_id=old.client_id,
                    client_host=old.client_host,
                    rebalance_timeout_ms=old.rebalance_timeout_ms,
                    topics=subscription.topics,
                    owner=old.owner,
                    classic=ClassicMetadata(old.session_timeout_ms, old.protocols),
                ),
                epoch=epoch,
                previous_epoch=epoch,
                state=MemberState.STABLE,
                assigned={topic_id: dict.fromkeys(numbers, epoch) for topic_id, numbers in assigned.items()},
            )
        )
        group.set_target(old.member_id, assigned)
    group.set_header(Header(epoch, epoch, topics_hash(topics, group.names)))
    return group


def _downgraded(
    group: ConsumerGroup, gone: Collection[str], rebalancer: Rebalancer, topics: TopicSource
) -> Group:
    """Convert to a stable classic group without the members in `gone`. Each member is assigned its target."""
    classic = Group(group.group_id, rebalancer.budget, group.owner)
    for member in group.members.values():
        side = member.profile.classic
        if side is not None and member.member_id not in gone:
            classic.add(
                ClassicMember(
                    member.member_id,
                    group_instance_id=member.profile.instance_id,
                    client_id=member.profile.client_id,
                    client_host=member.profile.client_host,
                    session_timeout_ms=side.session_timeout_ms,
                    rebalance_timeout_ms=member.profile.rebalance_timeout_ms,
                    protocols=side.protocols,
                    owner=member.profile.owner,
                ),
                PROTOCOL_TYPE,
            )
    classic.generation_id = group.epoch
    classic.protocol_name = classic.select_protocol()
    classic.assign(
        {
            member.member_id: write_assignment(
                read_version(member.metadata(classic.protocol_name)),
                by_topic_name(group.target_of(member.member_id), topics),
            )
            for member in classic.members.values()
        }
    )
    classic.state = GroupState.STABLE
    return classic


def by_topic_id(partitions: Mapping[str, frozenset[int]], topics: TopicSource) -> Partitions:
    """Key partitions by topic id, dropping topics and partitions that do not exist."""
    found: dict[UUID, frozenset[int]] = {}
    for name, numbers in partitions.items():
        topic = topics.get(name)
        if topic is not None:
            there = frozenset(number for number in numbers if 0 <= number < len(topic.partitions))
            if there:
                found[topic.id] = there
    return found


def by_topic_name(partitions: Partitions, topics: TopicSource) -> dict[str, frozenset[int]]:
    """Key partitions by topic name, dropping topics that do not exist."""
    found = ((topics.get_by_id(topic_id), numbers) for topic_id, numbers in partitions.items())
    return {topic.name: numbers for topic, numbers in found if topic is not None}


def not_joined(error: Exception) -> JoinResult:
    """Build the JoinGroup error response for a failed write."""
    return JoinResult(error=store_error(error), member_id=NO_MEMBER_ID)


def _not_upgraded(group_id: str, why: str) -> KafkaError:
    return KafkaError(
        ErrorCode.group_id_not_found,
        f"classic group {group_id!r} cannot be upgraded to the consumer protocol: {why}",
    )
