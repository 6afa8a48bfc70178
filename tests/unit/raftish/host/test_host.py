"""Tests the host of many Raft groups, in virtual time and on disks that lose unflushed writes."""

from __future__ import annotations

import random

import pytest

from raftish.core.config import Config
from raftish.core.entries import HardState
from raftish.core.membership import Change, Membership, Step
from raftish.core.messages import NO_ROUND, Heartbeat, HeartbeatResponse
from raftish.core.raft import NotLeader, Role
from raftish.host import elections
from raftish.host.group import GroupFailed
from raftish.host.host import Host
from raftish.net.codec import decode, encode
from raftish.net.datagram import Gate, Sender
from tests.support.file_log import FileHardStates, FileLog, Lost, Texts
from tests.support.sim.disk import SimDisk
from tests.support.sim.world import SimWorld

CONFIG = Config(election_timeout_ms=200, heartbeat_ms=40, retry_ms=100)
SECRET = b"s"


class Wire:
    """One node's transport. It encodes messages and delivers them after 2 ms."""

    def __init__(self, cluster, node):
        self.cluster = cluster
        self.node = node
        self.senders = {peer: Sender(SECRET, node, peer) for peer in cluster.names}
        self.gates = {peer: Gate(SECRET, peer) for peer in cluster.names}
        self.messages = self.datagrams = 0

    def send(self, peer, messages):
        for group, message in messages:
            if isinstance(message, Heartbeat):
                assert message.round == NO_ROUND, "only a new commit index goes on the stream"
            else:
                assert not isinstance(message, HeartbeatResponse)
                self.messages += 1
            self._pass(peer, "received", *decode(encode([(group, message)])[4:])[0])

    def send_beats(self, peer, incarnation, beats):
        for datagram in self.senders[peer].pack(incarnation, beats):
            self.datagrams += 1
            self._pass(peer, "received_beats", *self.gates[peer].open(datagram))

    def _pass(self, peer, what, *args):
        self.cluster.carry((self.node, peer), lambda: getattr(self.cluster.hosts[peer], what)(*args))


class Cluster(SimWorld):
    def __init__(self, nodes=3, groups=4, *, flush_delay_ms=3.0, seed=1):
        super().__init__(seed)
        self.jitter = random.Random(seed).random
        self.names = range(1, nodes + 1)
        self.groups = groups
        self.disks = {n: SimDisk(self.scheduler, flush_delay_ms=flush_delay_ms) for n in self.names}
        self.hosts, self.machines, self.wires = self.members, {}, {}
        for node in self.names:
            self.start(node)

    def link_delay_ms(self):
        return 2

    def start(self, node):
        disk, scheduler = self.disks[node], self.boot(node)
        hard_states = FileHardStates(disk, scheduler, "hard-states")
        wire = self.wires[node] = Wire(self, node)
        host = self.hosts[node] = Host(node, CONFIG, scheduler, hard_states, wire, self.jitter, tick_ms=10)
        first = Membership(frozenset(self.names))
        for number in range(self.groups):
            log = FileLog(disk, scheduler, f"log-{number}")
            machine = self.machines[node, number] = Texts(log)
            hard_state = hard_states.found.get(number, HardState(0, None))
            host.add(number, log, hard_state, log.known_members(first), machine)

    def power_cut(self, node):
        self.halt(node)
        self.crash_disk(node, "power", self.jitter())

    def leader(self, number):
        for host in self.hosts.values():
            group = host.groups[number]
            if group.failure is None and group.raft.is_leader and (host.node, host.node) not in self.cut:
                return group
        return None

    def run_until(self, condition):
        self.scheduler.run_until(condition, max_ms=20_000)

    def elect(self):
        self.run_until(lambda: all(self.leader(number) for number in range(self.groups)))
        self.scheduler.advance(200)
        return self

    def propose(self, number, text, outcomes):
        group = self.leader(number)
        if group is not None:
            self.machines[group.raft.node_id, number].propose(
                group, text, lambda error: outcomes.append((text, error))
            )


