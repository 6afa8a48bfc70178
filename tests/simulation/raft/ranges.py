"""Simulates a Raft group whose log is a real range on a simulated disk, with clients, power cuts and partitions.

A run is in virtual time and determined by its seed. The world tracks every acknowledged batch, every byte that was
readable below a high watermark, and what each disk must hold. `Checker` checks Raft's invariants, and `_recovered`
describes what a power cut may leave.
"""

from __future__ import annotations

import uuid
from collections import Counter

from broker.replicas.raft.range_group import RangeGroup
from raftish.core import membership as members
from raftish.core.config import Config
from raftish.core.entries import Entry, HardState
from raftish.core.membership import Change, ChangeRefused, Membership, Step
from raftish.core.messages import PeerPayload
from raftish.core.outbox import Output
from raftish.core.raft import NotLeader, NotNow
from raftish.host.group import GroupFailed
from storage.log.replicated.install_snapshot import is_taking_over
from storage.recovery.check import check_directory
from storage.recovery.replica_recovery import ReplicaRecovery, create_replica, open_replica
from storage.segment.cache import SegmentCache
from storage.segment.layout import LogConfig, RangeHooks, RangeIdentity
from storage.segment.numbering import NORMAL
from storage.segment.payloads import Batch, decode
from storage.segment.producers import ProducerBudget, ProducerStates
from tests.simulation.raft.checker import Checker, require
from tests.simulation.raft.core import Disk as Device
from tests.simulation.raft.group import GroupSimulation, HostedNode
from tests.support.file_log import FileHardStates
from tests.support.sim.disk import SimDisk
from wire.errors import ErrorCode, KafkaError
from wire.records.batch import TRANSACTIONAL_BIT, parse_header, validate_produced
from wire.records.encoding import Record, build_batch

TOPIC = uuid.UUID("6f0c1b5e-0000-4000-8000-0000000000bb")
FOLDER = "topics/t/0"
PARTITIONS = 3
LIMITS = Config(
    election_timeout_ms=100,
    heartbeat_ms=25,
    retry_ms=60,
    max_message_bytes=600,
    max_inflight_messages=4,
    max_inflight_bytes=3000,
    max_uncommitted_bytes=4000,
)
LOG = LogConfig(
    segment_bytes=2500,
    run_bytes=300,
    preallocate_first_bytes=512,
    preallocate_max_bytes=2048,
    checkpoint_bytes=700,
    close_checkpoint_bytes=300,
    footer_step_bytes=256,
    max_batch_bytes=5000,
)
GROUP = 1
RETRY = {ErrorCode.not_leader_or_follower, ErrorCode.kafka_storage_error}


class Node(HostedNode):
    """One incarnation of a node, from start to crash."""

    def __init__(self, world, name):
        self.clock, self.disk, self.device = world.boot(name), world.disks[name], world.devices[name]
        hard_states = FileHardStates(self.disk, self.clock, "hard-states")
        super().__init__(world, name, LIMITS, hard_states)
        self.found_hard_state = hard_states.found.get(GROUP, HardState(0, None))
        self.deliveries = []

    def received(self, group, message):
        if not isinstance(message, PeerPayload):
            self.deliveries.append((message, self.raft.term, self.clock.monotonic_ms()))
        super().received(group, message)

    def received_beats(self, peer, incarnation, beats):
        for beat in beats:
            self.received(*beat)

    @property
    def replica(self):
        return self.range.replica

    @property
    def raft(self):
        return self.range.group.raft


