"""Randomized simulation of membership changes and replica moves, under load and injected faults.

`run(seed)` raises AssertionError if an invariant is violated. `Watch` reads the nodes' state and never changes it.
"""

from __future__ import annotations

import contextlib
from unittest import mock

from broker.metadata import moves
from broker.replicas.manager import ReplicaManager
from tests.simulation.cluster.harness.sim_ranges import Operator, SimRanges, Writer
from wire.errors import ErrorCode

STEPS = 130
TOPICS = (("t", 4, 3), ("one", 2, 1))


class Watch:
    """Checks invariants of leadership, replica removal and move completion in one cluster."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.led: dict[tuple[int, int], int] = {}
        self.departed = self.settled = 0
        self.rafts = {}
        """Last known Raft instance by (node, group). Kept after a crash, because a sole voter that is down holds
        the only copy of its membership change.
        """

    def membership(self, group):
        """Return the Raft group's newest membership in any node's log."""
        self.note()
        known = [
            ((raft.log.term_at(raft.memberships.index) or 0, raft.memberships.index), raft.membership)
            for (_, number), raft in self.rafts.items()
            if number == group
        ]
        return max(known, key=lambda one: one[0])[1]

    def note(self):
        for member in self.cluster.members.values():
            for group, found in member.host.groups.items():
                self.rafts[member.node_id, group] = found.raft

    def look(self):
        self.note()
        for member in self.cluster.members.values():
            for group, found in member.host.groups.items():
                if found.raft.is_leader:
                    known = self.led.setdefault((group, found.raft.term), member.node_id)
                    assert known == member.node_id, f"two leaders of group {group} in term {found.raft.term}"
        for node in self.cluster.removed:
            for member in self.cluster.members.values():
                for group, record in member.topics.ranges.items():
                    newest = member.metadata.replicated.applied_lsn >= self.newest_lsn()
                    assert not newest or node not in record.holders, (
                        f"{group}: node {node} was removed too early"
                    )

    def newest_lsn(self):
        return max(one.metadata.replicated.applied_lsn for one in self.cluster.members.values())

    @contextlib.contextmanager
    def on(self):
        depart, settled = ReplicaManager.depart, moves.settled

        def departs(replica_manager, group):
            term = replica_manager.hosted[group].range.group.raft.term
            if term:
                members = self.membership(group)
                assert replica_manager._node_id not in members, (
                    f"node {replica_manager._node_id} drops {group} of {members}"
                )
            self.departed += 1
            depart(replica_manager, group)

        def settles(record, step, voters):
            changed = settled(record, step, voters)
            if changed is not None:
                groups = [
                    g
                    for m in self.cluster.members.values()
                    for g, r in m.topics.ranges.items()
                    if (r.topic, r.first, r.created_ms) == (record.topic, record.first, record.created_ms)
                ]
                members = self.membership(groups[0])
                assert members.voters == set(changed.replicas), (
                    f"{changed} differs from the Raft membership: {members}"
                )
                self.settled += 1
            return changed

        with (
            mock.patch.object(ReplicaManager, "depart", departs),
            mock.patch.object(moves, "settled", settles),
        ):
            yield self


def trouble(cluster, rng):
    what = rng.random()
    alive = [node for node in cluster.names if node not in cluster.removed]
    if what < 0.4 and all(node in cluster.members for node in alive):
        cluster.cut_power(rng.choice(alive))
    elif what < 0.6:
        cluster.isolate(rng.choice(alive))
    elif what < 0.7:
        cluster.loss = 0.05
    else:
        cluster.heal()


def at_rest(cluster):
    """Return whether no replica is moving, each range has its replication factor, and nodes match the records."""
    for member in cluster.members.values():
        for record in member.topics.ranges.values():
            if record.desired or record.target or record.becomes or len(record.replicas) != record.factor:
                return False
        named = {group for group, one in member.topics.ranges.items() if member.node_id in one.replicas}
        if set(member.replica_manager.hosted) != named:
            return False
        if any(one.range is None for one in member.replica_manager.hosted.values()):
            return False
    return True


def judge(cluster, writers):
    """Write once more with each writer, then check that acknowledged records are present once and in order."""
    for writer in writers:
        assert any(writer.step() for _ in range(500)), "no write is accepted"
    cluster.whole()
    for writer in writers:
        error, values = None, []
        for _ in range(500):
            # A node without a replica may still name the previous leader, as it may to any client.
            leader = cluster.leader(writer.topic, writer.partition)[0]
            if leader in cluster.members:
                error, values, _ = cluster.read(leader, writer.topic, writer.partition)
                if error is not ErrorCode.not_leader_or_follower:
                    break
            cluster.advance(20)
        assert error is ErrorCode.none
        assert values == sorted(writer.acked, key=writer.acked.get)
        assert list(range(len(values))) == sorted(writer.acked.values())


def run(seed, beside=lambda cluster: lambda: None):
    """Run one seed. `beside(cluster)` starts extra activity once the topics exist and returns its stop function."""
    cluster = SimRanges(seed)
    rng = cluster.rng
    with Watch(cluster).on() as watch:
        for name, partitions, factor in TOPICS:
            cluster.create_topic(name, partitions, factor)
        writers = [Writer(cluster, name, n) for name, partitions, _ in TOPICS for n in range(partitions)]
        end_beside = beside(cluster)
        operator = Operator(cluster)
        goes, drains = rng.sample((0, 1, 2), 2)
        for step in range(STEPS):
            if step in (10, 30):
                node = 3 if step == 10 else 4
                cluster.come(node, rng.sample(cluster.names, rng.randrange(1, len(cluster.names))))
                operator.wants("add", node)
            elif step == 55:
                operator.wants("remove", goes)
            elif step == 80:
                operator.wants("drain", drains)
            elif step == 105:
                operator.wants("undrain", drains)
            if rng.random() < 0.12:
                trouble(cluster, rng)
            operator.step()
            rng.choice(writers).step()
            cluster.advance(rng.choice((0, 100, 400)))
            watch.look()
        cluster.heal()
        end_beside()
        operator.finish(max_ms=90_000)
        cluster.run_until(lambda: at_rest(cluster), max_ms=90_000)
        watch.look()
        judge(cluster, writers)
        for node in tuple(cluster.members):
            cluster.cut_power(node)
        cluster.heal()
        judge(cluster, writers)
        watch.look()
    assert watch.settled
    assert watch.departed
    return watch
