"""The pure function that chooses the next membership change for nodes that join or leave."""

from __future__ import annotations

import pytest

from broker.controller.nodes import Action, NextAction, next_action
from broker.metadata.node_registry import NodeRecord, NodeState
from raftish.core.membership import Membership


def record(standing):
    return NodeRecord(standing.value)


@pytest.mark.parametrize(
    ("standing", "voters", "learners", "here", "is_empty", "wanted"),
    [
        (NodeState.JOINING, {0, 1, 2}, (), {0, 1, 2}, False, None),
        (NodeState.JOINING, {0, 1, 2}, (), {0, 1, 2}, True, Action.ADD),
        (NodeState.JOINING, {0, 1, 2}, {9}, {0, 1, 2, 9}, False, Action.PROMOTE),
        (NodeState.JOINING, {0, 1, 2}, {9}, {0, 9}, False, None),
        (NodeState.JOINING, {0, 1, 2, 9}, (), {0, 1}, False, Action.STARTED),
        (NodeState.LEAVING, {0, 1, 9}, (), {0, 1}, False, Action.REMOVE),
        (NodeState.LEAVING, {0, 1, 9}, (), {0, 9}, False, None),
        (NodeState.LEAVING, {0, 1}, {9}, {0, 1}, False, Action.REMOVE),
        (NodeState.LEAVING, {0, 1}, (), {0}, False, Action.EMPTIED),
        (NodeState.UP, {0, 1}, (), {0, 1, 9}, False, Action.LEAVES),
        (NodeState.REMOVED, {0, 1}, (), {0, 1, 9}, True, None),
    ],
)
def test_next_action_matches_the_table(standing, voters, learners, here, is_empty, wanted):
    membership = Membership(frozenset(voters), frozenset(learners))
    found = next_action({9: record(standing)}, membership, 0, here, lambda node: is_empty)
    assert found == (None if wanted is None else NextAction(wanted, 9))


def test_leaving_leader_transfers_leadership():
    members = Membership(frozenset({0, 1, 2}))
    found = next_action({0: record(NodeState.LEAVING)}, members, 0, {0, 1, 2}, lambda node: False)
    assert found == NextAction(Action.TRANSFER_LEADERSHIP, 0)


@pytest.mark.parametrize(
    ("voters", "dead", "demoted"),
    [(3, {2}, None), (4, {3}, 3), (5, {4}, None), (5, {3, 4}, 3), (4, set(), None)],
)
def test_a_dead_voter_is_demoted_only_towards_an_odd_number_of_at_least_three(voters, dead, demoted):
    records = {node: NodeRecord("UP", dead=node in dead) for node in range(voters)}
    live = set(range(voters - 1)) - dead
    found = next_action(records, Membership(frozenset(records)), 0, live, lambda node: False)
    assert found == (None if demoted is None else NextAction(Action.DEMOTE, demoted))
