"""The membership of share groups (KIP-932). `broker.queues` has the state of their records.

A share group is a KIP-848 group whose partitions have no owners. Nothing has to be revoked, so a member reaches its
target assignment with its next heartbeat.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final
from uuid import UUID

from broker.groups.consumer.assignors import Assignor, Subscriber
from broker.groups.consumer.core import Core
from broker.groups.consumer.group import ConsumerGroup
from broker.groups.consumer.heartbeat import Heartbeats
from broker.groups.consumer.member import Partitions
from broker.groups.consumer.messages import HeartbeatReply, HeartbeatRequest
from broker.groups.messages import SHARE_TYPE
from wire.errors import ErrorCode, KafkaError

MAX_GROUP_ID_BYTES: Final = 1_000
"""The id is part of the store's keys, in which escaping can triple it, and of a transactional id."""


def assign_simple(members: Mapping[str, Subscriber], counts: Mapping[UUID, int]) -> dict[str, Partitions]:
    """Deal each topic's partitions to its subscribers, until every partition has a member and every member has one."""
    subscribers: dict[UUID, list[str]] = {}
    for member_id, member in members.items():
        for topic_id in member.topics:
            subscribers.setdefault(topic_id, []).append(member_id)
    assigned: dict[str, dict[UUID, frozenset[int]]] = {member_id: {} for member_id in members}
    dealt = 0  # The next topic starts with another member, so that the remainders even out.
    for topic_id, member_ids in sorted(subscribers.items()):
        count, size = counts[topic_id], len(member_ids)
        for position, member_id in enumerate(member_ids):
            assigned[member_id][topic_id] = frozenset(range((position - dealt) % size % count, count, size))
        dealt += max(count, size)
    return dict(assigned)


class ShareCore(Core):
    """Holds all share groups of a shard."""

    def assignor_of(self, group: ConsumerGroup) -> str:
        return "simple"

    def assignor(self, group: ConsumerGroup) -> Assignor:
        return assign_simple


class ShareGroups:
    """Creates share groups and handles their heartbeats. Implements `heartbeat.GroupFactory`.

    Args:
        new_member_id: Unused by clients, which choose their own ids.
    """

    def __init__(self, core: ShareCore, new_member_id: Callable[[str], str]) -> None:
        self.core = core
        self.groups = core.groups
        self._heartbeats = Heartbeats(core, self, new_member_id)

    def heartbeat(self, request: HeartbeatRequest, now_ms: int, reply: HeartbeatReply) -> None:
        """Handle ShareGroupHeartbeat. `reply` is called once, after the state it reports is durable."""
        with self.core.shared.outbox:
            self.core.shared.advance(now_ms)
            self._heartbeats.heartbeat(replace(request, rebalance_timeout_ms=0, owned={}), reply)

    def evict(self, group_id: str, owner: str) -> int:
        """Remove the members of `owner` from a share group, and return their number."""
        group = self.groups[group_id]
        members = [member for member in group.members.values() if member.profile.owner == owner]
        if members:
            with self.core.shared.outbox:
                self.core.fence(group, members)
        return len(members)

    def ensure(self, group_id: str, owner: str) -> None:
        """Create an empty share group unless it exists. Raises the errors of `plan_consumer_group`."""
        if group_id not in self.groups:
            with self.core.shared.outbox:
                self.carry_out(self.plan_consumer_group(group_id, owner))

    def plan_consumer_group(self, group_id: str, owner: str) -> ConsumerGroup:
        """Return a new share group. Raises KafkaError: INVALID_GROUP_ID, GROUP_ID_NOT_FOUND, GROUP_MAX_SIZE_REACHED."""
        budget = self.core.shared.budget
        if not 0 < len(group_id.encode()) <= MAX_GROUP_ID_BYTES:
            raise KafkaError(
                ErrorCode.invalid_group_id, f"a share group's id has 1 to {MAX_GROUP_ID_BYTES} bytes"
            )
        if budget.has_group(group_id):
            raise KafkaError(ErrorCode.group_id_not_found, f"group {group_id!r} is not a share group")
        if reason := budget.group_refusal(group_id, owner):
            raise KafkaError(ErrorCode.group_max_size_reached, reason)
        return ConsumerGroup(group_id, owner, SHARE_TYPE)

    def carry_out(self, planned: ConsumerGroup) -> None:
        self.core.adopt(planned)
        planned.mark_new()
