"""Runs one Raft group in the simulated world, without brokers, under random faults."""

from __future__ import annotations

from abc import ABC, abstractmethod

from raftish.core.membership import Change, Step
from raftish.core.messages import PeerPayload
from raftish.host.host import Host
from tests.simulation.raft.checker import require
from tests.support.peer_messages import endpoint
from tests.support.sim.loop import SimScheduler
from tests.support.sim.world import Port, SimWorld


class HostedNode:
    """The real Raft host and RPC endpoint of a machine's current process."""

    def __init__(self, world, name, config, hard_states):
        process, port = world.processes[name], Port(world, name, world.names)
        self.name = name
        self.host = Host(name, config, process, hard_states, port, world.rng.random, tick_ms=10)
        self.rpc = endpoint(
            name, process, lambda peer, data: port.send(peer, [(0, PeerPayload(name, peer, 0, data))])
        )

    def received(self, group, message):
        if isinstance(message, PeerPayload):
            self.rpc.receive(message.source, message.payload)
        else:
            self.host.received(group, message)

    def received_beats(self, peer, incarnation, beats):
        self.host.received_beats(peer, incarnation, beats)


class GroupSimulation(SimWorld, ABC):
    """Chooses the faults. A subclass provides the replicas, their clients and the checks.

    Attributes:
        names: The machines, numbered from 1.
        delay_ms: The longest delay of a message.
        flush_ms: The mean duration of a flush on each machine.
        faulty: Whether faults are being injected.
    """

    usual_flush_ms = 3.0
    longest_downtimes_ms = (120,)
    recovery_ms = 3000

    def __init__(self, seed, machines):
        super().__init__(seed, SimScheduler(start_ms=0))
        self.at = self.scheduler.call_later
        self.names = range(1, machines + 1)
        self.delay_ms = 3.0
        self.flush_ms = dict.fromkeys(self.names, self.usual_flush_ms)
        self.faulty = False

    @abstractmethod
    def start(self, name):
        """Start a replica on the disk of a machine that is down."""

    @abstractmethod
    def leaders(self):
        """Return the members that consider themselves leaders. Each has a `name` and a `raft`."""

    @abstractmethod
    def start_clients(self): ...

    @abstractmethod
    def is_whole(self):
        """Return whether the group has recovered. All machines are up."""

    @abstractmethod
    def check_at_rest(self): ...

    @property
    def now(self):
        return self.scheduler.time_ms

    def run(self, duration_ms, until=None):
        """Run for `duration_ms`, or until the condition holds. Return whether it does."""
        end_ms = self.now + duration_ms
        if until is not None and self.scheduler.run(until, max_ms=duration_ms):
            return True
        self.scheduler.advance(end_ms - self.now)
        return False

    def live_through(self, faults_ms):
        """Inject faults for `faults_ms`, then heal and require the group to recover with all committed entries."""
        self.faulty = True
        self._links()
        self.start_clients()
        self.at(self.rng.random() * 200, self._fault)
        self.run(faults_ms)
        self.faulty = False
        self.heal_network()
        self.delay_ms = 3.0
        for name in self.names:
            self.flush_ms[name] = self.usual_flush_ms
            self.processes[name].resume()
            self.restart(name)
        require(self.run(self.recovery_ms, self.is_whole), "the group has not recovered:", self.describe())
        self.check_at_rest()

    def describe(self):
        rafts = {name: member.raft for name, member in self.members.items()}
        return {
            name: (raft.role.value, raft.term, raft.commit, raft.log.last_index, raft.membership)
            for name, raft in rafts.items()
        }

    def membership_changes(self, membership):
        """Return the possible changes that leave at least two voters."""
        changes = [Change(Step.ADD_LEARNER, name) for name in self.names if name not in membership]
        changes += [Change(Step.PROMOTE, name) for name in membership.learners]
        if len(membership.voters) > 2:
            changes += [Change(Step.REMOVE, name) for name in membership.voters]
        return changes

    # Faults.

    def link_delay_ms(self):
        return self.rng.random() * self.delay_ms

    def flush_delay_ms(self, name):
        return self.rng.random() * 2 * self.flush_ms[name]

    def crash(self, name, *, power_cut=None, keep=None):
        """Cut a machine's power, or only kill its process. By default the seed decides, also what the disk keeps."""
        if name in self.members:
            self.halt(name)
            is_power_cut = self.rng.random() < 0.75 if power_cut is None else power_cut
            keep = keep or self.rng.choice(("random", "random", "sectors", "none"))
            self.crash_disk(name, "power" if is_power_cut else "kill", self.rng.getrandbits(40), keep)
            self.on_crash(name)

    def on_crash(self, name):
        """Tell the checker."""

    def restart(self, name):
        if name not in self.members:
            self.start(name)

    def crash_briefly(self, name, longest_ms, **how):
        """Crash a machine and restart it within `longest_ms`, unless the faults have ended."""
        if self.faulty:
            self.crash(name, **how)
            self.at(self.rng.random() * longest_ms, self.restart, name)

    def _fault(self):
        rng, names = self.rng, self.names
        if not self.faulty:
            return
        self.at(30 + rng.random() * 130, self._fault)
        leading = [node.name for node in self.leaders()]
        name = rng.choice(leading if leading and rng.random() < 0.6 else names)
        draw = rng.random()
        if draw < 0.30:
            for victim in names if rng.random() < 0.12 else [name]:
                self.crash_briefly(victim, rng.choice(self.longest_downtimes_ms))
        elif draw < 0.50:
            self.isolate(name)
            self.at(60 + rng.random() * 400, self.cut.clear)
        elif draw < 0.58:
            self.cut |= {(name, other) for other in names}
        elif draw < 0.64:
            self.cut |= {(other, name) for other in names}
        elif draw < 0.69:
            side = set(rng.sample(names, len(names) // 2))
            self.cut |= {(a, b) for a in names for b in names if (a in side) != (b in side)}
        elif draw < 0.77:
            self.pause(name, rng.random() * 300)
        elif draw < 0.83:
            self.flush_ms[name] = rng.choice((0.5, 4, 40))
        else:
            self.cut.clear()
            self._links()

    def _links(self):
        self.loss, self.duplication = self.rng.choice(((0, 0), (0.1, 0.1), (0.25, 0.05)))
        self.delay_ms = self.rng.choice((1, 3, 15))
