"""More nodes do not make a transaction more expensive, and no node does much more than its share."""

from __future__ import annotations

import pytest

from tests.system.bench.scale_out import NODE_COUNTS, Result, measure


@pytest.fixture(scope="module")
def results() -> list[Result]:
    return [measure(nodes) for nodes in NODE_COUNTS]


@pytest.mark.parametrize("cost", ["instructions", "messages"])
def test_the_cost_of_a_transaction_varies_by_at_most_a_fifth(results: list[Result], cost: str) -> None:
    costs = [getattr(one, cost) for one in results]
    assert max(costs) <= 1.2 * min(costs)


def test_no_node_does_much_more_than_the_mean(results: list[Result]) -> None:
    assert max(share for one in results for share in one.shares) <= 1.5
