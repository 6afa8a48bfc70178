"""Simulates a metadata Raft group and its clients in virtual time, with seeded network, disk and process faults."""

from __future__ import annotations

import contextlib

from broker.metadata.data_directory import make_dir_durable
from broker.replicas.raft.hard_states import HardStateTable
from broker.replicas.raft.metadata_group import METADATA_GROUP, MetadataGroup
from broker.replicas.raft.metadata_log import MetadataLog, replay
from broker.replicas.raft.refill import Refills
from raftish.core.config import Config
from raftish.core.membership import ChangeRefused, Membership
from raftish.core.raft import NotLeader, NotNow
from raftish.host.group import GroupFailed
from tests.simulation.raft.group import GroupSimulation, HostedNode
from tests.simulation.raft.metadata_checker import Checker, Watcher, require
from tests.support.sim.disk import SimDisk
from txn.store import (
    Conflict,
    Delete,
    Options,
    OutcomeUnknown,
    Put,
    StoreFailed,
)

RAFT = Config(
    election_timeout_ms=100,
    heartbeat_ms=25,
    retry_ms=60,
    max_message_bytes=600,
    max_inflight_messages=4,
    max_uncommitted_bytes=6000,
    promote_lag=30,
)
OPTIONS = Options(
    snapshot_log_bytes=1000,
    snapshot_step_records=5,
    snapshot_step_bytes=300,
    snapshot_pause_ms=3,
)
KEYS = [f"/i/{n}" for n in range(5)] + [f"/k/{n}" for n in range(5)]
FIRST = "meta"


class Node(HostedNode):
    """One incarnation of a node, from start to crash."""

    def __init__(self, world, name, disk, process):
        self.world = world
        self.watchers = []
        self.restores = 0
        make_dir_durable(disk, FIRST)
        hard_states = HardStateTable(disk, process, f"{FIRST}/hard-states")
        if METADATA_GROUP not in hard_states:
            hard_states.add(METADATA_GROUP, 0)
        super().__init__(world, name, RAFT, hard_states)
        self.refills = Refills(disk, process, self.rpc, chunk_bytes=6000)
        self.meta = MetadataGroup(
            MetadataLog(name, disk, process),
            process,
            self.refills,
            on_lead=lambda store, term: None,
            on_follow=lambda: None,
            fatal=self._fatal,
            options=OPTIONS,
        )
        self.spy()
        self.meta.join(self.host, hard_states.state(METADATA_GROUP), world.first)
        self.raft = self.meta.group.raft
        self.watchers.append(Watcher(world.checker, name, self.meta, "/k/"))

    def spy(self):
        meta, checker = self.meta, self.world.checker
        committed_to, reported = meta.committed_to, 0
        restore = meta.replicated.restore
        taken_back = meta.replicated._state.undo
        begin = meta._write_snapshot
        switch = self.refills._switch
        trim = meta.log._trim

        def begun(*args):
            self.world.hazard(self, 0.06, 15)
            checker.counts["snapshots"] += 1
            return begin(*args)

        def taken(*args):
            self.world.hazard(self, 0.15, 8)
            return switch(*args)

        def spied(index):
            nonlocal reported
            for one in range(max(reported + 1, meta.log.first_index), index + 1):
                checker.committed(self.name, *meta.log.entries(one, one, 1))
            reported = index
            committed_to(index)
            self.check()

        def restored(image):
            self.restores += 1
            checker.counts["restores"] += 1
            restore(image)
            self.check()

        def trimmed():
            """The sealed segments must be enough to rebuild the store."""
            trim()
            if sealed := [one for one in meta.log.replica.segments if one.state == "SEALED"]:
                image, _ = replay(sealed, sealed[-1].numbering.last_index)
                checker.state(self.name, image.lsn, image.records)

        def undone(batches, *args):
            checker.counts["rolled back"] += len(batches)
            taken_back(batches, *args)

        meta.committed_to, meta.replicated.restore, meta.replicated._state.undo = spied, restored, undone
        meta._write_snapshot, self.refills._switch = begun, taken
        meta.log._trim = trimmed

    def check(self):
        """Check that the node's state equals its committed state whenever nothing is uncommitted."""
        replicated = self.meta.replicated
        if replicated.view.lsn <= replicated.applied_lsn:
            contents = {key: tuple(record) for key, record in replicated.view.scan("")}
            self.world.checker.state(self.name, replicated.applied_lsn, contents)

    def _fatal(self, error):
        require(False, "node", self.name, "failed:", repr(error))


