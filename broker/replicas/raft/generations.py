"""Detects a data directory that was restored from an older copy. See docs/raft.md, "Rebuilding lost state".

A data directory has a generation, which rises at every start and every `INTERVAL_MS` while the node takes part in
replication. Heartbeats announce it once it is durable, and every node stores the highest generation that it has seen
for each peer. A node is stale if a peer has seen a higher generation, from an earlier process, than the one that
this process found on its disk.
The numbers are part of the `LossRecord`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from broker.metadata.fatal import Fatal
from broker.peers.membership import GenerationReport
from broker.replicas.raft.loss_record import INTERVAL_MS, LossRecord
from storage.io.clock import Scheduler

MAX_PEERS: Final = 220
"""Their generations fit into one block of the record."""


class Generations:
    """This node's generation, and those of its peers. Create it before `LossRecord.begin`.

    Args:
        process_id: A random number that identifies this process.
        is_new: The node has never joined a cluster with this data directory, so the directory cannot be stale.
        on_stale: Called with the reason. It must mark the node's state as lost, durably, or raise.

    Attributes:
        is_active: Set by the owner when the node's Raft state may have changed. An idle node writes nothing.
    """

    def __init__(
        self,
        node_id: int,
        record: LossRecord,
        scheduler: Scheduler,
        process_id: int,
        *,
        is_new: bool,
        on_stale: Callable[[str], None],
    ) -> None:
        self.is_active = False
        self._node_id = node_id
        self._loss_record = record
        self._scheduler = scheduler
        self._process_id = process_id
        self._is_new = is_new
        self._on_stale = on_stale
        self._checked_by: set[int] = set()
        self._processes: dict[int, int] = {}
        """The process id in each peer's latest report."""
        self._found = record.content.generation
        self._generation = self._found + 1
        """The latest durable generation."""
        self._peers = record.content.peers
        """(process id, generation) of each peer, in the order of their latest reports."""
        self._peers_changed = False
        self._due_ms = scheduler.monotonic_ms() + INTERVAL_MS
        self._retry_ms = 0

    def _advance_now(self, generation: int) -> None:
        self._loss_record.content.generation = generation
        self._loss_record.store()
        self._generation = generation

    def tick(self) -> None:
        """Store this node's next generation if it is due, and those of its peers at once, in the background."""
        now_ms = self._scheduler.monotonic_ms()
        advances = self.is_active and now_ms >= self._due_ms
        record = self._loss_record
        if record.is_storing or now_ms < self._retry_ms or not (advances or self._peers_changed):
            return
        record.content.generation += advances
        self._peers_changed = False
        if advances:
            self.is_active, self._due_ms = False, now_ms + INTERVAL_MS
        record.start_store(partial(self._stored, record.content.generation))

    def _stored(self, generation: int, is_durable: bool) -> None:
        if not is_durable:
            # The announced generation stays valid, so only the detection of stale copies is delayed.
            self._peers_changed = True
            self._retry_ms = self._scheduler.monotonic_ms() + INTERVAL_MS
        elif generation == self._loss_record.content.generation:
            self._generation = generation

    def report(self) -> GenerationReport:
        """Return the part of this node's heartbeat that its peers pass to `on_report`."""
        return GenerationReport(self._process_id, self._found, self._generation, self._peers)

    def on_report(self, peer: int, report: GenerationReport | None) -> bool:
        """Check this node against a peer's report, and record the peer's generation.

        Returns:
            Whether the peer has restarted, and so waits for a report from this node.

        Raises:
            OSError: This node is stale, and its new generation cannot be stored.
        """
        if report is None:
            self._checked_by.add(peer)
            return False
        process_id, generation = report.peers.get(self._node_id, (self._process_id, 0))
        if process_id != self._process_id and generation > self._found:
            if not self._is_new:
                self._report_stale(peer, generation)
            self._advance_now(max(generation, self._generation) + 1)
            self._found = generation
        self._checked_by.add(peer)
        self._record(peer, report)
        is_new_process = self._processes.get(peer) != report.process_id
        self._processes[peer] = report.process_id
        return is_new_process and report.found > 0

    def _report_stale(self, peer: int, generation: int) -> None:
        try:
            self._on_stale(
                f"the data directory is an older copy: it is of generation {self._found}, "
                f"and node {peer} has seen generation {generation}"
            )
        except (OSError, Fatal):
            # The node stops. Its restarts must not add up to the generation that the peer has seen.
            self._advance_now(self._found)
            raise

    def _record(self, peer: int, report: GenerationReport) -> None:
        if peer in self._peers:
            self._peers[peer] = self._peers.pop(peer)
        process_id, generation = self._peers.get(peer, (report.process_id, 0))
        is_same_process = process_id == report.process_id
        # A stale peer changes nothing here until it has marked its state as lost and raised `found`.
        if report.current > generation and (is_same_process or report.found >= generation):
            self._peers[peer] = (report.process_id, report.current)
            self._peers_changed = True
            if len(self._peers) > MAX_PEERS:
                # The one that has been silent longest has probably been removed.
                del self._peers[next(iter(self._peers))]

    def is_checked_by(self, peer: int) -> bool:
        """Whether this node may accept Raft messages from `peer`, which might otherwise know it to be stale."""
        return self._is_new or peer in self._checked_by
