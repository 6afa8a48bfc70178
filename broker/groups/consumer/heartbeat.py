"""ConsumerGroupHeartbeat, the one request with which members join, stay in and leave a group (KIP-848).

A rejected request changes nothing. An accepted one updates the member, computes a new target assignment if one is
needed, and advances the member one step towards its target.

The checks run in the same order as in Kafka's group coordinator.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Protocol

from broker.groups.consumer.core import Core
from broker.groups.consumer.group import ConsumerGroup
from broker.groups.consumer.member import (
    AWAY_EPOCH,
    JOIN_EPOCH,
    LEAVE_EPOCH,
    Member,
    MemberState,
    Profile,
    without_epochs,
)
from broker.groups.consumer.messages import HeartbeatReply, HeartbeatRequest, HeartbeatResult
from broker.groups.rebalance import store_error
from wire.errors import ErrorCode, KafkaError


class GroupFactory(Protocol):
    """Creates the group for a first member. See `Migration`."""

    def plan_consumer_group(self, group_id: str, owner: str) -> ConsumerGroup: ...

    def carry_out(self, planned: ConsumerGroup) -> None: ...


class Heartbeats:
    """Handles ConsumerGroupHeartbeat for all groups. Must be called inside the shared `Outbox` context."""

    def __init__(self, core: Core, factory: GroupFactory, new_member_id: Callable[[str], str]) -> None:
        self._core = core
        self._factory = factory
        self._new_member_id = new_member_id

    def heartbeat(self, request: HeartbeatRequest, reply: HeartbeatReply) -> None:
        """Handle one request. `reply` is called once, after the state it reports is durable."""
        try:
            self._check(request)
            if request.member_epoch in (LEAVE_EPOCH, AWAY_EPOCH):
                group, result = self._leave(request)
            else:
                group, result = self._join_or_update(request)
        except KafkaError as refused:
            result = HeartbeatResult(error=refused.code, message=refused.message)
            self._core.shared.outbox.add(reply, result)
        else:
            self._core.answer(group, reply, result, _not_stored)

    def _check(self, request: HeartbeatRequest) -> None:
        """Validate the fields that do not depend on the group."""
        epoch = request.member_epoch
        if not request.member_id and (request.names_itself or epoch > 0 or epoch == LEAVE_EPOCH):
            raise _invalid("the member id is empty")
        for name, value in (
            ("group id", request.group_id),
            ("instance id", request.instance_id),
            ("rack id", request.rack_id),
        ):
            if value is not None and not value.strip():
                raise _invalid(f"the {name} is empty")
        if epoch == JOIN_EPOCH:
            if request.rebalance_timeout_ms is None:
                raise _invalid("the first heartbeat must set the rebalance timeout")
            if request.owned is None or request.owned:
                raise _invalid("the first heartbeat must send an empty list of owned partitions")
            if request.topics is None and request.pattern is None:
                raise _invalid("the first heartbeat must set the subscribed topics or a pattern")
        elif epoch == AWAY_EPOCH and request.instance_id is None:
            raise _invalid("leaving with member epoch -2 requires an instance id")
        elif epoch < AWAY_EPOCH:
            raise _invalid(f"invalid member epoch {epoch}")
        assignors = self._core.config.assignors
        if request.assignor is not None and request.assignor not in assignors:
            raise KafkaError(
                ErrorCode.unsupported_assignor,
                f"assignor {request.assignor!r} is not supported; use one of: {', '.join(assignors)}",
            )

    # -- leaving

    def _leave(self, request: HeartbeatRequest) -> tuple[ConsumerGroup, HeartbeatResult]:
        core = self._core
        group = core.groups.get(request.group_id)
        if group is None:
            raise _no_group(request.group_id)
        if request.instance_id is None:
            member = _dynamic(group, request.member_id)
        else:
            member = _static(group, request.instance_id, request.member_id)
        if request.member_epoch == AWAY_EPOCH:
            core.cancel_rebalance_timer(group, member)
            core.touch(group, member)
            if member.state is not MemberState.AWAY:
                group.put(member.left_temporarily())
        else:
            core.fence(group, (member,))
        return group, HeartbeatResult(member_id=member.member_id, member_epoch=request.member_epoch)

    # -- joining and regular heartbeats

    def _join_or_update(self, request: HeartbeatRequest) -> tuple[ConsumerGroup, HeartbeatResult]:
        core = self._core
        joins = request.member_epoch == JOIN_EPOCH
        group = core.groups.get(request.group_id)
        if group is None:
            if not joins:
                raise _no_group(request.group_id)
            group = self._factory.plan_consumer_group(request.group_id, request.owner)
        member_id = request.member_id or self._new_member_id(request.client_id)
        predecessor, before = self._find(group, request, member_id)
        if before is None and len(group.members) >= core.shared.config.max_members_per_group:
            raise KafkaError(
                ErrorCode.group_max_size_reached,
                f"the group has reached its limit of {len(group.members)} members",
            )
        old = before.profile if before is not None else Profile()
        profile = _updated(old, request)
        if profile.pattern and profile.pattern_subscriber != old.pattern_subscriber:
            core.patterns.check(profile.pattern_subscriber, profile.owner)
        if before is None:
            member = Member(member_id=member_id, profile=profile)
            core.check_growth(group, before, member)
        elif profile != old:
            member = replace(before, profile=profile)
            core.check_growth(group, before, member)
        else:
            member = before

        # Validation is complete. The code below changes the group and must not reject the request.
        if group.group_id not in core.groups:
            self._factory.carry_out(group)
        if predecessor is not None:
            target = group.target_of(predecessor.member_id)
            core.remove_member(group, predecessor)
            group.set_target(member_id, target)
        told = before.assigned if before is not None else {}
        if member != group.members.get(member_id):
            group.put(member)
        subscription_changed = (profile.topics, profile.pattern) != (old.topics, old.pattern)
        if profile.pattern_subscriber != old.pattern_subscriber:
            group.topics_seen = None  # Another principal or host may see other topics.
        core.update_group_epoch(group, changed=subscription_changed)
        core.update_target(group)
        core.watch(group, member)
        member = core.reconcile(group, member, request.owned, subscription_changed=subscription_changed)
        whole = joins or request.is_full or member.assigned != told
        return group, HeartbeatResult(
            member_id=member_id,
            member_epoch=member.epoch,
            heartbeat_interval_ms=core.heartbeat_interval_ms(group, member),
            assignment=without_epochs(member.assigned) if whole else None,
        )

    def _find(
        self, group: ConsumerGroup, request: HeartbeatRequest, member_id: str
    ) -> tuple[Member | None, Member | None]:
        """Return (the static member being replaced, the member's previous state); either may be None.

        Raises:
            KafkaError: UNKNOWN_MEMBER_ID, FENCED_INSTANCE_ID, UNRELEASED_INSTANCE_ID or FENCED_MEMBER_EPOCH.
        """
        instance_id = request.instance_id
        if request.member_epoch != JOIN_EPOCH:
            if instance_id is None:
                member = _dynamic(group, member_id)
            else:
                member = _static(group, instance_id, member_id)
            _check_epoch(member, request)
            return None, member
        existing = group.members.get(member_id)
        if instance_id is not None:
            existing = group.static_member(instance_id) or existing
        if existing is None:
            return None, None
        if existing.state is MemberState.AWAY:
            return existing, existing.returned(member_id)
        if existing.member_id == member_id:
            return None, existing  # it was fenced, or is retrying its first request
        if not existing.speaks_classic:
            raise KafkaError(
                ErrorCode.unreleased_instance_id,
                f"instance id {instance_id!r} is still in use by member {existing.member_id!r}",
            )
        return existing, existing.returned(member_id)


def _updated(profile: Profile, request: HeartbeatRequest) -> Profile:
    """Return the profile updated with the fields that the request sets."""

    def new(value: str | None, old: str | None) -> str | None:
        return old if value is None else value

    timeout_ms = request.rebalance_timeout_ms
    pattern = profile.pattern if request.pattern is None else request.pattern
    return Profile(
        instance_id=new(request.instance_id, profile.instance_id),
        rack_id=new(request.rack_id, profile.rack_id),
        client_id=request.client_id,
        client_host=request.client_host,
        rebalance_timeout_ms=profile.rebalance_timeout_ms if timeout_ms is None else timeout_ms,
        topics=profile.topics if request.topics is None else frozenset(request.topics),
        pattern=pattern,
        principal=request.principal if pattern else "",
        owner=request.owner,
        assignor=new(request.assignor, profile.assignor),
    )


def _dynamic(group: ConsumerGroup, member_id: str) -> Member:
    member = group.members.get(member_id)
    if member is None:
        raise KafkaError(
            ErrorCode.unknown_member_id, f"{member_id!r} is not a member of group {group.group_id!r}"
        )
    return member


def _static(group: ConsumerGroup, instance_id: str, member_id: str) -> Member:
    member = group.static_member(instance_id)
    if member is None:
        raise KafkaError(ErrorCode.unknown_member_id, f"no member has the instance id {instance_id!r}")
    if member.member_id != member_id:
        raise KafkaError(
            ErrorCode.fenced_instance_id,
            f"instance id {instance_id!r} now belongs to member {member.member_id!r}",
        )
    return member


def _check_epoch(member: Member, request: HeartbeatRequest) -> None:
    epoch = request.member_epoch
    if epoch == member.epoch:
        return
    # The response with the new epoch may have been lost. Accept the previous epoch if the client owns only
    # partitions that are still assigned to it.
    missed = epoch < member.epoch and epoch == member.previous_epoch
    if not missed or request.owned is None or not member.owns_all(request.owned):
        raise KafkaError(
            ErrorCode.fenced_member_epoch,
            f"member epoch {epoch} does not match the current epoch {member.epoch}; "
            "the member must give up its partitions and rejoin",
        )


def _no_group(group_id: str) -> KafkaError:
    return KafkaError(ErrorCode.group_id_not_found, f"there is no group {group_id!r} of this type")


def _invalid(what: str) -> KafkaError:
    return KafkaError(ErrorCode.invalid_request, what)


def _not_stored(error: Exception) -> HeartbeatResult:
    return HeartbeatResult(error=store_error(error), message="the group could not be stored")
