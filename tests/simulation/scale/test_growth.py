"""A cluster of one grows to three nodes under transactional load, and topics change their replication factor."""

from __future__ import annotations

from functools import partial

import pytest

from tests.simulation.cluster.harness.sim_ranges import (
    Operator,
    SimRanges,
    Writer,
    led_shards,
    shard_ranges,
    write_more,
)
from tests.simulation.cluster.harness.sim_recovery import go_on_alone
from tests.simulation.cluster.harness.sim_reshapes import layout
from tests.simulation.cluster.harness.sim_transactors import PARTITIONS, Transactor, judge
from tests.support.campaigns import campaign_size
from tests.support.sim.routing import key_in_shard
from wire.errors import ErrorCode

SEEDS = range(campaign_size("SEALOG_GROWTH_SEEDS", 1, soak=12))
MAX_REQUESTS = 5_000


def replica_counts(cluster, topic="t"):
    """Return the number of replicas of each of the topic's ranges, or 0 while it is being moved."""
    ranges = cluster.controller().topics.ranges.values()
    return {
        0 if one.target else len(one.replicas) for one in ranges if one.topic == topic and not one.retired
    }


def set_factor(cluster, factor, topic="t"):
    while (response := layout(cluster, "replicate", topic, factor=factor)) is None:
        cluster.advance(100)  # The node does not know the controller yet.
    return ErrorCode(response.error)


@pytest.mark.parametrize("seed", SEEDS)
def test_one_node_becomes_three_that_all_coordinate_and_no_transaction_fails(seed):
    cluster = SimRanges(seed, nodes=1)
    cluster.create_topic("t", 6, factor=-1)
    transactors = [
        Transactor(cluster, key_in_shard(9 * number), "t", PARTITIONS, 1 + number % 2) for number in range(4)
    ]
    under_way = {one: one.steps() for one in transactors}
    operator = Operator(cluster)

    def transact_until(condition):
        """Interleave the producers' requests. Their transactions stay open from one call to the next."""
        for _ in range(MAX_REQUESTS):
            if condition():
                return
            operator.step()
            one = cluster.rng.choice(transactors)
            if next(under_way[one], "over") == "over":
                under_way[one] = one.steps()
            cluster.advance(10)
        raise AssertionError("the condition never came true")

    def commit_more():
        counts = {one: len(one.committed) for one in transactors}
        transact_until(lambda: all(len(one.committed) > count for one, count in counts.items()))

    commit_more()
    for node in (1, 2):
        cluster.come(node, (0,))
        operator.wants("add", node)
        transact_until(lambda: not operator.wanted)
    assert set_factor(cluster, 3) is ErrorCode.none
    transact_until(lambda: replica_counts(cluster) == {3})
    transact_until(lambda: led_shards(cluster) == {0: 12, 1: 12, 2: 12})
    assert [len(one.replicas) for one in shard_ranges(cluster)] == [3, 3, 3]
    commit_more()
    assert {cluster.coordinator_of(one.name).node_id for one in transactors} == {0, 1, 2}
    cluster.cut_power(0)
    commit_more()
    cluster.start(0)
    for steps in under_way.values():
        list(steps)
    assert [(one.ends, one.unknown) for one in transactors] == [({}, [])] * len(transactors)
    judge(cluster, transactors)


def test_the_replication_factor_can_be_lowered_and_raised_again():
    cluster = SimRanges(1)
    cluster.create_topic("t", 3)
    writer = Writer(cluster, "t", 0)
    for factor in (1, 3):
        write_more([writer], 3)
        assert set_factor(cluster, factor) is ErrorCode.none
        cluster.run_until(lambda factor=factor: replica_counts(cluster) == {factor})
    cluster.whole()
    assert cluster.read(cluster.leader("t", 0)[0], "t", 0)[1] == list(writer.acked)


def test_a_replication_factor_is_refused_above_the_node_count_and_during_a_split():
    cluster = SimRanges(1)
    cluster.create_topic("t", 6)
    assert set_factor(cluster, 4) is ErrorCode.invalid_replication_factor
    assert set_factor(cluster, 2, "absent") is ErrorCode.unknown_topic_or_partition
    controller, errors = cluster.controller().node.controller, []
    topic = controller.topics.get("t")
    controller.layouts.split(topic, [1], lambda result: None)
    cluster.run_until(lambda: cluster.controller().topics.changing)
    controller.layouts.set_replication_factor(topic, 2, errors.append)
    assert [error.code for error in errors] == [ErrorCode.reassignment_in_progress]


@pytest.mark.parametrize("seed", range(3))
def test_no_shard_range_loses_a_replica_while_the_cluster_grows_to_three_nodes(seed):
    cluster = SimRanges(seed)
    cluster.create_topic("t", 3)
    cluster.whole()
    go_on_alone(cluster, 0)
    operator = Operator(cluster)

    def are_all_on(nodes):
        ranges = shard_ranges(cluster)
        assert not any({0, 3, 4}.intersection(one.left) for one in ranges), ranges
        return all(set(one.replicas) == nodes and not one.target for one in ranges)

    cluster.run_until(lambda: all(one.factor == 1 for one in shard_ranges(cluster)))
    for nodes in ({0, 3}, {0, 3, 4}):
        operator.wants("add", max(nodes))
        cluster.come(max(nodes), [0])
        operator.finish()
        cluster.run_until(partial(are_all_on, nodes))