def test_groups_elect_commit_and_apply():
    cluster = Cluster().elect()
    outcomes = []
    for number in range(4):
        cluster.propose(number, b"text %d" % number, outcomes)
    cluster.run_until(lambda: len(outcomes) == 4)
    assert [error for _, error in outcomes] == [None] * 4
    cluster.scheduler.advance(100)
    for node in cluster.names:
        assert [cluster.machines[node, number].texts for number in range(4)] == [
            [b"text %d" % n] for n in range(4)
        ]


def test_an_idle_node_ticks_once_per_heartbeat_and_still_notices_a_failure(monkeypatch):
    cluster = Cluster(groups=1).elect()
    cluster.run_until(lambda: not any(host.awake_groups for host in cluster.hosts.values()))
    leader = cluster.leader(0).raft.node_id
    ticks, tick = [], Host._tick_groups
    monkeypatch.setattr(Host, "_tick_groups", lambda host, now: (ticks.append(now), tick(host, now)))
    cluster.scheduler.advance(10 * CONFIG.heartbeat_ms)
    assert len(ticks) == 10 * len(cluster.hosts)
    cluster.isolate(leader)
    cluster.scheduler.advance(CONFIG.election_timeout_ms + 12)  # one tick and the network delay
    assert all(host.awake_groups for host in cluster.hosts.values())


def test_the_hard_states_of_all_groups_share_flushes(monkeypatch):
    monkeypatch.setattr(elections, "MAX_CONCURRENT_ELECTIONS", 1_000)
    """When a leader fails, a hundred elections cost each node only two or three flushes."""
    cluster = Cluster(groups=100)
    for host in cluster.hosts.values():
        for group in host.groups.values():
            group.raft._jitter = lambda node=host.node: 0.3 * node
            group.raft._arm_timeout()
    cluster.run_until(lambda: all(cluster.leader(number) for number in range(100)))
    for node in cluster.names:
        assert 1 <= cluster.disks[node].flushes["hard-states"] <= 4


def test_the_heartbeats_of_all_groups_share_datagrams():
    cluster = Cluster(groups=30).elect()
    wire = cluster.wires[1]
    before, messages = wire.datagrams, wire.messages
    cluster.scheduler.advance(40 * 10)
    # To each of two peers: 10 heartbeat rounds for its own groups, and responses for the peer's groups.
    assert 20 <= wire.datagrams - before <= 42
    assert wire.messages == messages, "nothing but heartbeats when nothing is proposed"


def test_proposals_of_one_iteration_share_a_flush_and_a_message():
    cluster = Cluster(groups=1).elect()
    leader = cluster.leader(0)
    wire, disk = cluster.wires[leader.raft.node_id], cluster.disks[leader.raft.node_id]
    flushes, messages = disk.flushes["log-0"], wire.messages
    outcomes = []
    for number in range(50):
        cluster.propose(0, b"%d" % number, outcomes)
    cluster.run_until(lambda: len(outcomes) == 50)
    assert disk.flushes["log-0"] - flushes <= 2
    assert wire.messages - messages <= 4


def test_barrier_succeeds_only_on_the_leader_of_the_given_term():
    cluster = Cluster(groups=1).elect()
    outcomes = []
    term = cluster.leader(0).raft.term
    cluster.leader(0).barrier(outcomes.append, term)
    cluster.run_until(lambda: outcomes)
    assert outcomes == [None]
    other = next(host for host in cluster.hosts.values() if not host.groups[0].raft.is_leader)
    other.groups[0].barrier(outcomes.append, term)
    cluster.leader(0).barrier(outcomes.append, term - 1)
    cluster.run_until(lambda: len(outcomes) == 3)
    assert [type(outcome) for outcome in outcomes[1:]] == [NotLeader, NotLeader]


def test_a_proposal_that_another_leaders_entry_replaced_is_lost():
    cluster = Cluster(groups=1).elect()
    old = cluster.leader(0)
    cluster.isolate(old.raft.node_id)
    outcomes, kept = [], []
    cluster.machines[old.raft.node_id, 0].propose(old, b"alone", outcomes.append)
    cluster.run_until(lambda: cluster.leader(0) is not None)
    cluster.propose(0, b"kept", kept)
    cluster.run_until(lambda: kept)
    cluster.cut.clear()
    cluster.run_until(lambda: outcomes)
    assert isinstance(outcomes[0], Lost)
    cluster.scheduler.advance(500)
    assert {tuple(cluster.machines[node, 0].texts) for node in cluster.names} == {(b"kept",)}


