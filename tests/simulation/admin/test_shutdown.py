"""Nodes that are told to stop together all stop within the shutdown deadline."""

from __future__ import annotations

import pytest

from broker.replicas.leaderships import STOP_TIMEOUT_MS
from tests.support.sim.deployment import Deployment, new_topic


def cluster_with_topics(seed: int = 1) -> Deployment:
    three = Deployment(3, seed)
    three.create_many([new_topic(f"t{number}") for number in range(9)])
    return three


@pytest.mark.parametrize("gap_ms", [0, 2, 10, 30])
def test_all_nodes_stop_when_told_at_about_the_same_time(gap_ms: int) -> None:
    three = cluster_with_topics(gap_ms)
    for node in three.nodes:
        three.cluster.stop(node)
        three.advance(gap_ms)
    three.cluster.run_until(lambda: not three.cluster.members, max_ms=STOP_TIMEOUT_MS + 100)


def test_a_node_stops_when_the_others_die_during_its_leadership_transfers() -> None:
    three = cluster_with_topics()
    node = three.controller
    three.cluster.stop(node)
    for other in set(three.nodes) - {node}:
        three.cluster.cut_power(other)
    three.cluster.run_until(lambda: not three.cluster.members, max_ms=STOP_TIMEOUT_MS + 100)


def test_a_stopping_node_does_not_try_to_transfer_to_a_node_that_is_down() -> None:
    three = cluster_with_topics()
    down = max(set(three.nodes) - {three.controller})
    three.cluster.cut_power(down)
    three.advance(4_000)
    node = min(set(three.nodes) - {down})
    three.cluster.stop(node)
    # Less than the election timeout, after which a transfer to the dead node would be abandoned.
    three.cluster.run_until(lambda: node not in three.cluster.members, max_ms=190)
