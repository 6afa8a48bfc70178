"""Simulates the Raft core on a model of a log, so that the checker sees every output and every flush."""

from __future__ import annotations

from functools import partial

from raftish.core.config import Config
from raftish.core.entries import HardState, Kind
from raftish.core.membership import ChangeRefused, Membership, decode
from raftish.core.messages import AppendRequest
from raftish.core.raft import NotLeader, NotNow, Raft
from tests.simulation.raft.checker import Checker
from tests.simulation.raft.group import GroupSimulation

TICK_MS = 10
LINGER_MS = 30
CLOCK_DRIFT = 0.3
CONFIG = Config(
    election_timeout_ms=100,
    heartbeat_ms=25,
    retry_ms=60,
    max_message_bytes=40,
    max_inflight_messages=4,
    max_inflight_bytes=200,
    max_uncommitted_bytes=2000,
    promote_lag=20,
)


class Disk:
    """A `raftish.core.log.LogView` whose durable state is `base` and `entries`. Writes stay pending until a flush."""

    def __init__(self, first_membership):
        self.base_membership = first_membership
        self.hard_state = HardState(0, None)
        self.base = self.base_term = 0
        self.entries = []
        self.pending = []
        self.flushing = 0
        self.wants_flush = False

    @property
    def first_index(self):
        return self.base + 1

    @property
    def last(self):
        return self.base + len(self.entries)

    last_index = last

    def term_at(self, index):
        if self.base < index <= self.base + len(self.entries):
            return self.entries[index - self.base - 1].term
        return self.base_term if index == self.base else None

    def read(self, first, last, max_bytes):
        found, size = [], 0
        for entry in self.entries[first - self.base - 1 : last - self.base]:
            size += len(entry.payload)
            if found and size > max_bytes:
                break
            found.append(entry)
        return found

    def apply(self, output, entries=None):
        if output.hard_state is not None:
            self.hard_state = output.hard_state
        if output.truncate_from is not None:
            del self.entries[output.truncate_from - self.base - 1 :]
        self.entries.extend(output.entries if entries is None else entries)

    def settle(self, count):
        for output in self.pending[:count]:
            self.apply(output)
        last_seq = self.pending[count - 1].seq
        del self.pending[:count]
        return last_seq

    def crash(self, rng):
        """Keep a random prefix of the unflushed writes."""
        survived = rng.randrange(len(self.pending) + 1)
        for output in self.pending[:survived]:
            self.apply(output)
        if survived < len(self.pending) and rng.random() < 0.5:
            output = self.pending[survived]
            self.apply(output, output.entries[: rng.randrange(len(output.entries) + 1)])
        self.pending.clear()
        self.flushing = 0

    def kill(self):
        """The page cache survives, and the next start flushes it."""
        if self.pending:
            self.settle(len(self.pending))
        self.flushing = 0

    def known_members(self):
        known = [(self.base, self.base_membership)]
        known += [(e.index, decode(e.payload)) for e in self.entries if e.kind is Kind.MEMBERSHIP]
        return known

    def compact(self, index):
        if index > self.base:
            for entry in self.entries[: index - self.base]:
                if entry.kind is Kind.MEMBERSHIP:
                    self.base_membership = decode(entry.payload)
            self.base_term = self.term_at(index)
            del self.entries[: index - self.base]
            self.base = index

    def install(self, request):
        self.base, self.base_term = request.index, request.index_term
        self.base_membership = request.membership
        self.entries = []
        self.pending.clear()


class View:
    def __init__(self, disk):
        self._disk = disk

    first_index = property(lambda self: self._disk.base + 1)
    last_index = property(lambda self: self._disk.last)

    def term_at(self, index):
        return self._disk.term_at(index)

    def entries(self, first, last, max_bytes):
        return self._disk.read(first, last, max_bytes)


class Node:
    def __init__(self, name, disk, rng):
        self.name = name
        self.disk = disk
        self.rate = 1 + rng.random() * CLOCK_DRIFT
        self.offset = rng.randrange(10_000)
        self.raft = None
        self.incarnation = 0
        self.liveness = None


