"""The Raft simulation with node heartbeats and long idle periods, so that faults hit a quiescent group."""

from __future__ import annotations

from raftish.core.liveness import NodeLiveness
from raftish.core.messages import Heartbeat, HeartbeatResponse
from tests.simulation.raft.checker import Checker, require
from tests.simulation.raft.core import TICK_MS, CoreSimulation

SETTLE_MS = 3000


class IdleChecker(Checker):
    """For check-quorum, a node heartbeat counts as a response if that follower has accepted quiescence."""

    def __init__(self, *args):
        super().__init__(*args)
        self._accepted = {}
        """(leader, follower) -> the term in which the follower last accepted quiescence"""

    def delivered(self, message, term_before, now_ms):
        super().delivered(message, term_before, now_ms)
        if isinstance(message, HeartbeatResponse) and message.quiescent and message.term == term_before:
            self._accepted[message.target, message.source] = message.term

    def node_heartbeat(self, source, target, term, now_ms):
        if self._accepted.get((target, source)) == term:
            self.answers[target, source] = (term, now_ms)


class IdleSimulation(CoreSimulation):
    """Does for one group what `Host` does for many. A quiescent replica gets no ticks."""

    checker_type = IdleChecker

    def __init__(self, seed, voters, **options):
        self._is_busy = False
        self.faults_while_quiescent = 0
        super().__init__(seed, voters, **options)
        self.at(0, self._send_node_heartbeats)

    def start(self, name):
        self.nodes[name].liveness = NodeLiveness(self.config.election_timeout_ms)
        super().start(name)

    def _running(self):
        return [n for n in self.nodes.values() if self.is_running(n.name)]

    def _tick(self):
        self.at(TICK_MS, self._tick)
        for node in self._running():
            raft, now_ms = node.raft, self.clock(node)
            for lost in node.liveness.expire(now_ms):
                raft.node_lost(lost, now_ms)
            if not raft.is_quiescent and raft.tick(now_ms):
                self.drain(node)
            self.checker.ticked(node.name, raft, now_ms)

    # Datagrams.

    def _send_node_heartbeats(self):
        self.at(self.config.heartbeat_ms, self._send_node_heartbeats)
        for node in self._running():
            for other in self.nodes:
                if other != node.name:
                    self._send_datagram(node.name, other, None)
            raft = node.raft
            if raft.is_quiescent and raft.is_leader and raft.leadership.quiescence.misses_follower:
                raft.tick(self.clock(node))
                self.drain(node)

    def _send(self, message):
        if isinstance(message, Heartbeat | HeartbeatResponse):
            if self.trace is not None:
                self.trace(message)
            self._send_datagram(message.source, message.target, message)
        else:
            super()._send(message)

    def _send_datagram(self, source, target, message):
        self.carry(
            (source, target), self._deliver_datagram, source, target, self.nodes[source].incarnation, message
        )

    def _deliver_datagram(self, source, target, incarnation, message):
        node = self.nodes[target]
        now_ms = self.clock(node)
        if node.liveness.has_restarted(source, incarnation):
            node.raft.node_restarted(source, now_ms)
        node.liveness.on_heartbeat(source, incarnation, now_ms)
        if message is not None:
            self._deliver(message)
        self.checker.node_heartbeat(source, target, node.raft.term, now_ms)

    # A whole run.

    def _act(self):
        if self._is_busy:
            super()._act()

    def _burst(self):
        if self.faulty:
            self._is_busy = True
            self._act()
            self.at(self.rng.random() * 30, setattr, self, "_is_busy", False)
            self.at(100 + self.rng.random() * 400, self._burst)

    def _fault(self):
        if self.rng.random() < 0.6:
            # Leave time for the group to quiesce.
            self.cut.clear()
            self.at(150 + self.rng.random() * 150, self._fault)
        else:
            self.faults_while_quiescent += any(node.raft.is_quiescent for node in self.leaders())
            super()._fault()

    def live_with_idle_periods(self, faults_ms):
        """After the faults, and after further restarts, the group must recover although no request wakes it."""
        self.at(0, self._burst)
        self.live_through(faults_ms)
        self.run(500)  # for the last delayed duplicates
        for _ in range(3):
            self.settle()
            name = self.rng.choice(self._members()).name
            self.crash(name)
            self.run(self.rng.choice((0, 50, 300)))
            self.start(name)
        self.settle()

    def settle(self):
        """Wait until all running members are quiescent, and check that they may be."""
        require(self.run(SETTLE_MS, self._is_quiescent), "not quiescent:", self.describe())
        members = self._members()
        leaders = [node.raft for node in members if node.raft.is_leader]
        require(len(leaders) == 1, "quiescent without one leader:", self.describe())
        (leader,) = leaders
        for node in members:
            require(node.raft.leader == leader.node_id, node.name, "is quiescent under another leader")
            require(node.raft.commit == leader.log.last_index, node.name, "is quiescent while it is behind")
            require(not node.disk.hard_state.suspect, node.name, "is quiescent while it is suspect")
        return self.nodes[leader.node_id]

    def _members(self):
        latest = max(self._running(), key=lambda node: (node.raft.term, node.raft.is_leader))
        return [self.nodes[name] for name in latest.raft.membership if self.nodes[name].raft is not None]

    def _is_quiescent(self):
        return all(node.raft.is_quiescent for node in self._members())
