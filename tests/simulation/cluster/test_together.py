"""Tests that combine cluster features: replica moves, retention and transactions."""

from __future__ import annotations

from tests.simulation.cluster.harness.sim_ranges import Operator, SimRanges, Writer, topic_replicas
from tests.simulation.cluster.harness.sim_transactors import (
    PARTITIONS,
    Transactor,
    all_seen,
    check,
    check_replicas,
    headers,
)
from tests.simulation.cluster.test_moves import at_rest, holders
from tests.simulation.cluster.test_retention import SMALL, check_content, delete_at_leader, write


def test_new_node_receives_ranges_whose_oldest_entries_are_deleted():
    cluster = SimRanges(31, **SMALL)
    cluster.create_topic("t", 3)
    writers = [Writer(cluster, "t", partition) for partition in range(3)]
    for writer in writers:
        write(writer, 40)
        assert delete_at_leader(cluster, "t", writer.partition, 25) == 25
    cluster.advance(500)
    first = min(
        hosted.replica.first_index
        for one in cluster.members.values()
        for hosted in topic_replicas(one).values()
    )
    assert first > 1, "entries are gone on every node"
    operator = Operator(cluster)
    operator.wants("add", 3)
    cluster.come(3, [0])
    operator.finish()
    operator.wants("remove", 1)
    operator.finish()
    cluster.run_until(lambda: at_rest(cluster), max_ms=120_000)
    assert all(one == {0, 2, 3} for one in holders(cluster).values())
    for hosted in topic_replicas(cluster.members[3]).values():
        assert hosted.replica.first_index > 1, "it has fetched segments"
    for writer in writers:
        write(writer, 3)
        assert check_content(cluster, writer, 25) == len(writer.acked)


def test_transactions_continue_while_replicas_move():
    cluster = SimRanges(32)
    cluster.create_topic("t", 6)
    transactors = [Transactor(cluster, f"x{n}", "t", PARTITIONS, 1 + n % 2) for n in range(3)]
    operator = Operator(cluster)
    for event, node in (("add", 3), ("remove", 0)):
        operator.wants(event, node)
    cluster.come(3, [1, 2])
    under_way = {transactor: transactor.steps() for transactor in transactors}
    done = 0
    while operator.wanted or done < 40 or not at_rest(cluster):
        operator.step()
        transactor = cluster.rng.choice(transactors)
        if next(under_way[transactor], "over") == "over":
            under_way[transactor] = transactor.steps()
            done += 1
    for steps in under_way.values():
        for _ in steps:
            pass
    assert all(one == {1, 2, 3} for one in holders(cluster).values())
    seen = all_seen(cluster)
    check(transactors, seen)
    assert all(len(one.committed) > 5 for one in transactors)
    for node in (1, 2, 3):
        cluster.cut_power(node)
    cluster.heal()
    assert all_seen(cluster) == seen
    check_replicas(cluster, seen)


def aborted_counts(cluster):
    """Return, for each node, the number of aborted ranges that it keeps for each partition."""
    topics = [member.topics.get("t") for member in cluster.members.values()]
    return [[partition.transactions.aborted_count for partition in topic.partitions] for topic in topics]


def test_aborted_ranges_are_forgotten_with_their_data():
    cluster = SimRanges(33, **SMALL)
    cluster.create_topic("t", 6)
    transactor = Transactor(cluster, "x", "t", PARTITIONS, 2)
    for _ in range(12):
        transactor.run(False)
        transactor.run(True)
    cluster.run_until(lambda: not headers(cluster))
    cluster.whole()
    aborted = aborted_counts(cluster)[0]
    assert sum(aborted) > 10
    assert aborted[0]
    # Deleting all of partition 0 leaves the aborted ranges of the other partitions.
    delete_at_leader(cluster, "t", 0, -1)
    cluster.advance(500)
    assert aborted_counts(cluster) == [[0, *aborted[1:]]] * 3