class CoreSimulation(GroupSimulation):
    usual_flush_ms = 4.0
    checker_type = Checker

    def __init__(self, seed, voters, *, config=CONFIG, spare=1, jitter=1.0):
        super().__init__(seed, voters + spare)
        self.config = config
        self.jitter = jitter
        self._proposals = 0
        first = Membership(frozenset(range(1, voters + 1)))
        self.disks = {name: Disk(first) for name in self.names}
        self.nodes = {name: Node(name, self.disks[name], self.rng) for name in self.names}
        self.checker = self.checker_type(self.disks, config.election_timeout_ms, TICK_MS * (1 + CLOCK_DRIFT))
        self.receives_late = None
        self.starved = set()
        """Nodes that receive everything except appends."""
        self._contexts = 0
        self.trace = None
        for name in self.names:
            self.start(name)
        self.at(TICK_MS, self._tick)

    # Time.

    def clock(self, node):
        return node.offset + self.now * node.rate

    def _tick(self):
        self.at(TICK_MS, self._tick)
        for node in self.nodes.values():
            if self.is_running(node.name):
                now_ms = self.clock(node)
                if node.raft.tick(now_ms):
                    self.drain(node)
                self.checker.ticked(node.name, node.raft, now_ms)

    # Nodes.

    def start(self, name):
        self.boot(name)
        node = self.members[name] = self.nodes[name]
        node.incarnation += 1
        now_ms = self.clock(node)
        self.checker.restarted(name, now_ms)
        disk = node.disk
        node.raft = Raft(
            name,
            self.config,
            View(disk),
            disk.hard_state,
            disk.known_members(),
            lambda: self.rng.random() * self.jitter,
            now_ms,
            is_new=not disk.hard_state.term,
            liveness=node.liveness,
        )
        self.drain(node)

    def crash_disk(self, node, how, seed=0, keep="random"):
        disk = self.disks[node]
        if how == "power":
            disk.crash(self.rng)
            disk.hard_state = disk.hard_state.marked_suspect()
        else:
            disk.kill()

    def on_crash(self, name):
        self.nodes[name].raft = None
        self.checker.crashed(name)

    def drain(self, node):
        raft = node.raft
        output = raft.take_output()
        self.checker.output(node.name, raft, output, self.clock(node))
        if output.seq:
            node.disk.pending.append(output)
        if node.disk.pending and (output.flush or output.restore is not None):
            node.disk.wants_flush = True
            if not node.disk.flushing:
                self._flush(node)
        if output.restore is not None:
            self.processes[node.name].call_later(self.rng.random() * 60, self._restore, node, output.restore)
        for message in output.messages:
            self._send(message)

    def _flush(self, node):
        node.disk.flushing, node.disk.wants_flush = len(node.disk.pending), False
        self.processes[node.name].call_later(self.flush_delay_ms(node.name), self._flushed, node)

    def _flushed(self, node):
        disk = node.disk
        count, disk.flushing = min(disk.flushing, len(disk.pending)), 0
        if count:
            node.raft.persisted(disk.settle(count), self.clock(node))
        if disk.pending and disk.wants_flush:
            self._flush(node)
        self.drain(node)

    def _restore(self, node, request):
        if node.disk.pending:
            if not node.disk.flushing:
                self._flush(node)
            self.processes[node.name].call_later(5, self._restore, node, request)
        elif self.rng.random() < 0.2:
            node.raft.snapshot_failed(self.clock(node))
        else:
            node.disk.install(request)
            node.raft.snapshot_installed(self.clock(node))
            self.checker.restored(node.name)
            self.drain(node)

    # Links.

    def _send(self, message):
        if self.trace is not None:
            self.trace(message)
        if message.target not in self.starved or not isinstance(message, AppendRequest):
            deliver = self._deliver_late if message.target == self.receives_late else self._deliver
            self.carry((message.source, message.target), deliver, message)

    def _deliver_late(self, message):
        self.processes[message.target].call_later(60, self._deliver, message)

    def _deliver(self, message):
        node = self.nodes[message.target]
        now_ms = self.clock(node)
        self.checker.delivered(message, node.raft.term, now_ms)
        node.raft.step(message, now_ms)
        self.drain(node)

    # Clients.

    def leaders(self):
        return [node for node in self.nodes.values() if node.raft is not None and node.raft.is_leader]

    def use(self, node, action, *args, **options):
        """Call `action` on one node, and return whether the node accepted it."""
        try:
            getattr(node.raft, action)(*args, self.clock(node), **options)
        except (NotLeader, NotNow, ChangeRefused):
            return False
        finally:
            self.drain(node)
        return True

    def propose(self, node):
        count = self.rng.choice((1, 1, 2, 5))
        self._proposals += 1
        payloads = [b"%04d.%d" % (self._proposals, position) for position in range(count)]
        if self.rng.random() < 0.6:
            return self.use(node, "propose", payloads)
        # Like a transactional write: acknowledged by a barrier, and flushed later.
        taken = self.use(node, "propose", payloads, flush=False)
        self.read(node)
        self.at(LINGER_MS, self._lingered, node)
        return taken

    def _lingered(self, node):
        if node.raft is not None and node.raft.is_leader and node.raft.leadership.flush():
            self.drain(node)

    def read(self, node):
        self._contexts += 1
        self.checker.read_asked(self._contexts, node.raft.log.last_index)
        if not self.use(node, "barrier", self._contexts):
            self.checker.read_floors.pop(self._contexts, None)

    def change_members(self, node):
        if changes := self.membership_changes(node.raft.membership):
            self.use(node, "change_members", self.rng.choice(changes))

    def compact(self, node):
        disk = node.disk
        if not disk.pending and node.raft.following.restoring is None:
            disk.compact(min(node.raft.commit, disk.last))
            self.checker.logs[node.name] = type(self.checker.logs[node.name])(disk)

    # A whole run.

    def _act(self):
        rng = self.rng
        self.at(rng.random() * 14, self._act)
        leaders = [node for node in self.leaders() if self.is_running(node.name)]
        if not leaders:
            return
        node = rng.choice(leaders)
        draw = rng.random()
        if draw < 0.50:
            self.propose(node)
        elif draw < 0.85:
            self.read(node)
        elif draw < 0.92:
            self.change_members(node)
        elif draw < 0.96:
            self.use(node, "transfer", rng.choice(list(self.nodes)))
        else:
            up = [n for n in self.nodes.values() if self.is_running(n.name)]
            self.compact(rng.choice(up))

    def start_clients(self):
        self.at(0, self._act)

    def check_at_rest(self):
        self.checker.all_kept([node.name for node in self._members()])

    def live_with_stale_leaders(self, duration_ms):
        """Isolate, pause and replace leaders while sending reads to every node that believes it leads."""
        self.delay_ms = 1.0
        for node in self.nodes.values():
            self.flush_ms[node.name] = 0.5
            node.rate = self.rng.choice((1.0, 1 + CLOCK_DRIFT))
        self.at(0, self._read_everywhere)
        self.at(120 + self.rng.random() * 100, self._make_stale)
        self.run(duration_ms)

    def live_with_power_cuts(self, duration_ms):
        """Slow disks, quick elections and frequent power cuts, so that replicated entries do get lost."""
        self.loss, self.duplication, self.delay_ms = 0.02, 0.3, 3.0
        for node in self.nodes.values():
            self.flush_ms[node.name] = 10
        self.at(0, self._act)
        self.at(250, self._cut_power)
        self.run(duration_ms)

    def _cut_power(self):
        """Let one follower fall behind, so that only unflushed copies of the latest entries exist; then cut power."""
        rng = self.rng
        self.at(300 + rng.random() * 200, self._cut_power)
        self.cut.clear()
        self.starved.clear()
        leaders = self.leaders()
        if not leaders:
            return
        leader = leaders[-1].name
        lagging, follower = rng.sample([name for name in self.nodes if name != leader], 2)
        self.starved.add(lagging)
        cut_ms = 10 + rng.random() * 40
        for name in rng.choice(([follower], [follower], [leader], [leader, follower])):
            self.at(cut_ms, partial(self.crash, name, power_cut=rng.random() < 0.9))
            self.at(cut_ms + rng.random() * 10, self.restart, name)
        if rng.random() < 0.7:
            self.at(cut_ms, self.starved.add, follower)
        self.at(cut_ms + rng.random() * 70, self._isolate, leader)

    def _isolate(self, name):
        self._cut_off(name)
        self.starved.clear()
        self.at(150 + self.rng.random() * 150, self.cut.clear)

    def _read_everywhere(self):
        self.at(3, self._read_everywhere)
        leaders = [node for node in self.leaders() if self.is_running(node.name)]
        for node in leaders:
            self.read(node)
        if leaders and self.rng.random() < 0.4:
            self.propose(max(leaders, key=lambda node: node.raft.term))

    def _make_stale(self):
        rng = self.rng
        self.at(200 + rng.random() * 100, self._make_stale)
        self.cut.clear()
        self.receives_late = None
        self.delay_ms = 1.0
        leaders = self.leaders()
        if not leaders:
            return
        node = rng.choice(leaders)
        others = [name for name in self.nodes if name != node.name]
        draw = rng.random()
        if draw < 0.2:
            self._cut_off(node.name)
        elif draw < 0.35:
            self.receives_late = node.name
            self.at(40 + rng.random() * 40, self._cut_off, node.name)
        elif draw < 0.45:
            self.cut |= {(other, node.name) for other in others}
        elif draw < 0.6:
            self.pause(node.name, 60 + rng.random() * 60)
        elif draw < 0.8:
            # TimeoutNow arrives late, and the old leader receives no messages.
            self.delay_ms = rng.choice((1, 150))
            self.use(node, "transfer", rng.choice(others))
            self.at(rng.random() * 120, self._cut_off, node.name)
        else:
            for name in rng.sample(others, len(others) - rng.randrange(2)):
                self.crash(name)
                self.at(rng.random() * 5, self.restart, name)
            self._cut_off(node.name)

    def _cut_off(self, name):
        self.delay_ms = 1.0
        self.isolate(name)

    def _members(self):
        latest = max(
            (node for node in self.nodes.values()), key=lambda node: (node.raft.term, node.raft.is_leader)
        )
        return [self.nodes[name] for name in latest.raft.membership]

    def is_whole(self):
        """Return whether all members follow one leader and hold all committed entries, including one since the
        faults ended.
        """
        members = self._members()
        leading = [node for node in members if node.raft.is_leader]
        if len(leading) != 1:
            return False
        raft = leading[0].raft
        if raft.log.term_at(raft.commit) != raft.term:
            return False
        target = len(self.checker.committed) - 1
        return all(
            node.raft.term == raft.term and node.raft.commit >= target and node.disk.last >= target
            for node in members
        )
