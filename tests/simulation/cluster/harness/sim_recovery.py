"""Randomized simulation of unsafe recovery.

Three nodes run transactions while one of them lags in some Raft groups. The other two are then lost, and the
lagging node is recovered as a cluster of one. `run(seed)` raises AssertionError if an invariant is violated.
"""

from __future__ import annotations

import contextlib

from broker.cli.offline.unsafe_recovery import CannotRecover, Recovery
from broker.replicas.raft.metadata_group import METADATA_GROUP
from raftish.core.messages import AppendRequest, SnapshotRequest
from tests.simulation.cluster.harness.sim_ranges import Operator, SimRanges, topic_leaderships, topic_ranges
from tests.simulation.cluster.harness.sim_transactors import (
    PARTITIONS,
    Transactor,
    all_seen,
    check,
    check_replicas,
    headers,
    take_turns,
)
from tests.support.sim.disk import PowerCut
from tests.support.sim.world import nothing_is_lost

NOW_MS = 1_000_000


def recovery_of(cluster, node, **more):
    return Recovery(cluster.disks[node], NOW_MS, cluster.rng.getrandbits(63), **more)


def lose_all_but(cluster, left, seed=1):
    """Cut the power of all nodes, and mark all except `left` as permanently lost."""
    for node in list(cluster.members):
        cluster.cut_power(node)
    cluster.disks[left] = cluster.disks[left].crash(seed)
    cluster.removed |= set(cluster.names) - {left}


def go_on_alone(cluster, left, **more):
    lose_all_but(cluster, left)
    line = recovery_of(cluster, left, **more).carry_out("today")
    cluster.start(left)
    cluster.controller()
    return line


def recovered(cluster, left, rng):
    """Run the recovery, repeating it if a random power cut interrupts it. Return whether that happened."""
    if rng.random() < 0.5:
        cluster.disks[left].stop_after(rng.randint(1, 60))
    try:
        recovery_of(cluster, left).carry_out("today")
    except PowerCut:
        cluster.disks[left] = cluster.disks[left].crash(rng.random())
    else:
        return False
    with contextlib.suppress(CannotRecover):  # the first run had finished
        recovery_of(cluster, left).carry_out("again")
    return True


def come_back(cluster, left, others):
    """Start the survivor `left`, and wait until all lost nodes are out of the cluster.

    `others` says when the lost nodes restart with their old data: "never", "with it" or "before it". They are a
    majority of the old Raft groups, so they elect leaders if they start first.
    """
    gone = sorted(cluster.removed)
    if others != "never":
        cluster.removed.clear()
        for node in gone:
            cluster.start(node)
    if others == "before it":
        cluster.controller()
        cluster.run_until(lambda: all(cluster.members[node].topics.get("t") is not None for node in gone))
        cluster.run_until(
            lambda: all(
                cluster.leader("t", partition)[0] in gone
                for partition in range(len(cluster.members[gone[0]].topics.get("t").partitions))
            )
        )
    cluster.start(left)
    cluster.run_until(lambda: cluster.removed == set(gone))


def random_groups(cluster, left):
    groups = set(next(iter(cluster.members.values())).topics.ranges) | {METADATA_GROUP}
    return {group for group in sorted(groups) if cluster.rng.random() < 0.4}


def one_range(cluster, left):
    """One of the topic's ranges, so that node `left` gets only a part of each transaction."""
    member = cluster.members[left]
    led = {one.number for one in topic_leaderships(member)}
    return {min(set(topic_ranges(member)) - led)}


def one_range_and_the_coordinators(cluster, left):
    return one_range(cluster, left) | set(cluster.members[left].topics.shard_groups)


def lags(cluster, left, behind):
    """Stop replication to node `left` in the Raft groups `behind`."""

    def is_lost(node, number, message):
        is_log = isinstance(message, AppendRequest | SnapshotRequest)
        return is_log and message.target == left and number in behind

    cluster.lost = is_lost


def run(seed, behind=random_groups):
    """Run one seed. Return how many transactions from the lagging period survived whole and how many were lost.

    `behind` chooses the Raft groups in which the survivor lags.
    """
    cluster = SimRanges(seed)
    rng = cluster.rng
    cluster.create_topic("t", 6)
    before = [Transactor(cluster, f"x{n}", "t", PARTITIONS, 1 + n % 2) for n in range(3)]
    for steps in take_turns(rng, before, 10).values():
        for _ in steps:
            pass
    cluster.whole()
    kept = all_seen(cluster)
    check(before, kept)
    marks = {one: (len(one.committed), len(one.aborted), len(one.unknown)) for one in before}
    left = rng.choice(cluster.names)
    lags(cluster, left, behind(cluster, left))
    # Transactions that are open at the power cut get no outcome and are not checked.
    take_turns(rng, before, rng.randint(1, 12))
    lose_all_but(cluster, left, rng.random())
    cluster.lost = nothing_is_lost
    recovered(cluster, left, rng)
    come_back(cluster, left, rng.choice(("never", "never", "with it", "before it")))
    cluster.controller()
    after = [Transactor(cluster, f"y{n}", "t", PARTITIONS, 1 + n % 2) for n in range(2)]
    for steps in take_turns(rng, after, 8).values():
        for _ in steps:
            pass
    if rng.random() < 0.3:
        operator = Operator(cluster)
        for node in (3, 4):
            operator.wants("add", node)
            cluster.come(node, [left])
            operator.finish()
        cluster.run_until(
            lambda: all(
                len(one.replicas) == 3 and not one.target
                for one in cluster.members[left].topics.ranges.values()
            )
        )
    seen = all_seen(cluster)
    check(after, seen)
    counts = _judge(before, marks, kept, seen)
    check_replicas(cluster, seen)
    cluster.run_until(lambda: not headers(cluster))
    assert all_seen(cluster) == seen
    return counts


def _judge(before, marks, kept, seen):
    counts = {"whole": 0, "gone": 0}
    for partition, values in kept.items():
        assert seen[partition][: len(values)] == values, (
            f"records that all nodes had are missing: {partition}"
        )
    for one in before:
        committed, aborted, unknown = marks[one]
        for wrote in one.aborted[aborted:]:
            for partition, values in wrote.items():
                assert not set(values) & set(seen[partition]), f"aborted records are visible: {values}"
        for wrote in one.committed[committed:] + one.unknown[unknown:]:
            there = [value in seen[partition] for partition, values in wrote.items() for value in values]
            assert all(there) or not any(there), f"a transaction is partly visible: {wrote}"
            counts["whole" if all(there) else "gone"] += 1
    return counts