class MetadataSimulation(GroupSimulation):
    usual_flush_ms = 2.0
    longest_downtimes_ms = (80, 400)
    """Sometimes long enough for the other nodes to trim their logs past this one."""
    recovery_ms = 4000

    def __init__(self, seed, voters, *, spare=1):
        super().__init__(seed, voters + spare)
        self.checker = Checker()
        self.checker.node_restores = lambda name: self.members[name].restores if name in self.members else 0
        self.first = Membership(frozenset(range(1, voters + 1)))
        self.values = 0
        for name in self.names:
            self.disks[name] = SimDisk(flush_delay_ms=lambda path, name=name: self.flush_delay_ms(name))
            self.start(name)

    def start(self, name):
        self.members[name] = Node(self, name, self.disks[name], self.boot(name))

    def up(self):
        return [node for name, node in self.members.items() if self.is_running(name)]

    def leaders(self):
        return [node for node in self.up() if node.meta.store is not node.meta.view]

    # Clients.

    def start_clients(self):
        self.at(0, self.act)

    def act(self):
        rng = self.rng
        if not self.faulty:
            return
        self.scheduler.call_later(rng.random() * 7, self.act)
        up = self.up()
        if not up:
            return
        node = rng.choice(self.leaders() or up) if rng.random() < 0.95 else rng.choice(up)
        draw = rng.random()
        if draw < 0.72:
            for _ in range(rng.choice((1, 1, 2, 4))):
                self.write(node)
        elif draw < 0.86:
            self.read(node)
        elif draw < 0.92:
            self.watch(rng.choice(up))
        elif draw < 0.95:
            self.use(node, lambda group: group.transfer(rng.choice(self.names)))
        elif draw < 0.99:
            self.change_members(node)
        elif node.watchers:
            node.watchers.pop(rng.randrange(len(node.watchers))).watch.cancel()

    def some_ops(self, store):
        rng = self.rng
        ops = []
        keys = set()
        for _ in range(rng.choice((1, 1, 2, 3))):
            key = rng.choice(KEYS)
            if rng.random() < 0.25:
                key = next((key for key, _ in store.scan("/q/", limit=1)), key)
            if key in keys:
                continue
            keys.add(key)
            record = store.get(key)
            actual = record.version if record is not None else 0
            expect = rng.choice((actual, actual, -1))
            self.values += 1
            value = rng.choice(
                ({"n": rng.randrange(4), "v": self.values}, self.values, "x" * rng.randrange(60))
            )
            draw = rng.random()
            if draw < 0.55:
                ops.append(Put(key, value, expect))
            elif draw < 0.75:
                ops.append(Delete(key, expect))
            else:
                ops.append(Put(f"/q/{self.values}", self.values))
        return ops

    def write(self, node):
        store = node.meta.store
        ops = self.some_ops(store)
        term = node.meta.group.raft.term
        before = store.lsn
        try:
            applied = store.apply(ops)
        except (Conflict, StoreFailed):
            require(store.lsn == before, "a refused batch changed the state")
            return
        if applied.lsn == before:
            return
        batch = self.checker.asked(ops, applied, term)

        def done(error):
            kinds = {type(None): "durable", OutcomeUnknown: "unknown"}
            require(type(error) in kinds, "who waits is told", repr(error))
            self.checker.told(batch, kinds[type(error)])

        if self.rng.random() < 0.9:
            store.when_durable(applied.lsn, done)

    def read(self, node):
        key = self.rng.choice(KEYS)
        floor = self.checker.floor
        record = node.meta.store.get(key)
        node.meta.confirm(lambda error: self.checker.read(key, record, floor) if error is None else None)

    def watch(self, node):
        prefix = self.rng.choice(("", "/i/", self.rng.choice(("/", "/k/", "/q/")), self.rng.choice(KEYS)))
        node.watchers.append(Watcher(self.checker, node.name, node.meta, prefix))

    def use(self, node, action):
        with contextlib.suppress(NotLeader, NotNow, ChangeRefused, GroupFailed):
            action(node.meta.group)

    def change_members(self, node):
        if changes := self.membership_changes(node.raft.membership):
            change = self.rng.choice(changes)
            self.use(node, lambda group: group.change_members(change))

    # Faults.

    def hazard(self, node, probability, within_ms):
        """With the given probability, cut the node's power soon after a critical step."""
        if self.rng.random() < probability:
            self.at(self.rng.random() * within_ms, lambda: self.crash_briefly(node.name, 50, power_cut=True))

    def is_whole(self):
        leaders = self.leaders()
        if len(leaders) != 1:
            return False
        group = leaders[0].meta.group
        members = [self.members[name].meta for name in group.raft.membership]
        last = group.raft.log.last_index
        return group.raft.commit == last and all(
            meta.replicated.applied_lsn == last and meta.group.leader == leaders[0].name for meta in members
        )

    def check_at_rest(self):
        self.scheduler.run_ready()
        for node in self.members.values():
            node.check()
            for watcher in node.watchers:
                watcher.finish()
        self.checker.finish()
