"""The requests that only read a KIP-848 group: the checks of offset commits and fetches, and its description."""

from __future__ import annotations

from collections.abc import Iterable
from uuid import UUID

from broker.groups.consumer.group import ConsumerGroup
from broker.groups.consumer.member import Member, Partitions, without_epochs
from broker.groups.consumer.messages import (
    ConsumerGroupDescription,
    ConsumerMemberDescription,
)
from wire.errors import ErrorCode


def check_commit(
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


def check_fetch(group: ConsumerGroup, member_id: str | None, member_epoch: int) -> ErrorCode:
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


def describe(group: ConsumerGroup, assignor: str) -> ConsumerGroupDescription:
    return ConsumerGroupDescription(
        group.group_id,
        group.state,
        group.epoch,
        group.assignment_epoch if group.members else group.epoch,  # An empty group has nothing to assign.
        assignor,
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
