"""More nodes do not make a transaction more expensive, and no node does much more than its share."""

from __future__ import annotations

from tests.system.bench.scale_out import NODE_COUNTS, measure


def test_the_cost_of_a_transaction_does_not_depend_on_the_size_of_the_cluster() -> None:
    results = [measure(nodes) for nodes in NODE_COUNTS]
    for costs in ([one.instructions for one in results], [one.messages for one in results]):
        assert max(costs) <= 1.2 * min(costs), results
    assert max(share for one in results for share in one.shares) <= 1.5, results
