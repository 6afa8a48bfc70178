"""Changes of a topic that overlap each other, or that a node learns of only when they are all over."""

from __future__ import annotations

import pytest

from broker.config.broker_config import Limits
from tests.simulation.cluster.harness.sim_ranges import SimRanges, Writer, topic_ranges, write_more
from tests.simulation.cluster.harness.sim_reshapes import layout, spans
from tests.simulation.cluster.layout.test_merges import ask, given_up, on_record, records, world
from wire.errors import ErrorCode, KafkaError


def grow(cluster, count):
    results = []
    topics = cluster.controller().node.controller.topics
    topics.grow(topics.get("t"), count, results.append)
    cluster.run_until(lambda: results)
    assert results == [None]


def follower(cluster):
    return next(node for node in cluster.names if node != cluster.controller().node_id)


def test_node_that_missed_a_growth_and_a_merge_gets_the_new_partitions():
    cluster = SimRanges(1)
    cluster.create_topic("t", 1)
    cluster.whole()
    behind = follower(cluster)
    cluster.isolate(behind)
    others = [node for node in cluster.names if node != behind]
    cluster.run_until(lambda: cluster.controller().view.down_nodes() == [behind])
    grow(cluster, 2)
    results = ask(cluster, 0, 1)
    cluster.run_until(lambda: results)
    assert results[0].changed
    cluster.heal()
    cluster.whole()
    assert len(cluster.members[behind].topics.get("t").partitions) == 2
    # A node whose topics differ from the records never starts its controller.
    cluster.controller().transfer_leadership(behind)
    cluster.run_until(lambda: all(cluster.members[node].node.controller is None for node in others))
    assert cluster.controller().node_id == behind
    write_more([Writer(cluster, "t", 1)], 1)


def test_split_of_other_partitions_does_not_end_a_merge():
    cluster, _ = world(2, factor=1, partitions=6)
    ask(cluster, 0, 3)
    cluster.run_until(lambda: on_record(cluster) is not None)
    controller = cluster.controller()
    layouts = controller.node.controller.layouts
    layouts.split(controller.topics.get("t"), [5], lambda result: None)
    cluster.run_until(lambda: controller.topics.changing)
    assert on_record(cluster) is not None
    controller.transfer_leadership(follower(cluster))  # The merge request ends with its controller.
    cluster.run_until(lambda: spans(cluster, "t") == [(0, 3), (4, 4), (5, 5)], max_ms=10_000)


def test_split_within_a_range_cancels_its_merge():
    cluster, _ = world(3, factor=1, partitions=6)
    answers = ask(cluster, 0, 3)
    cluster.run_until(lambda: on_record(cluster) is not None)
    assert layout(cluster, "split", "t", at=(1,)).error == 0
    cluster.run_until(lambda: answers)
    assert isinstance(answers[0], KafkaError)
    assert answers[0].message == "the merge was given up: a split at 1 was asked for"


def test_replication_factor_can_change_after_a_merge_was_given_up():
    cluster, _ = world(4, factor=1, partitions=6)
    answers = ask(cluster, 0, 3)
    cluster.run_until(lambda: on_record(cluster) is not None)
    assert layout(cluster, "split", "t", at=(2,)).error == 0
    cluster.run_until(lambda: answers)
    assert given_up(cluster)
    assert layout(cluster, "replicate", "t", factor=2).error == 0


def test_partitions_added_while_the_replication_factor_rises_get_the_new_factor():
    cluster = SimRanges(5)
    cluster.create_topic("t", 1, factor=1)
    assert layout(cluster, "replicate", "t", factor=3).error == 0
    grow(cluster, 2)
    cluster.run_until(lambda: [len(one.replicas) for one in records(cluster).values()] == [3, 3], 15_000)


@pytest.mark.parametrize("change", ["delete", "configure"])
def test_change_of_a_deleted_topic_does_not_reach_a_new_one_of_the_same_name(change):
    cluster = SimRanges(6)
    cluster.create_topic("t", 1)
    member = cluster.controller()
    topics, results = member.node.controller.topics, []
    old = topics.get("t")
    topics.delete(old, lambda error: None)
    topics.create("t", 1, {}, lambda result: None)
    assert topics.get("t") is old, "requests find the old topic until its deletion is committed"
    if change == "delete":
        topics.delete(old, results.append)
    else:
        topics.configure(old, {"retention.ms": "1"}, results.append)
    cluster.advance(500)
    assert [one.topic_id for one in topic_ranges(member).values()] == [one.id.bytes for one in member.topics]
    assert topics.get("t").config == {}
    assert results[0].code is ErrorCode.unknown_topic_or_partition


def test_split_of_several_ranges_respects_the_limit_and_is_refused_as_a_whole():
    cluster = SimRanges(7, limits=Limits(ranges_per_topic=4))
    cluster.create_topic("t", 6)
    assert layout(cluster, "split", "t", at=(1, 3, 5)).error == ErrorCode.policy_violation
    cluster.advance(500)
    assert len(spans(cluster, "t")) == 3


def test_replica_gets_the_settings_that_changed_while_it_was_being_created():
    cluster = SimRanges(8)
    topics = cluster.controller().node.controller.topics
    cluster.whole()
    slow = cluster.members[follower(cluster)]
    cluster.disks[slow.node_id].flush_delay_ms = 100
    topics.create("t", 1, {}, lambda result: None, 3)
    cluster.run_until(lambda: slow.topics.get("t"))
    cluster.advance(
        50
    )  # The change is then applied between the flushes of the hard state and of the segment.
    topics.configure(topics.get("t"), {"max.message.bytes": "5000000"}, lambda error: None)
    cluster.advance(2_000)
    (partition,) = slow.topics.get("t").partitions
    assert partition.log.config.max_batch_bytes == 5_000_000
