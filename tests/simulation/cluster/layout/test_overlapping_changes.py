"""Changes of a topic that overlap each other, or that a node learns of only when they are all over."""

from __future__ import annotations

from tests.simulation.cluster.harness.sim_ranges import SimRanges, Writer, write_more
from tests.simulation.cluster.harness.sim_reshapes import layout
from tests.simulation.cluster.layout.test_merges import ask, on_record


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


def cancel_merge_by_split(cluster):
    answers = ask(cluster, 0, 3)
    cluster.run_until(lambda: on_record(cluster) is not None)
    assert layout(cluster, "split", "t", at=(1,)).error == 0
    cluster.run_until(lambda: answers)
    return answers[0]
