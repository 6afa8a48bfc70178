"""Admin views of groups, combining membership state with committed offsets.

As in Kafka, a group that never had members exists while it has offsets and is reported as Empty.
"""

from __future__ import annotations

from typing import Protocol

from broker.groups import ConsumerGroupState, GroupDescription, GroupOverview, Groups, GroupState
from broker.groups.consumer.embedded import Allowance, MalformedProtocol, read_subscription
from broker.groups.offsets import GroupOffsets

CONSUMER_PROTOCOL = "consumer"
"""The protocol type used by consumers, whose member metadata lists the subscribed topics."""


class GroupSource(Protocol):
    """The two sources of group information: membership state and committed offsets."""

    @property
    def groups(self) -> Groups: ...

    @property
    def offsets(self) -> GroupOffsets: ...


def all_groups(node: GroupSource) -> list[GroupOverview]:
    """List all groups, including those that only have offsets."""
    groups = {group.group_id: group for group in node.groups.list_groups()}
    for group_id in node.offsets.group_ids():
        if group_id not in groups:
            groups[group_id] = GroupOverview(group_id, "", GroupState.EMPTY)
    return list(groups.values())


def describe(node: GroupSource, group_id: str) -> GroupDescription | None:
    """Describe a group, or return None if it has neither membership state nor offsets."""
    described = node.groups.describe(group_id)
    if described is not None:
        return described
    if not node.offsets.has_any(group_id):
        return None
    return GroupDescription(group_id, GroupState.EMPTY, 0, "", "", None, ())


def is_empty(group: GroupDescription) -> bool:
    """Return whether a group's state is Empty. A classic group can also be without members during a rebalance."""
    return group.state in (GroupState.EMPTY, ConsumerGroupState.EMPTY)


def subscribed_topics(group: GroupDescription) -> frozenset[str] | None:
    """Return the topics that a group's members subscribe to, or None if they cannot be determined.

    A KIP-848 group tracks its subscriptions. For a stable classic group they are parsed from the member metadata.
    They are unknown during a classic rebalance and for protocol types other than "consumer".
    """
    if group.topics is not None:
        return group.topics
    if group.protocol_type != CONSUMER_PROTOCOL or group.state is not GroupState.STABLE:
        return None
    allowance = Allowance()
    try:
        return frozenset().union(
            *(read_subscription(member.metadata, allowance).topics for member in group.members)
        )
    except MalformedProtocol:
        return None
