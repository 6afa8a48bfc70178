"""Adds retention to `range_world.World`: replicas delete old segments, and lagging ones fetch the leader's.

The log starts stand in for committed metadata, which each node learns after its own delay.
"""

from __future__ import annotations

from functools import partial

from broker.peers.transfer import FetchFailed
from broker.replicas.raft.range_group import RangeGroup
from broker.replicas.raft.refill import Refills
from raftish.core.entries import Entry
from raftish.core.messages import PeerPayload
from raftish.tasks import TaskScope
from storage.log.replicated.install_snapshot import is_taking_over
from storage.log.replicated.log_start import SegmentDeleter
from storage.recovery.check import check_directory
from storage.segment.numbering import NORMAL
from storage.segment.payloads import Batch, decode
from storage.segment.producers import ProducerBudget, ProducerStates
from tests.simulation.raft.checker import require
from tests.simulation.raft.range_world import FOLDER, GROUP, PARTITIONS, World, states
from tests.support.peer_messages import endpoint

CHUNK_BYTES = 900
AWAY_MS = 450


class RetentionWorld(World):
    def __init__(self, seed, voters=3, **more):
        self.starts = [0] * PARTITIONS
        super().__init__(seed, voters, **more)
        self.counts |= {
            "restores": 0,
            "begun": 0,
            "dropped": 0,
            "snapshot installations finished at startup": 0,
        }
        self._retain()

    # Retention.

    def _retain(self):
        """Advance the log starts as a leader does when a sealed segment has expired."""
        self.later(20 + self.rng.random() * 40, self._retain)
        leaders = self.leaders()
        if leaders and self.faulty:
            sealed = [one for one in leaders[0].replica.segments if one.state == "SEALED"]
            if len(sealed) > 1:
                for partition, end in self.rng.choice(sealed[-3:]).end_offsets().items():
                    self.starts[partition] = max(self.starts[partition], end)
        for node in self.nodes.values():
            self.later(self.rng.random() * 60, self._told, node)

    def _told(self, node):
        if not node.awake or node.clock.paused_until > self.now:
            return
        replica = node.replica
        for partition, start in enumerate(self.starts):
            log = replica.partition(partition)
            log.advance_log_start(min(start, log.high_watermark))
        self.counts["dropped"] += len(node.deleter.drop())
        base = replica.first_index - 1
        if base > node.device.base:
            node.device.compact(base)

    # Nodes.

    def range_group(self, node, replica):
        node.deleter = SegmentDeleter(node.disk, node.clock, replica)
        node.restore = None
        node.rpc = endpoint(node.name, node.clock, partial(self._transmit, node.name))
        node.refills = Refills(node.disk, node.clock, node.rpc, chunk_bytes=CHUNK_BYTES)
        node.refills.replicas[GROUP] = replica
        return RangeGroup(node.name, replica, partial(self._restore, node))

    def _restore(self, node, request, done):
        self.counts["begun"] += 1
        if self.faulty and self.rng.random() < 0.5:
            victim = self.nodes[request.source] if self.rng.random() < 0.2 else node
            self.later(self.rng.random() * 80, self._cut_shortly, victim)

        def replaced(replica):
            self.counts["restores"] += 1
            if self.faulty and self.rng.random() < 0.4:
                self.later(self.rng.random() * 20, self._cut_shortly, node)
            replica.writer._drop_child = self._counted(replica.writer._drop_child)
            node.deleter = SegmentDeleter(node.disk, node.clock, replica)
            for output in node.device.pending:
                # Hard states may still be unflushed, but the whole log was durable.
                output.truncate_from, output.entries = None, ()
            self._as_found(node, replica)
            node.range.replaced(replica)
            node.refills.replicas[GROUP] = replica
            self.checker.restored(node.name)
            self.checker.commit(node.name, replica.commit_index, node.raft.term, leads=False)

        async def install():
            try:
                await node.refills.install_snapshot(GROUP, node.deleter, request)
            except FetchFailed as error:
                done(error)
            else:
                replaced(self.open(node, node.clock)[0])
                done(None)

        node.restore = TaskScope().spawn(install())
        self._look_on(node, node.restore)

    def _look_on(self, node, restore):
        """Poll a snapshot install and sometimes cut the power during the short window in which files are swapped."""
        if self.faulty and not restore.is_done and node.restore is restore:
            if is_taking_over(node.disk, FOLDER) and self.rng.random() < 0.2:
                self._cut_shortly(node, "all")
            self.later(1, self._look_on, node, restore)

    def _cut_shortly(self, node, keep="random"):
        self.power_cut(node, keep)
        self.later(self.rng.random() * 100, self.restart, node)

    def open(self, node, scheduler):
        node.was_named = is_taking_over(node.disk, FOLDER)
        for finding in check_directory(node.disk, FOLDER):
            require(not finding.damaged, "recovery reports a crash as corruption:", finding)
        return super().open(node, scheduler)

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

    # Links.

    def _transmit(self, source, target, payload):
        self.send(source, target, PeerPayload(source, target, 0, payload))

    def _deliver(self, node, message):
        if isinstance(message, PeerPayload):
            node.rpc.receive(message.source, message.payload)
        else:
            super()._deliver(node, message)

    def check_against_files(self, node):
        # A snapshot installation closes the deleter before it switches the files.
        if node.deleter.is_idle:
            super().check_against_files(node)

    def _fault(self):
        if self.faulty and self.rng.random() < 0.4:
            node = self.rng.choice(list(self.nodes.values()))
            self.power_cut(node)
            self.later(AWAY_MS * (0.3 + self.rng.random()), self.restart, node)
        super()._fault()

    # Final checks.

    def check_at_rest(self):
        self.checker.all_kept(list(self.nodes))
        committed = [known[0] for known in self.checker.committed[1:]]
        for node in self.nodes.values():
            device, replica = node.device, node.replica
            require(device.entries == committed[device.base :], node.name, "has another log")
            require(replica.last_index == len(committed), node.name, "ends at", replica.last_index)
            self.check_against_files(node)
            for partition in range(PARTITIONS):
                log = replica.partition(partition)
                ends, epochs, producers = rebuilt(committed, partition, replica.first_index)
                require(log.high_watermark == log.end_offset == ends, node.name, "ends at", log.end_offset)
                require(states(log.producers) == states(producers), node.name, "has other producers")
                require(log.epochs == epochs, node.name, "has leader epochs", log.epochs, "not", epochs)
                require(log.log_start_offset <= self.starts[partition], node.name, "hides too much")
                self.read(node, partition, whole=True)
        for client in self.clients:
            check_client(client, committed)
        require(
            len({node.replica.active.segment_id for node in self.nodes.values()}) == 1,
            "rolls differ",
        )
        for node in self.nodes.values():
            # Fetched segments must be durable too.
            self.power_cut(node, self.rng.choice(("none", "sectors")))
            self.restart(node)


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


def check_client(client, committed):
    for partition in range(PARTITIONS):
        mine = {}
        expected = 0
        for _, header in batches_of(committed, partition):
            if header.producer_id == client.producer_id:
                require(header.base_sequence == expected, "duplicated or lost:", header, "not", expected)
                expected += header.record_count
                mine[header.base_sequence] = (header.base_offset, header.last_offset)
        for at, sequence, base, last in client.acknowledged:
            if at == partition:
                require(mine.get(sequence) == (base, last), "acknowledged and lost:", sequence, base)