def test_leadership_moves_and_members_change():
    cluster = Cluster(groups=1).elect()
    leader = cluster.leader(0)
    target = next(node for node in cluster.names if node != leader.raft.node_id)
    leader.transfer(target)
    cluster.run_until(lambda: cluster.hosts[target].groups[0].raft.is_leader)
    cluster.scheduler.advance(50)
    away = leader.raft.node_id
    cluster.leader(0).change_members(Change(Step.REMOVE, away))
    raft = cluster.leader(0).raft
    cluster.run_until(lambda: raft.commit >= raft.memberships.index)
    assert away not in cluster.leader(0).raft.membership
    assert cluster.machines[target, 0].leaders[-1] == (target, cluster.leader(0).raft.term)


def test_failed_flush_stops_the_group_only_on_that_node():
    cluster = Cluster(groups=2).elect()
    leader = cluster.leader(0)
    node = leader.raft.node_id
    cluster.disks[node].fail("flush", "log-0")
    leader.propose([b"x"])
    cluster.run_until(lambda: leader.failure is not None)
    assert isinstance(leader.failure, OSError)
    with pytest.raises(GroupFailed):
        leader.propose([b"y"])
    cluster.run_until(lambda: cluster.leader(0) is not None)
    assert cluster.leader(0).raft.node_id != node
    assert cluster.hosts[node].groups[1].failure is None


def test_elections_after_a_node_failure_take_turns(monkeypatch):
    cluster = Cluster(groups=60).elect()
    cluster.scheduler.advance(1000)
    monkeypatch.setattr(elections, "MAX_CONCURRENT_ELECTIONS", 1)
    dead = cluster.leader(0).raft.node_id
    cluster.power_cut(dead)
    survivors = [cluster.hosts[node] for node in cluster.names if node != dead]
    most = 0

    def all_have_leaders():
        nonlocal most
        roles = [[group.raft.role for group in host.groups.values()] for host in survivors]
        most = max(most, *(one.count(Role.PRE_CANDIDATE) + one.count(Role.CANDIDATE) for one in roles))
        return sum(one.count(Role.LEADER) for one in roles) == 60

    cluster.run_until(all_have_leaders)
    assert most == 1


def test_quiescent_followers_replace_a_leader_that_is_being_rebuilt():
    cluster = Cluster(groups=2).elect()
    cluster.run_until(lambda: not any(host.awake_groups for host in cluster.hosts.values()))
    old = cluster.leader(0)
    old.begin_rebuild()
    cluster.run_until(lambda: cluster.leader(0) is not None)
    assert cluster.leader(0) is not old


def test_removed_group_receives_no_messages():
    cluster = Cluster(groups=2).elect()
    host = cluster.hosts[1]
    host.remove(0)
    cluster.scheduler.advance(500)
    assert list(host.groups) == [1]
    with pytest.raises(ValueError, match="already exists"):
        host.add(1, FileLog(SimDisk(), cluster.scheduler, "x"), HardState(0, None), [], Texts(None))


@pytest.mark.parametrize("seed", range(4))
def test_power_cuts_lose_nothing_acknowledged(seed):
    cluster = Cluster(groups=3, seed=seed).elect()
    rng = random.Random(seed)
    outcomes = [[] for _ in range(3)]
    for turn in range(120):
        for number in range(3):
            cluster.propose(number, b"%d" % turn, outcomes[number])
        cluster.scheduler.advance(rng.random() * 15)
        if turn % 12 == 5:
            node = rng.choice(list(cluster.hosts))
            cluster.power_cut(node)
            cluster.scheduler.advance(rng.random() * 300)
            cluster.start(node)
        elif turn % 40 == 20:
            for node in cluster.names:
                cluster.power_cut(node)
            for node in cluster.names:
                cluster.start(node)
            cluster.run_until(lambda: all(cluster.leader(number) for number in range(3)))
    cluster.elect()
    cluster.scheduler.advance(1000)
    for number in range(3):
        logs = {tuple(cluster.machines[node, number].texts) for node in cluster.names}
        assert len(logs) == 1
        (texts,) = logs
        acknowledged = [text for text, error in outcomes[number] if error is None]
        lost = [text for text, error in outcomes[number] if isinstance(error, Lost)]
        assert len(acknowledged) > 50
        assert not set(acknowledged) - set(texts)
        assert not set(lost) & set(texts)
        assert len(set(texts)) == len(texts)


