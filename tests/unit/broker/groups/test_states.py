"""The transition table of classic groups is complete and is enforced."""

from __future__ import annotations

from itertools import product

import pytest

from broker.groups.budget import Budget
from broker.groups.group import Group
from broker.groups.states import TRANSITIONS, GroupState, ImpossibleTransition
from txn.ledger import Charges, Ledger


def test_every_state_has_its_row() -> None:
    assert set(TRANSITIONS) == set(GroupState)


@pytest.mark.parametrize(("current", "wanted"), list(product(GroupState, GroupState)))
def test_only_listed_transitions_are_allowed(current: GroupState, wanted: GroupState) -> None:
    group = Group("orders", Budget(Charges(Ledger())))
    group.state = current
    if wanted in TRANSITIONS[current]:
        group.transition_to(wanted)
        assert group.state is wanted
    else:
        with pytest.raises(ImpossibleTransition, match=f"'orders' .* {current.value} to {wanted.value}"):
            group.transition_to(wanted)
        assert group.state is current


def test_dead_is_final_and_reachable_only_from_empty() -> None:
    assert not TRANSITIONS[GroupState.DEAD]
    assert [state for state in GroupState if GroupState.DEAD in TRANSITIONS[state]] == [GroupState.EMPTY]
