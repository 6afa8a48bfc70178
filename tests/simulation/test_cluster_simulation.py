"""Simulates clusters of three and five nodes with all kinds of clients, and checks the histories.

More seeds: `./run simulate --nodes 3 --seeds 10000 --jobs 2`.
"""

from __future__ import annotations

from collections import Counter

import pytest

from tests.simulation.__main__ import command
from tests.simulation.cluster.mutants import txn_mutants
from tests.simulation.detection import must_be_found
from tests.simulation.engine.cluster_plan import CLUSTER_FAULT_KINDS, draw_for
from tests.simulation.engine.plan import Plan
from tests.simulation.engine.simulation import simulate
from tests.support.campaigns import campaign_size

SEEDS = {
    3: range(campaign_size("SEALOG_CLUSTER_SEEDS", 30, soak=150)),
    # 152 and 167 add a blackout, a restart and a refused commit, which the first 16 of the others lack.
    5: [152, 167, *range(180, 180 + campaign_size("SEALOG_CLUSTER_SEEDS", 16, soak=50))],
}
MORE_SEEDS = range(1000, 1300)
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


def run_seed(seed: int, nodes: int) -> Counter[str]:
    result = simulate(draw_for(seed, nodes))
    assert not result.failed, "\n".join([command(seed, nodes, None), *result.violations[:10]])
    return result.stats


@pytest.mark.parametrize("nodes", SEEDS)
def test_no_seed_finds_a_violation(nodes: int) -> None:
    total: Counter[str] = Counter()
    for seed in SEEDS[nodes]:
        total.update(run_seed(seed, nodes))
    # Any change of timing moves the rare events to other seeds. A commit is refused mostly after a blackout.
    more = (
        seed for seed in MORE_SEEDS if any(one.kind == "blackout" for one in draw_for(seed, nodes).faults)
    )
    while missing := [what for what in HAPPENS if not total[what]]:
        extra = next(more, None)
        assert extra is not None, f"no seed covers {missing}"
        total.update(run_seed(extra, nodes))


@pytest.mark.parametrize(
    "mutant",
    [
        txn_mutants.shows_open_transactions,
        txn_mutants.forgets_aborted_ranges_at_startup,
        txn_mutants.resolves_without_the_aborted_ranges,
        pytest.param(txn_mutants.reads_without_asking_the_coordinator, marks=pytest.mark.soak),
        pytest.param(txn_mutants.lists_the_end_without_acknowledged_writes, marks=pytest.mark.soak),
    ],
)
def test_a_planted_fault_is_found(mutant) -> None:
    must_be_found(lambda seed: run_seed(seed, 3), mutant, 0, 150)


def test_a_saved_plan_reproduces_the_run() -> None:
    plan = draw_for(9, 5)
    assert simulate(plan).trace == simulate(Plan.from_json(plan.to_json())).trace
