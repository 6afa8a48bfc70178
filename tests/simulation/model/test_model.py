"""Explores every scenario to exhaustion, and requires that each planted fault is found.

See docs/internals/model-checking.md.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.simulation.model.explore import explore
from tests.simulation.model.oracle import Violation
from tests.simulation.model.planted import PLANTED, Planted
from tests.simulation.model.scenarios import SCENARIOS
from tests.simulation.model.world import Scenario


def exhaust(scenario: Scenario) -> None:
    explored = explore(scenario)
    print(explored)
    assert explored.found is None, str(explored.found)
    assert explored.is_exhausted


@pytest.mark.parametrize("name", SCENARIOS)
def test_every_state_keeps_the_invariants(name: str) -> None:
    exhaust(SCENARIOS[name])


@pytest.mark.parametrize("planted", PLANTED, ids=lambda planted: planted.what)
def test_planted_faults_are_found(planted: Planted) -> None:
    with planted.planted():
        explored = explore(SCENARIOS[planted.scenario])
    assert explored.found is not None, f"not found in {explored}"
    assert isinstance(explored.found.error, Violation), str(explored.found)
    assert str(explored.found.error).startswith(f"{planted.label}:"), str(explored.found)


def test_a_search_that_is_cut_short_says_so() -> None:
    explored = explore(replace(SCENARIOS["commit-v2"], faults=0), max_states=10)
    assert explored.found is None
    assert not explored.is_exhausted