class RangeSimulation(GroupSimulation):
    recovery_ms = 8000

    def __init__(self, seed, voters=3, *, log=LOG):
        super().__init__(seed, voters)
        self.log = log
        self.membership = Membership(frozenset(self.names))
        self.devices = {name: Device(self.membership) for name in self.names}
        """The state that was reported to each core as durable."""
        self.checker = Checker(self.devices, LIMITS.election_timeout_ms, 20)
        self.starts = [0] * PARTITIONS
        """The log start offsets. They stand in for committed metadata."""
        self.segment_ids = 1
        self.readable = [{} for _ in range(PARTITIONS)]
        """Per partition, base offset -> (end offset, bytes) of all that was ever below a high watermark."""
        self.clients = [Client(self, number) for number in range(6)]
        self.counts = Counter()
        for name in self.names:
            self.create(name)
        self._tick_reads()

    # Nodes.

    def allocate(self):
        self.segment_ids += 1
        return self.segment_ids

    def hooks(self):
        return RangeHooks(self.allocate)

    def create(self, name):
        made = []
        self.disks[name] = SimDisk(self.scheduler, flush_delay_ms=lambda path: self.flush_delay_ms(name))
        create_replica(
            self.disks[name],
            self.scheduler,
            lambda log, error: made.append(log),
            directory=FOLDER,
            topic_id=TOPIC,
            first=0,
            last=PARTITIONS - 1,
            segment_id=1,
            created_ms=1,
            members=members.encode(self.membership),
            hooks=self.hooks(),
            config=self.log,
        )
        self.scheduler.run_until(lambda: made)
        made[0].close()
        self.start(name)

    def open(self, node, scheduler):
        node.was_named = is_taking_over(node.disk, FOLDER)
        for finding in check_directory(node.disk, FOLDER):
            require(not finding.damaged, "recovery reports a crash as corruption:", finding)
        return open_replica(
            node.disk,
            scheduler,
            directory=FOLDER,
            topic_id=TOPIC,
            first=0,
            last=PARTITIONS - 1,
            hooks=self.hooks(),
            config=self.log,
            cache=SegmentCache(max_files=2, max_runs=40),
        )

    def start(self, name):
        node = self.members[name] = Node(self, name)
        clock, hard_state = node.clock, node.found_hard_state
        replica, _ = self.open(node, clock)
        replica.writer._drop_child = self._counted(replica.writer._drop_child)
        self._recovered(node, replica, hard_state)
        self.checker.restarted(node.name, clock.monotonic_ms())
        if replica.commit_index:
            self.checker.commit(node.name, replica.commit_index, hard_state.term, leads=False)
        node.range = self.range_group(node, replica)
        group = node.range.join(node.host, GROUP, hard_state)
        self._watch(node, group.raft)

    def range_group(self, node, replica):
        return RangeGroup(node.name, replica)

    def _counted(self, drop_child):
        def counted(rolled):
            self.counts["rolls undone"] += 1
            drop_child(rolled)

        return counted

    def _watch(self, node, raft):
        take_output, persisted, take_for_driver = raft.take_output, raft.persisted, raft.log.take_for_driver

        def taken():
            output = take_output()
            if output.truncate_from is not None:
                self.counts["truncations"] += 1
            self.checker.output(node.name, raft, output, node.clock.monotonic_ms())
            # Responses of this event-loop iteration may predate its last inputs.
            for delivery in node.deliveries:
                self.checker.delivered(*delivery)
            node.deliveries.clear()
            if output.seq:
                node.device.pending.append(output)
            return output

        def settled(seq, now_ms):
            pending = node.device.pending
            count = sum(output.seq <= seq for output in pending)
            if count:
                node.device.settle(count)
            persisted(seq, now_ms)

        def written_by_leader():
            entries = take_for_driver()
            output = Output(seq=raft.outbox._next_seq, entries=tuple(entries), commit=raft.commit)
            self.checker.output(node.name, raft, output, node.clock.monotonic_ms())
            node.device.pending.append(output)
            return entries

        raft.take_output, raft.persisted, raft.log.take_for_driver = taken, settled, written_by_leader

    def _as_found(self, node, replica):
        device = node.device
        found = []
        while (index := replica.first_index + len(found)) <= replica.last_index:
            found += [
                Entry(stored.term, stored.index, stored.kind, stored.payload)
                for stored in replica.chain.entries(index, replica.last_index, 500)
            ]
        device.base = replica.first_index - 1
        device.base_term = replica.chain.term_at(device.base)
        device.base_membership = dict(RangeGroup(node.name, replica).members_in_log())[device.base]
        device.entries = found
        return found

    def _recovered(self, node, replica, hard_state):
        """Check that the recovered log is a prefix of the log at some moment since the last flush."""
        device = node.device
        base = device.base
        states_ = [list(device.entries)]
        sure = len(device.entries)
        for output in device.pending:
            state = states_[-1]
            if output.truncate_from is not None:
                state = state[: output.truncate_from - base - 1]
                sure = min(sure, len(state))
            states_.append(state + list(output.entries))
        found = self._as_found(node, replica)
        device.pending.clear()
        device.hard_state = hard_state
        self.counts["recoveries"] += 1
        committed = self.checker.committed
        if node.was_named:
            self.counts["snapshot installations finished at startup"] += 1
            require(replica.commit_index == replica.last_index, node.name, "installed uncommitted entries")
        else:
            require(
                device.base <= base,
                node.name,
                "has lost the start of its log, up to",
                device.base,
                "not",
                base,
            )
            require(replica.last_index >= base + sure, node.name, "has lost entries", replica.last_index)
            kept = found[base - device.base :]
            require(
                any(kept == state[: len(kept)] for state in states_),
                node.name,
                "has a log that was never written:",
                [(entry.term, entry.index) for entry in kept][-8:],
            )
        sure_of = found if node.was_named else found[: base - device.base]
        for entry in sure_of:
            require(committed[entry.index][0] == entry, node.name, "has another entry at", entry.index)

    def on_crash(self, name):
        self.checker.crashed(name)

    def leaders(self):
        return [node for node in self.members.values() if node.replica.leads]

    # Readers.

    def _tick_reads(self):
        self.at(7, self._tick_reads)
        if node := self.members.get(self.rng.choice(self.names)):
            self.read(node, self.rng.randrange(PARTITIONS))

    def read(self, node, partition, *, whole=False):
        log = node.replica.partition(partition)
        high_watermark = log.high_watermark
        require(log.high_watermark <= log.end_offset, "a high watermark above the end")
        known = self.readable[partition]
        begin = log.log_start_offset
        offset = begin if whole else self.rng.randint(begin, high_watermark)
        result = node.replica.read(
            partition, offset, limit_offset=high_watermark, max_bytes=1 << 20 if whole else 700
        )
        self.counts["reads"] += 1
        at = None
        for batch in result.batches:
            require(at is None or batch.base_offset == at, "a gap before offset", batch.base_offset)
            at = batch.last_offset + 1
            said = (at, bytes(batch.data))
            require(
                known.setdefault(batch.base_offset, said) == said,
                node.name,
                "changes what was readable in",
                partition,
                "at",
                batch.base_offset,
            )
        if whole:
            require((at or begin) == high_watermark, "the log ends at", at, "not at", high_watermark)
        return result.batches

    # Checks against the files.

    def check_against_files(self, node):
        """Check that the replica's in-memory state equals the result of scanning its files."""
        replica = node.replica
        if replica._queue.batches or replica.state != "OPEN":
            return
        identity = RangeIdentity(FOLDER, TOPIC, 0, PARTITIONS - 1)
        scan = ReplicaRecovery(node.disk, identity, self.log, SegmentCache(), self.scheduler.now_ms())
        try:
            scan.scan_chain()
            self._compare(node, replica, scan)
        finally:
            scan.close()

    def _compare(self, node, replica, scan):
        mine = [(s.segment_id, s.numbering.first_index, s.numbering.last_index) for s in replica.segments]
        found = [
            (f.segment.segment_id, f.segment.numbering.first_index, f.segment.numbering.last_index)
            for f in scan.found
        ]
        require(mine == found, node.name, "has segments", mine, "its files", found)
        require(
            [s.numbering.terms for s in replica.segments] == [f.segment.numbering.terms for f in scan.found],
            node.name,
            "has other terms than its files",
        )
        for log, seen in zip(replica._partitions, scan.partitions, strict=True):
            require(log.end_offset == seen.end_offset, node.name, "ends at", log.end_offset, seen.end_offset)
            require(log.epochs == seen.epochs, node.name, "has leader epochs", log.epochs, seen.epochs)
            require(states(log.producers) == states(seen.producers), node.name, "has other producers")
            for one, other in zip(log.indexes, seen.indexes, strict=True):
                one.segment.load(one)
                other.segment.load(other)
                require(
                    (one.start_offset, one.end_offset, one.size_bytes, one.max_timestamp)
                    == (other.start_offset, other.end_offset, other.size_bytes, other.max_timestamp),
                    node.name,
                    "has another index",
                )

    # A whole run.

    def start_clients(self):
        for client in self.clients:
            self.at(self.rng.random() * 20, client.act)
        self.at(30, self._look)

    def is_whole(self):
        for node in self.members.values():
            require(node.range.group.failure is None, node.name, "failed:", node.range.group.failure)
        if any(not client.is_idle for client in self.clients) or len(self.leaders()) != 1:
            return False
        leader = self.leaders()[0]
        last = leader.replica.last_index
        return all(
            node.replica.last_index == last == node.replica.commit_index
            and not node.device.pending
            and node.replica.writer._sealer.state == "IDLE"
            and not node.replica.writer._rolled
            for node in self.members.values()
        )

    def committed_entries(self):
        return [known[0] for known in self.checker.committed[1:]]

    def check_at_rest(self):
        self.checker.all_kept(self.names)
        committed = self.committed_entries()
        for node in self.members.values():
            device, replica = node.device, node.replica
            require(device.entries == committed[device.base :], node.name, "has another log")
            require(replica.last_index == len(committed), node.name, "ends at", replica.last_index)
            self.check_against_files(node)
            for finding in check_directory(node.disk, FOLDER):
                require(finding.status == "ok", finding)
            for partition in range(PARTITIONS):
                log = replica.partition(partition)
                ends, epochs, producers = rebuilt(committed, partition, replica.first_index)
                require(log.high_watermark == log.end_offset == ends, node.name, "ends at", log.end_offset)
                require(states(log.producers) == states(producers), node.name, "has other producers")
                require(log.epochs == epochs, node.name, "has leader epochs", log.epochs, "not", epochs)
                require(log.log_start_offset <= self.starts[partition], node.name, "hides too much")
                found = [parse_header(one.data) for one in self.read(node, partition, whole=True)]
                wanted = [
                    one
                    for _, one in batches_of(committed, partition)
                    if one.last_offset >= log.log_start_offset
                ]
                require(found == wanted, node.name, "serves other batches than the committed ones")
        for client in self.clients:
            client.check(committed)
        chains = [
            [one.segment_id for one in reversed(node.replica.segments)] for node in self.members.values()
        ]
        require(all(len(set(ids)) == 1 for ids in zip(*chains, strict=False)), "rolls differ")
        for name in self.names:
            self.crash(name, keep=self.rng.choice(("none", "sectors")))
            self.start(name)

    def _look(self):
        if self.faulty:
            self.at(40, self._look)
            if node := self.members.get(self.rng.choice(self.names)):
                self.check_against_files(node)
                if node.raft.is_leader and self.rng.random() < 0.1:
                    self._change(node)

    def _change(self, node):
        """Add or remove an unreachable learner, to produce entries that belong to no partition."""
        group = node.range.group
        try:
            if self.rng.random() < 0.3:
                group.transfer(self.rng.choice(self.names))
            elif 99 in node.raft.membership:
                group.change_members(Change(Step.REMOVE, 99))
            else:
                group.change_members(Change(Step.ADD_LEARNER, 99))
        except (NotLeader, NotNow, ChangeRefused, GroupFailed):
            pass


