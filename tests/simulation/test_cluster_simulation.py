"""Simulates clusters of three and five nodes with all kinds of clients, and checks the histories.

More seeds: `./run simulate --nodes 3 --seeds 10000 --jobs 2`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import count, islice
from unittest.mock import patch

import pytest

from broker.replicas.integrity.repair import ReplicaRepair
from tests.simulation.cluster.mutants import txn_mutants
from tests.simulation.detection import must_be_found
from tests.simulation.engine.cluster_plan import CLUSTER_FAULT_KINDS, DAMAGE_KINDS, draw_for
from tests.simulation.engine.modes import Case
from tests.simulation.engine.plan import Plan
from tests.simulation.engine.profiles import blackout, frozen_leader
from tests.simulation.engine.simulation import simulate
from tests.support.campaigns import campaign_size

SEEDS = {
    3: range(campaign_size("SEALOG_CLUSTER_SEEDS", 10, soak=150)),
    5: range(180, 180 + campaign_size("SEALOG_CLUSTER_SEEDS", 4, soak=50)),
}
SEARCH_SEEDS = 40
HAPPENS = (
    *(f"fault: {kind}" for kind in CLUSTER_FAULT_KINDS),
    "transactions committed",
    "transactions aborted",
    "commits refused",
    "requests sent elsewhere",
    "layout changes",
    "records read",
    "offsets listed",
    "zombies",
)
OPERATIONS = {
    "membership": (
        *(f"membership: {step}" for step in ("add", "remove", "remove_failed", "replicate")),
        "membership changes completed under load",
        "replicas of topics on added nodes",
        "replicas of coordinator shards on added nodes",
    ),
    "bit rot": (*(f"rebuilt after damaged {kind}" for kind in DAMAGE_KINDS), "data directories replaced"),
}
"""What the seeds with each kind of operator must achieve. A step counts once the cluster has completed it."""


def run_seed(seed: int, nodes: int) -> Counter[str]:
    result = simulate(draw_for(seed, nodes))
    assert not result.failed, "\n".join([Case(seed, nodes).command, *result.violations[:10]])
    return result.stats


def run_plan(plan: Plan) -> Counter[str]:
    result = simulate(plan)
    assert not result.failed, "\n".join([*result.violations[:10], f"for --plan: {plan.to_json()}"])
    return result.stats


@pytest.mark.parametrize("nodes", SEEDS)
def test_no_seed_finds_a_violation(nodes: int) -> None:
    """Directed plans add the faults and events that the random ones lack."""
    total: Counter[str] = Counter()
    for seed in SEEDS[nodes]:
        total.update(run_seed(seed, nodes))
    more = iter(range(SEARCH_SEEDS))
    while missing := [what for what in HAPPENS if not total[what]]:
        seed = next(more, None)
        assert seed is not None, f"no seed covers {missing}"
        kinds = sorted({kind for kind in CLUSTER_FAULT_KINDS if f"fault: {kind}" in missing})
        total.update(run_plan(blackout(seed, nodes, kinds)))


def seeds_with(operator: str) -> Iterator[int]:
    """Return the first seeds whose plans for three nodes have this kind of actor."""
    found = (seed for seed in count() if any(one.kind == operator for one in draw_for(seed, 3).actors))
    return islice(found, SEARCH_SEEDS)


@pytest.mark.parametrize("operator", OPERATIONS)
def test_nodes_join_and_leave_and_damaged_replicas_are_rebuilt(operator: str) -> None:
    total: Counter[str] = Counter()
    for seed in seeds_with(operator):
        total.update(run_seed(seed, 3))
        if not (missing := [what for what in OPERATIONS[operator] if not total[what]]):
            return
    pytest.fail(f"no seed covers {missing}")


def test_damage_that_is_never_repaired_is_found() -> None:
    with patch.object(ReplicaRepair, "_try_to_start_over", return_value=False):
        results = (simulate(draw_for(seed, 3)) for seed in seeds_with("bit rot"))
        assert any("damage is not repaired" in one for result in results for one in result.violations)


@pytest.mark.parametrize(
    "mutant",
    [
        txn_mutants.shows_open_transactions,
        txn_mutants.forgets_aborted_ranges_at_startup,
        txn_mutants.resolves_without_the_aborted_ranges,
    ],
)
def test_a_planted_fault_is_found(mutant) -> None:
    must_be_found(lambda seed: run_plan(blackout(seed, 3)), mutant, 0, SEARCH_SEEDS)


def test_the_plan_that_finds_planted_faults_passes_without_them() -> None:
    run_plan(blackout(0, 3))


def test_a_leader_that_trusts_its_frozen_clock_is_found() -> None:
    seed = must_be_found(
        lambda seed: run_plan(frozen_leader(seed)), txn_mutants.answers_without_a_barrier, 0, SEARCH_SEEDS
    )
    run_plan(frozen_leader(seed))


@pytest.mark.soak
@pytest.mark.parametrize(
    "mutant",
    [txn_mutants.reads_without_asking_the_coordinator, txn_mutants.lists_the_end_without_acknowledged_writes],
)
def test_a_planted_fault_with_a_narrow_window_is_found(mutant) -> None:
    must_be_found(lambda seed: run_seed(seed, 3), mutant, 0, 150)


def test_a_saved_plan_reproduces_the_run() -> None:
    plan = draw_for(1, 5)
    assert simulate(plan).trace == simulate(Plan.from_json(plan.to_json())).trace
