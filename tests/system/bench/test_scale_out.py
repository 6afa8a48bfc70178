"""The cost of a transaction is bounded for any number of nodes, and no node does much more than its share."""

from __future__ import annotations

import pytest

from tests.support.campaigns import campaign_size
from tests.system.bench.scale_out import NODE_COUNTS, Result, measure

pytestmark = pytest.mark.xdist_group("scale-out")  # one measurement for all tests

MAX_NODES = campaign_size("SEALOG_SCALE_OUT_NODES", 5, soak=max(NODE_COUNTS))


@pytest.fixture(scope="module")
def results() -> list[Result]:
    return [measure(nodes) for nodes in NODE_COUNTS if nodes <= MAX_NODES]


def test_the_instructions_of_a_transaction_vary_by_at_most_a_fifth(results: list[Result]) -> None:
    costs = [one.instructions for one in results]
    assert max(costs) <= 1.2 * min(costs)


def test_the_messages_of_a_transaction_vary_by_at_most_a_fifth(results: list[Result]) -> None:
    costs = [one.messages for one in results]
    assert max(costs) <= 1.2 * min(costs)


def test_the_messages_for_replication_vary_by_at_most_a_fifth(results: list[Result]) -> None:
    costs = [one.messages - one.commit_messages for one in results]
    assert max(costs) <= 1.2 * min(costs)


def test_each_of_the_three_participants_costs_at_most_five_messages(results: list[Result]) -> None:
    """Join, Joined, Prepare, Vote and Committed. Resolution is batched over many transactions."""
    assert all(0 < one.commit_messages <= 3 * 5 for one in results)


def test_no_node_does_much_more_than_the_mean(results: list[Result]) -> None:
    assert max(share for one in results for share in one.shares) <= 1.5
