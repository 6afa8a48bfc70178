"""The replicas of a node that stays down are rebuilt on other nodes, whenever that node or the controller changes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from broker.config.topic_names import SHARDS_TOPIC
from broker.metadata.node_registry import NodeState
from broker.metadata.records import RangeRecord
from tests.simulation.cleanup.test_rebuild import (
    assert_nothing_is_lost,
    cluster_with_records,
    group_of,
    roles,
)
from tests.simulation.cluster.harness.sim_ranges import Operator, SimRanges, write_more
from tests.support.campaigns import campaign_size
from wire.admin import cluster as messages
from wire.admin import private_api
from wire.apis import ApiKey
from wire.errors import ErrorCode

TIMEOUT_MS = 4_000


def record(cluster: SimRanges) -> RangeRecord:
    return cluster.controller().topics.ranges[group_of(cluster)]


def is_dead(cluster: SimRanges, node: int) -> bool:
    return cluster.controller().node.controller.registry.all()[node].dead


def metadata_voters(cluster: SimRanges) -> set[int]:
    raft = cluster.controller().metadata.group.raft
    return set(raft.memberships.committed(raft.commit).voters)


def is_settled(cluster: SimRanges) -> bool:
    found = record(cluster)
    return len(found.replicas) == found.factor and not found.target


def administer(cluster: SimRanges, request: messages.Request) -> Any:
    client = cluster.client(cluster.controller().node_id)
    client._asked.append((ApiKey.SEALOG_CLUSTER, 0, 1))
    client.session.received(private_api.encode_request(ApiKey.SEALOG_CLUSTER, 1, "sim", request))
    cluster.run_until(lambda: client.answers)
    return client.answers[1]


def unreachable_message(cluster: SimRanges) -> str:
    monitor = cluster.controller().monitor
    monitor.check()
    status = monitor.describe_node()
    return next(one.message for one in status.problems if one.kind == "node_unreachable")


def test_a_dead_node_is_replaced_and_the_cluster_then_survives_another_failure() -> None:
    cluster, writer = cluster_with_records(nodes=4, dead_node_timeout_ms=TIMEOUT_MS)
    dead, second, _ = roles(cluster)
    cluster.cut_power(dead)
    cluster.advance(TIMEOUT_MS)
    assert not is_dead(cluster, dead)
    assert dead in record(cluster).goal
    cluster.run_until(lambda: dead not in record(cluster).holders and is_settled(cluster))
    cluster.run_until(lambda: metadata_voters(cluster) == set(cluster.names) - {dead})
    cluster.run_until(
        lambda: all(dead not in one.holders for one in cluster.controller().topics.ranges.values())
    )
    assert "holds no replicas any more" in unreachable_message(cluster)

    cluster.cut_power(second)
    write_more([writer], 3)
    cluster.controller()

    cluster.heal()
    cluster.run_until(lambda: metadata_voters(cluster) == set(cluster.names) and not is_dead(cluster, dead))
    cluster.run_until(lambda: is_settled(cluster) and not record(cluster).left)
    assert_nothing_is_lost(cluster, writer)


STEPS: dict[str, Callable[[RangeRecord, int], bool]] = {
    "copying": lambda one, node: len(one.target) == 4,
    "copied": lambda one, node: len(one.replicas) == 4,
    "removing": lambda one, node: bool(one.target) and node not in one.target,
}


@pytest.mark.parametrize("step", STEPS)
def test_the_node_returns_and_the_controller_changes_in_the_middle_of_the_replacement(step: str) -> None:
    cluster, writer = cluster_with_records(nodes=4, dead_node_timeout_ms=TIMEOUT_MS)
    dead = roles(cluster)[1]
    cluster.cut_power(dead)
    cluster.run_until(lambda: STEPS[step](record(cluster), dead))
    cluster.cut_power(cluster.controller().node_id)
    cluster.heal()
    write_more([writer], 3)
    cluster.run_until(lambda: is_settled(cluster) and not record(cluster).left)
    cluster.run_until(lambda: metadata_voters(cluster) == set(cluster.names) and not is_dead(cluster, dead))
    assert_nothing_is_lost(cluster, writer)


def test_without_a_spare_node_the_replica_stays_and_the_status_says_why() -> None:
    cluster, writer = cluster_with_records(dead_node_timeout_ms=TIMEOUT_MS)
    cluster.cut_power(2)
    cluster.run_until(lambda: is_dead(cluster, 2))
    cluster.advance(2_000)
    assert set(record(cluster).goal) == metadata_voters(cluster) == {0, 1, 2}
    assert "no spare node can take 4 of its replicas" in unreachable_message(cluster), (
        "the topic and the shards"
    )
    waiting = "its replica on node 2 should go (node 2 is dead), but no other node can take it"
    plan = administer(cluster, messages.Status()).plan
    assert [line for line in plan if SHARDS_TOPIC not in line] == [f"waiting: t 0: {waiting}"]
    assert cluster.create_topic("later", 1, 3).error_code is ErrorCode.none

    added = administer(cluster, messages.Add(node=3, peer="peer-3:1"))
    assert "t 0: move to nodes 0, 1, 3 (node 2 is dead)" in added.plan
    operator = Operator(cluster)
    operator.wants("add", 3)
    cluster.come(3, [0, 1])
    operator.finish()
    cluster.run_until(lambda: set(record(cluster).replicas) == metadata_voters(cluster) == {0, 1, 3})
    write_more([writer], 1)


def test_a_timeout_of_zero_turns_the_replacement_off() -> None:
    cluster, _ = cluster_with_records(nodes=4, dead_node_timeout_ms=0)
    node = roles(cluster)[1]
    cluster.cut_power(node)
    cluster.advance(8_000)
    assert not is_dead(cluster, node)
    assert node in record(cluster).goal


def test_a_removal_that_cannot_finish_says_why_and_can_be_cancelled() -> None:
    cluster, writer = cluster_with_records(factor=1)
    (node,) = roles(cluster)
    cluster.cut_power(node)
    cluster.run_until(lambda: node in cluster.controller().view.down_nodes())
    answer = administer(cluster, messages.Remove(node=node))
    assert "waiting: t 0: its replicas cannot move, because too few of them are up" in answer.plan
    cluster.advance(2_000)
    assert "--cancel" in administer(cluster, messages.Add(node=3, peer="peer-3:1")).message
    assert administer(cluster, messages.Remove(node=node, cancel=True)).changed
    assert cluster.controller().node.controller.registry.all()[node].node_state is NodeState.UP
    cluster.start(node)
    assert_nothing_is_lost(cluster, writer)
    assert record(cluster).goal == (node,)


@pytest.mark.parametrize("seed", range(campaign_size("SEALOG_DEAD_NODE_SEEDS", 1, soak=30)))
def test_no_acknowledged_record_is_lost_when_nodes_die_and_return(seed: int) -> None:
    cluster, writer = cluster_with_records(seed=seed, nodes=4 + seed % 2, dead_node_timeout_ms=500)
    rng = cluster.rng
    for _ in range(6):
        for _ in range(1 + seed % 2):
            rng.choice((cluster.cut_power, cluster.isolate))(rng.choice(list(cluster.members)))
        for _ in range(rng.randint(8, 20)):
            writer.step()
            cluster.advance(500)
        cluster.heal()
        cluster.advance(rng.choice((0, 300, 2_000)))
    cluster.run_until(lambda: is_settled(cluster) and not record(cluster).left)
    cluster.run_until(lambda: metadata_voters(cluster) == set(cluster.names))
    assert record(cluster).step
    assert_nothing_is_lost(cluster, writer)
