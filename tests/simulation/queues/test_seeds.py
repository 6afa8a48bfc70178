"""The simulator's mode `queues`, and a planted fault for each of Q1 to Q4."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.simulation.actors import queues
from tests.simulation.cluster.mutants import queue_mutants
from tests.simulation.detection import Mutant, must_be_found
from tests.simulation.engine.modes import Case, draw_queues
from tests.simulation.engine.simulation import simulate
from tests.simulation.history import violations as kinds
from tests.support.campaigns import campaign_size

SEEDS = campaign_size("SEALOG_QUEUE_SEEDS", 3, soak=300)


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("seed", range(SEEDS))
def test_no_seed_finds_a_violation(seed: int, nodes: int) -> None:
    case = Case(seed, nodes, "queues")
    result = case.run()
    assert not result.failed, "\n".join([case.command, *result.violations[:10]])


@pytest.mark.parametrize(
    ("mutant", "kind"),
    [
        (queue_mutants.finds_no_conflicts, kinds.JOB_TWICE),
        (queue_mutants.votes_yes_after_a_conflict, kinds.CONFLICT_COMMITTED),
        (queue_mutants.delivers_pending_records, kinds.PENDING_DELIVERED),
        (queue_mutants.commit_releases_records, kinds.COMMITTED_DELIVERED),
        (queue_mutants.abort_acknowledges_records, kinds.JOB_LOST),
    ],
    ids=lambda one: getattr(one, "__name__", None) or one[:2],
)
def test_a_planted_fault_is_found(mutant: Mutant, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queues, "DRAIN_MS", 1_000)  # With some faults the queue never drains.

    def run(seed: int) -> None:
        found = simulate(replace(draw_queues(seed, 1), faults=())).violations
        assert not [one for one in found if one.startswith(kind)]

    must_be_found(run, mutant, 0, 30)
