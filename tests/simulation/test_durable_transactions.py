"""Durable transactions under random faults, on a single broker and on three nodes.

More seeds: `./run simulate --seeds 10000`, of which half have durable producers.
"""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock, patch

import pytest

from tests.simulation.actors import transactions
from tests.simulation.engine.cluster_plan import FIRST_DURABLE_SEED, draw_for
from tests.simulation.engine.modes import Case
from tests.simulation.engine.plan import with_durable_producers
from tests.simulation.engine.profiles import blackout
from tests.simulation.engine.simulation import simulate
from tests.simulation.history.violations import DURABLE_ABORTED
from tests.support.campaigns import campaign_size
from tests.support.fault_points import fault_point
from wire.errors import ErrorCode

SEEDS = {
    1: campaign_size("SEALOG_DURABLE_SEEDS", 15, soak=400),
    3: campaign_size("SEALOG_DURABLE_SEEDS", 3, soak=80),
}


@pytest.mark.parametrize("nodes", SEEDS)
def test_no_fault_aborts_a_durable_transaction(nodes: int) -> None:
    for seed in range(FIRST_DURABLE_SEED, FIRST_DURABLE_SEED + 2 * SEEDS[nodes], 2):
        result = simulate(draw_for(seed, nodes))
        assert not result.failed, "\n".join([Case(seed, nodes).command, *result.violations[:10]])


@pytest.mark.parametrize("nodes", SEEDS)
def test_the_checker_notices_a_broker_without_durable_transactions(nodes: int) -> None:
    """A cluster aborts an ordinary transaction only when a majority loses power, which few random plans do in time."""
    configure = fault_point("coordinator.configure-id").function

    def never_durable(self, held, request, named):
        configure(self, held, request, named)
        held.durable = False

    plans = (with_durable_producers(blackout(seed, nodes)) for seed in range(40))
    with patch.object(*fault_point("coordinator.configure-id"), never_durable):
        found = (
            plan
            for plan in plans
            if any(one.startswith(DURABLE_ABORTED) for one in simulate(plan).violations)
        )
        plan = next(found, None)
    assert plan is not None, "no seed detected the planted fault"
    assert not simulate(plan).violations, "the same plan passes without the fault"


@pytest.mark.parametrize("code", [ErrorCode.not_coordinator, ErrorCode.coordinator_not_available])
async def test_a_retriable_error_of_a_commit_is_not_recorded_as_an_abort(code: ErrorCode) -> None:
    """Even a single broker may return these, when a full disk stops its journal."""
    actor = Mock()
    actor.new_link().ask = AsyncMock(return_value=Mock(error_code=code))
    producer = transactions.Instance(actor, "p", 0, v2=True, timeout_ms=60_000)
    producer.begin(1)
    actor.note.reset_mock()
    assert await producer.end_quietly(commit=True) == "unknown"
    actor.note.assert_not_called()