class Cut(FileLog):
    """A log whose prefix is discarded, in memory only."""

    base, base_term = 0, 0

    @property
    def first_index(self):
        return self.base + 1

    @property
    def last_index(self):
        return self.base + len(self._all)

    def compact(self, index):
        self.base_term = self.term_at(index)
        del self._all[: index - self.base]
        self.base = index

    def install(self, index, term):
        self._all.clear()
        self.base, self.base_term = index, term

    def term_at(self, index):
        if index == self.base:
            return self.base_term
        return self._all[index - self.base - 1].term if self.base < index <= self.last_index else None

    def entries(self, first, last, max_bytes):
        return super().entries(first - self.base, last - self.base, max_bytes)

    def write(self, truncate_from, entries):
        assert truncate_from is None
        self._journal.append([None, []])
        self._all.extend(entries)


class Fetching(Texts):
    """Fetches its state from another node's state machine, and succeeds at the second attempt."""

    def __init__(self, cluster, log):
        super().__init__(log)
        self.cluster, self.requests = cluster, []

    def restore(self, request, done):
        self.requests.append(request)
        if len(self.requests) == 1:
            self.cluster.scheduler.call_later(5, done, OSError("the files did not come"))
            return
        self.texts = list(self.cluster.machines[request.source, 0].texts)
        self.applied = request.index
        self.log.install(request.index, request.index_term)
        self.cluster.scheduler.call_later(5, done, None)


def cluster_that_fetches():
    cluster = Cluster(groups=1)
    for node in cluster.names:
        cluster.hosts[node].remove(0)
        log = Cut(cluster.disks[node], cluster.scheduler, "cut")
        machine = cluster.machines[node, 0] = Fetching(cluster, log)
        cluster.hosts[node].add(
            0, log, HardState(0, None), [(0, Membership(frozenset(cluster.names)))], machine
        )
    return cluster.elect()


def go_on_without(cluster, behind):
    """Commit five texts while `behind` is cut off, then discard them from the leader's log."""
    cluster.isolate(behind)
    cluster.run_until(lambda: cluster.leader(0) is not None)
    outcomes = []
    for number in range(5):
        cluster.propose(0, b"%d" % number, outcomes)
    cluster.run_until(lambda: len(outcomes) == 5)
    leader = cluster.leader(0)
    leader._log.compact(leader.raft.commit)
    cluster.cut.clear()


def test_lagging_node_installs_a_snapshot_and_catches_up():
    cluster = cluster_that_fetches()
    leader = cluster.leader(0).raft.node_id
    behind = next(node for node in cluster.names if node != leader)
    go_on_without(cluster, behind)
    machine = cluster.machines[behind, 0]
    cluster.run_until(lambda: len(machine.texts) == 5)
    assert len(machine.requests) == 2
    outcomes = []
    cluster.propose(0, b"5", outcomes)
    cluster.run_until(lambda: len(machine.texts) == 6)
    assert machine.texts == [b"%d" % number for number in range(6)]


def test_pending_reads_fail_when_the_group_stops():
    cluster = Cluster(groups=1).elect()
    leader = cluster.leader(0)
    cluster.isolate(leader.raft.node_id)
    cluster.scheduler.advance(100)
    assert leader.raft.is_leader
    outcomes = []
    leader.barrier(outcomes.append, leader.raft.term)
    leader.fail(OSError("the disk is gone"))
    cluster.scheduler.advance(1)
    assert [type(outcome) for outcome in outcomes] == [GroupFailed]


def test_a_sole_voter_reports_its_flush_as_a_change_although_it_has_no_output():
    cluster = Cluster(nodes=1, groups=1).elect()
    group = cluster.leader(0)
    changed = group.changed()
    assert group.append_alone(1)
    assert group.commit_alone(group.next_index - 1)
    assert not changed.is_done
    cluster.scheduler.advance(1)
    assert changed.is_done
