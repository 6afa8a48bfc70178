"""Adds retention to `RangeSimulation`: replicas delete old segments, and lagging ones fetch the leader's.

The log starts stand in for committed metadata, which each node learns after its own delay.
"""

from __future__ import annotations

from functools import partial

from broker.peers.transfer import FetchFailed
from broker.replicas.raft.range_group import RangeGroup
from broker.replicas.raft.refill import Refills
from raftish.tasks import TaskScope
from storage.log.replicated.install_snapshot import is_taking_over
from storage.log.replicated.log_start import SegmentDeleter
from tests.simulation.raft.ranges import FOLDER, GROUP, RangeSimulation

CHUNK_BYTES = 900
LONGEST_DOWNTIME_MS = 700


class RetentionSimulation(RangeSimulation):
    def __init__(self, seed, voters=3, **more):
        super().__init__(seed, voters, **more)
        self._retain()

    # Retention.

    def _retain(self):
        """Advance the log starts as a leader does when a sealed segment has expired."""
        self.at(20 + self.rng.random() * 40, self._retain)
        leaders = self.leaders()
        if leaders and self.faulty:
            sealed = [one for one in leaders[0].replica.segments if one.state == "SEALED"]
            if len(sealed) > 1:
                for partition, end in self.rng.choice(sealed[-3:]).end_offsets().items():
                    self.starts[partition] = max(self.starts[partition], end)
        for node in self.members.values():
            node.clock.call_later(self.rng.random() * 60, self._told, node)

    def _told(self, node):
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
        node.refills = Refills(node.disk, node.clock, node.rpc, chunk_bytes=CHUNK_BYTES)
        node.refills.replicas[GROUP] = replica
        return RangeGroup(node.name, replica, partial(self._restore, node))

    def _restore(self, node, request, done):
        self.counts["begun"] += 1
        if self.faulty and self.rng.random() < 0.5:
            victim = request.source if self.rng.random() < 0.2 else node.name
            self.at(self.rng.random() * 80, self._cut_shortly, victim)

        def replaced(replica):
            self.counts["restores"] += 1
            if self.faulty and self.rng.random() < 0.4:
                self.at(self.rng.random() * 20, self._cut_shortly, node.name)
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
                self._cut_shortly(node.name, "all")
            node.clock.call_later(1, self._look_on, node, restore)

    def _cut_shortly(self, name, keep="random"):
        self.crash_briefly(name, 100, power_cut=True, keep=keep)

    def is_whole(self):
        return super().is_whole() and all(node.deleter.is_idle for node in self.members.values())

    def check_against_files(self, node):
        # A snapshot installation closes the deleter before it switches the files.
        if node.deleter.is_idle:
            super().check_against_files(node)

    def _fault(self):
        if self.rng.random() < 0.4:
            self.crash_briefly(self.rng.choice(self.names), LONGEST_DOWNTIME_MS, power_cut=True)
        super()._fault()
