"""The states of consumer groups of both protocols, and the allowed transitions of a classic group.

A transition that is not listed in `TRANSITIONS` raises `ImpossibleTransition`.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from types import MappingProxyType
from typing import Final


class GroupState(Enum):
    """A classic group's state; the value is the name that ListGroups and DescribeGroups show."""

    EMPTY = "Empty"
    """No members. The generation is kept, so that it never repeats while the group exists."""

    PREPARING_REBALANCE = "PreparingRebalance"
    """Waiting for members to rejoin. Joins are parked until all have arrived or the rebalance times out."""

    COMPLETING_REBALANCE = "CompletingRebalance"
    """Members know the new generation. Their syncs are parked until the leader's assignment is durable."""

    STABLE = "Stable"
    """The generation's assignment is durable and available to every member."""

    DEAD = "Dead"
    """Deleted. This state is final."""


TRANSITIONS: Final[Mapping[GroupState, frozenset[GroupState]]] = MappingProxyType(
    {
        GroupState.EMPTY: frozenset({GroupState.PREPARING_REBALANCE, GroupState.DEAD}),
        GroupState.PREPARING_REBALANCE: frozenset({GroupState.COMPLETING_REBALANCE, GroupState.EMPTY}),
        GroupState.COMPLETING_REBALANCE: frozenset({GroupState.STABLE, GroupState.PREPARING_REBALANCE}),
        GroupState.STABLE: frozenset({GroupState.PREPARING_REBALANCE}),
        GroupState.DEAD: frozenset(),
    }
)


class ConsumerGroupState(Enum):
    """A KIP-848 group's state, derived from its members and epochs. The value is the name that clients see."""

    EMPTY = "Empty"
    """No members. Epochs are kept, so that they never repeat while the group exists."""

    ASSIGNING = "Assigning"
    """The target assignment is older than the last change of members, subscriptions or topics."""

    RECONCILING = "Reconciling"
    """Some members have not reached their target assignment yet."""

    STABLE = "Stable"


class ImpossibleTransition(RuntimeError):
    """A transition outside `TRANSITIONS` was attempted. This is a bug in the coordinator, not a client error."""

    def __init__(self, group_id: str, current: GroupState, wanted: GroupState) -> None:
        super().__init__(f"group {group_id!r} cannot go from {current.value} to {wanted.value}")
