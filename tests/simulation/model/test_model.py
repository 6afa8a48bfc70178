"""Explores every scenario to exhaustion, and requires that each planted fault is found.

See docs/internals/model-checking.md.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.simulation.model.explore import explore
from tests.simulation.model.machines import Machines
from tests.simulation.model.oracle import Violation
from tests.simulation.model.planted import PLANTED, Planted
from tests.simulation.model.scenarios import LARGER, SCENARIOS
from tests.simulation.model.world import Scenario
from tests.support.campaigns import sized

SOAK_ONLY = {
    "abort-v2",
    *(
        f"{name}-v1"
        for name in ("two-failures", "join-again", "single-broker", "split", "merge", "local-offsets")
    ),
}
"""The default run explores these scenarios with the other version of transactions."""


def exhaust(scenario: Scenario) -> None:
    explored = explore(scenario)
    print(explored)
    assert explored.found is None, str(explored.found)
    assert explored.is_exhausted


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.soak if name in SOAK_ONLY else ()) for name in SCENARIOS]
)
def test_every_state_keeps_the_invariants(name: str) -> None:
    exhaust(SCENARIOS[name])


@pytest.mark.soak
@pytest.mark.parametrize("name", LARGER)
def test_every_state_within_larger_bounds_keeps_the_invariants(name: str) -> None:
    exhaust(LARGER[name])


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


@pytest.mark.parametrize("name", [sized("zombie-v1", soak="sequences-v1")])
def test_equal_fingerprints_mean_equal_behaviour(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Several histories lead to most states of a process. It must not matter which of them is replayed."""
    expected = explore(SCENARIOS[name])
    record = Machines._record

    def prefer_the_latest_history(self, process, make, inputs, output):
        move = record(self, process, make, inputs, output)
        move.to.make, move.to.inputs = make, inputs
        return move

    def restore_without_cache(self, state):
        self._live.clear()
        return restore(self, state)

    restore = Machines.restore
    monkeypatch.setattr(Machines, "restore", restore_without_cache)
    first = explore(SCENARIOS[name])
    monkeypatch.setattr(Machines, "_record", prefer_the_latest_history)
    latest = explore(SCENARIOS[name])
    assert len({(one.states, one.process_states, one.found) for one in (expected, first, latest)}) == 1
