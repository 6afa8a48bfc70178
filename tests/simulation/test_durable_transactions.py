"""Durable transactions under random faults, on a single broker and on three nodes.

More seeds: `./run simulate --first-seed 1000000 --seeds 10000`, with or without `--nodes 3`.
"""

from __future__ import annotations

from unittest.mock import patch

import pytest

from tests.simulation.__main__ import command
from tests.simulation.engine.cluster_plan import FIRST_DURABLE_SEED, draw_for
from tests.simulation.engine.simulation import simulate
from tests.simulation.history.violations import DURABLE_ABORTED
from tests.support.campaigns import campaign_size
from tests.support.fault_points import fault_point

FIRST = {1: FIRST_DURABLE_SEED, 3: FIRST_DURABLE_SEED + 75}
"""A cluster aborts an ordinary transaction only when a majority loses power, which few seeds do at the right moment."""
SEEDS = {
    1: range(FIRST[1], FIRST[1] + campaign_size("SEALOG_DURABLE_SEEDS", 50, soak=400)),
    3: range(FIRST[3], FIRST[3] + campaign_size("SEALOG_DURABLE_SEEDS", 10, soak=80)),
}


@pytest.mark.parametrize("nodes", SEEDS)
def test_no_fault_aborts_a_durable_transaction(nodes: int) -> None:
    for seed in SEEDS[nodes]:
        result = simulate(draw_for(seed, nodes))
        assert not result.failed, "\n".join([command(seed, nodes, None), *result.violations[:10]])


@pytest.mark.parametrize("nodes", SEEDS)
def test_the_checker_notices_a_broker_without_durable_transactions(nodes: int) -> None:
    configure = fault_point("coordinator.configure-id").function

    def never_durable(self, held, request):
        configure(self, held, request)
        held.durable = False

    with patch.object(*fault_point("coordinator.configure-id"), never_durable):
        found = (
            violation
            for seed in range(FIRST[nodes], FIRST[nodes] + 300)
            for violation in simulate(draw_for(seed, nodes)).violations
        )
        assert any(violation.startswith(DURABLE_ABORTED) for violation in found)