class Client:
    """An idempotent producer with one batch in flight per partition, which it retries until acknowledged."""

    def __init__(self, world, number):
        self.world = world
        self.producer_id = 100 + number
        self.transactional = number % 3 == 0
        self.size = (20, 20, 20, 60, 200, 0)[number]
        self.sequences = [0] * PARTITIONS
        self.open = [None] * PARTITIONS
        """Per partition, the batch that is not acknowledged: (header, bytes, attempt)."""
        self.acknowledged = []
        """(partition, sequence, base offset, last offset)"""
        self.attempts = 0

    @property
    def is_idle(self):
        return not any(self.open)

    def act(self):
        world, rng = self.world, self.world.rng
        if world.faulty or not self.is_idle:
            world.at(2 + rng.random() * 12, self.act)
        leaders = world.leaders()
        if not leaders:
            return
        node = rng.choice(leaders)
        if not world.is_running(node.name):
            return
        for partition in range(PARTITIONS):
            if self.open[partition] is None:
                if not world.faulty or rng.random() < 0.5:
                    continue
                self.open[partition] = self._batch(partition)
            elif self.open[partition][2] > world.now:
                continue
            self._send(node, partition)

    def _batch(self, partition):
        count = self.world.rng.choice((1, 1, 2, 3))
        value = b"%d.%d" % (self.producer_id, self.sequences[partition])
        data = build_batch(
            [Record(None, value.ljust(self.size, b"x"), timestamp=1000) for _ in range(count)],
            attributes=TRANSACTIONAL_BIT if self.transactional else 0,
            producer_id=self.producer_id,
            producer_epoch=0,
            base_sequence=self.sequences[partition],
        )
        return [validate_produced(data), data, 0.0]

    def _send(self, node, partition):
        world = self.world
        batch = self.open[partition]
        header, data, _ = batch
        batch[2] = world.now + 150
        replica = node.replica
        try:
            appended = replica.append(partition, header, data, txn_seq=7 if self.transactional else 0)
        except KafkaError as error:
            require(error.code in RETRY, node.name, "answers", error)
            batch[2] = world.now + 5
            return

        def durable(error):
            if self.open[partition] is not batch:
                return
            if error is not None:
                batch[2] = 0.0
                return
            require(
                replica.partition(partition).high_watermark > appended.last_offset,
                node.name,
                "acknowledges what is above its high watermark",
            )
            self.open[partition] = None
            self.sequences[partition] += header.record_count
            self.acknowledged.append(
                (partition, header.base_sequence, appended.base_offset, appended.last_offset)
            )

        replica.when_durable(appended.lsn, durable)

    def check(self, committed):
        """Check that batches appear once and in order, and acknowledged ones at their reported offsets."""
        for partition in range(PARTITIONS):
            mine = {}
            expected = 0
            for _, header in batches_of(committed, partition):
                if header.producer_id == self.producer_id:
                    require(header.base_sequence == expected, "duplicated or lost:", header, "not", expected)
                    expected += header.record_count
                    mine[header.base_sequence] = (header.base_offset, header.last_offset)
            for at, sequence, base, last in self.acknowledged:
                if at == partition:
                    require(mine.get(sequence) == (base, last), "acknowledged and lost:", sequence, base)


def states(producers):
    return {key: (state.epoch, state.batches) for key, state in producers.states.items()}


def batches_of(committed, partition):
    for entry in committed:
        content = decode(entry.payload, entry.term) if entry.kind == NORMAL else None
        if isinstance(content, Batch) and content.partition == partition:
            yield entry, content.header


def rebuilt(committed, partition, first_index):
    """Return a partition's end offset, leader epochs from `first_index` on, and producers, derived from
    `committed`.
    """
    end = 0
    epochs = []
    producers = ProducerStates(ProducerBudget(1000, 1000))
    for entry, header in batches_of(committed, partition):
        require(header.base_offset == end, "a gap in what was committed")
        end = header.last_offset + 1
        if entry.index >= first_index and (not epochs or epochs[-1][0] != entry.term):
            epochs.append((entry.term, header.base_offset))
        if header.producer_id >= 0:
            producers.update(header, header.base_offset, 0)
    return end, epochs, producers
