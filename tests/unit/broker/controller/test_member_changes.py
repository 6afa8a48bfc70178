"""What is to be done next about nodes that come and go: a pure function."""

from __future__ import annotations

import pytest

from broker.controller.member_changes import Do, Next, next_step
from broker.metadata.node_registry import NodeRecord, Standing
from raftish.core.membership import Membership


def record(standing):
    return NodeRecord(standing.value)


@pytest.mark.parametrize(
    ("standing", "voters", "learners", "here", "is_empty", "wanted"),
    [
        (Standing.JOINING, {0, 1, 2}, (), {0, 1, 2}, False, None),
        (Standing.JOINING, {0, 1, 2}, (), {0, 1, 2}, True, Do.ADD),
        (Standing.JOINING, {0, 1, 2}, {9}, {0, 1, 2, 9}, False, Do.PROMOTE),
        (Standing.JOINING, {0, 1, 2}, {9}, {0, 9}, False, None),
        (Standing.JOINING, {0, 1, 2, 9}, (), {0, 1}, False, Do.STARTED),
        (Standing.LEAVING, {0, 1, 9}, (), {0, 1}, False, Do.REMOVE),
        (Standing.LEAVING, {0, 1, 9}, (), {0, 9}, False, None),
        (Standing.LEAVING, {0, 1}, {9}, {0, 1}, False, Do.REMOVE),
        (Standing.LEAVING, {0, 1}, (), {0}, False, Do.EMPTIED),
        (Standing.UP, {0, 1}, (), {0, 1, 9}, False, Do.LEAVES),
        (Standing.REMOVED, {0, 1}, (), {0, 1, 9}, True, None),
    ],
)
def test_the_next_step(standing, voters, learners, here, is_empty, wanted):
    membership = Membership(frozenset(voters), frozenset(learners))
    found = next_step({9: record(standing)}, membership, 0, here, lambda node: is_empty)
    assert found == (None if wanted is None else Next(wanted, 9))


def test_a_leader_that_leaves_hands_over():
    members = Membership(frozenset({0, 1, 2}))
    found = next_step({0: record(Standing.LEAVING)}, members, 0, {0, 1, 2}, lambda node: False)
    assert found == Next(Do.HAND_OVER, 0)
