"""Measures the write load of ranges at their leaders and collects it at the controller, for automatic splits and
merges.

A `LoadReport` lists only the loads that changed, so an idle range is reported once. A lost report must not make a busy
range look idle. The controller therefore asks for a full report after a gap in the sequence, and treats a node's loads
as unknown until its first full report and when the node is silent. No I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from broker.metadata.cluster_view import NO_NODE
from broker.metadata.layout_policy import Policy
from broker.peers.ranges import Load, LoadReport, ResendLoads
from broker.replicas.manager import ReplicaManager
from raftish.net.rpc import RpcEndpoint
from storage.io.clock import Periodic, Scheduler
from storage.log.replicated.replica import RangeReplica

POLICY: Final = Policy()
SMOOTHING: Final = 0.3
"""The weight of the newest sample in the moving average of a rate."""
CHANGE_RATIO: Final = 0.1
"""A rate is reported again when it has changed by more than this fraction and by more than `CHANGE_BYTES_PER_S`."""
CHANGE_BYTES_PER_S: Final = 10e3
IDLE_BYTES_PER_S: Final = 1e3
"""A lower rate is reported as 0."""
SMALL_BYTES: Final = 1 << 20
"""Above this size, a log's size is reported again when it has doubled or halved."""
SILENT_INTERVALS: Final = 3
"""A node's loads expire after this many intervals without a report."""


def is_worth_reporting(load: Load, reported: Load) -> bool:
    if load.bytes_per_s >= POLICY.busy_bytes_per_s:
        return True
    rate = abs(load.bytes_per_s - reported.bytes_per_s)
    if rate > max(CHANGE_RATIO * reported.bytes_per_s, CHANGE_BYTES_PER_S):
        return True
    if (load.bytes_per_s == 0) != (reported.bytes_per_s == 0):
        return True
    small, large = sorted((max(load.log_bytes, SMALL_BYTES), max(reported.log_bytes, SMALL_BYTES)))
    return large >= 2 * small


@dataclass(slots=True)
class _Measured:
    replica: RangeReplica
    written_bytes: int
    bytes_per_s: float = 0.0
    log_bytes: int = 0
    reported: Load | None = None


class LoadMeter:
    """Measures the ranges that one node leads. `incarnation` must differ between the node's processes."""

    def __init__(self, incarnation: int, interval_ms: int) -> None:
        self._incarnation = incarnation
        self._interval_ms = interval_ms
        self._sequence = 0
        self._measured: dict[int, _Measured] = {}
        self._active: dict[int, _Measured] = {}
        """Those of `_measured` that have changed since the last report, or whose rate has yet to decay to 0."""
        self._measured_at_ms = 0
        self._ended: set[int] = set()
        self._controller: int | None = None
        """The controller that has had a full report."""

    def measure(self, changed: Mapping[int, RangeReplica | None], now_ms: int) -> None:
        """Take a sample. Call once per interval.

        Args:
            changed: The ranges that may have changed since the last call, each with its replica if this node leads it.
            now_ms: The monotonic time.
        """
        seconds = max(now_ms - self._measured_at_ms, 1) / 1000
        self._measured_at_ms = now_ms
        for group, replica in changed.items():
            self._track(group, replica)
        for one in self._active.values():
            if one.replica.writer.written_bytes != one.written_bytes:
                rate = (one.replica.writer.written_bytes - one.written_bytes) / seconds
                one.bytes_per_s += SMOOTHING * (rate - one.bytes_per_s)
                one.written_bytes = one.replica.writer.written_bytes
                one.log_bytes = _size(one.replica)
            else:
                one.bytes_per_s *= 1 - SMOOTHING

    def _track(self, group: int, replica: RangeReplica | None) -> None:
        one = self._measured.pop(group, None)
        reported = one.reported if one is not None else None
        if replica is None:
            self._active.pop(group, None)
            if reported is not None:
                self._ended.add(group)
            return
        if one is None or one.replica is not replica:
            one = _Measured(
                replica, replica.writer.written_bytes, log_bytes=_size(replica), reported=reported
            )
        self._measured[group] = self._active[group] = one
        self._ended.discard(group)

    def report(self, controller: int) -> LoadReport:
        """Return the next report for node `controller`. A new controller gets a full one."""
        is_full = controller != self._controller
        self._controller = controller
        self._sequence += 1
        loads = {}
        for group, one in (self._measured if is_full else self._active).items():
            load = self._load(one)
            if is_full or one.reported is None or is_worth_reporting(load, one.reported):
                one.reported = load
                loads[group] = load
        self._active = {group: one for group, one in self._active.items() if one.bytes_per_s}
        ended, self._ended = sorted(self._ended), set()
        return LoadReport(self._incarnation, self._sequence, self._interval_ms, is_full, loads, tuple(ended))

    def resend_all(self) -> None:
        """Make the next report a full one."""
        self._controller = None

    @staticmethod
    def _load(one: _Measured) -> Load:
        if one.bytes_per_s < IDLE_BYTES_PER_S:
            one.bytes_per_s = 0.0
        sizes: tuple[tuple[int, int], ...] = ()
        if one.bytes_per_s >= POLICY.busy_bytes_per_s:
            indexes = one.replica.active.indexes.items()
            sizes = tuple((partition, index.size_bytes) for partition, index in indexes if index.size_bytes)
        return Load(int(one.bytes_per_s), round(one.replica.writer.flush_ms, 1), one.log_bytes, sizes)


def _size(replica: RangeReplica) -> int:
    return sum(one.file_size if one.state == "SEALED" else one.end for one in replica.segments)


@dataclass(slots=True)
class _NodeLoads:
    """What one node has reported. Each load is stored with the controller's wall-clock time of its first report."""

    incarnation: int
    sequence: int
    silent_after_ms: int
    """When the loads expire, on the monotonic clock."""
    loads: dict[int, tuple[Load, int]]


class Loads:
    """The loads that the controller has received in its term."""

    def __init__(self, now_ms: Callable[[], int], monotonic_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._monotonic_ms = monotonic_ms
        self._nodes: dict[int, _NodeLoads] = {}
        self.busy: set[int] = set()
        """The groups whose last reported rate makes them candidates for a split."""

    def apply(self, node: int, report: LoadReport) -> bool:
        """Apply a report from `node`. Return False if an earlier one is missing, so that a full report is needed."""
        known = self._nodes.get(node)
        if report.is_full:
            loads = known.loads if known is not None else {}
            known = self._nodes[node] = _NodeLoads(report.incarnation, report.sequence, 0, loads)
            self._drop(known, [group for group in loads if group not in report.loads])
        elif known is None or known.incarnation != report.incarnation:
            return False
        elif report.sequence <= known.sequence:
            return True  # a late duplicate
        elif report.sequence != known.sequence + 1:
            return False
        known.sequence = report.sequence
        known.silent_after_ms = self._monotonic_ms() + SILENT_INTERVALS * report.interval_ms
        for group, load in report.loads.items():
            _, since_ms = known.loads.get(group, (load, self._now_ms()))
            known.loads[group] = load, since_ms
            (self.busy.add if load.bytes_per_s >= POLICY.busy_bytes_per_s else self.busy.discard)(group)
        self._drop(known, report.resigned)
        return True

    def _drop(self, known: _NodeLoads, groups: Iterable[int]) -> None:
        for group in groups:
            if known.loads.pop(group, None) is not None:
                self.busy.discard(group)

    def of(self, group: int, leader: int) -> tuple[Load, int] | None:
        """Return the load of a range and since when `leader` reports it, or None if the load is unknown."""
        known = self._nodes.get(leader)
        if known is None or self._monotonic_ms() > known.silent_after_ms:
            return None
        return known.loads.get(group)


class LoadReports:
    """Sends this node's report once per `interval_ms`, and receives those of all nodes on the controller.

    Args:
        incarnation: A random id of this process.
        controller: Returns the controller's node id, or NO_NODE.
        loads: Returns the controller's `Loads` if the controller runs on this node.
    """

    def __init__(
        self,
        rpc: RpcEndpoint,
        scheduler: Scheduler,
        replica_manager: ReplicaManager,
        *,
        interval_ms: int,
        incarnation: int,
        controller: Callable[[], int],
        loads: Callable[[], Loads | None],
    ) -> None:
        self._scheduler = scheduler
        self._replica_manager = replica_manager
        self._rpc = rpc
        self._controller = controller
        self._loads = loads
        self._changed = replica_manager.changes.reader()
        self._meter = LoadMeter(incarnation, interval_ms)
        self._periodic = Periodic(scheduler, interval_ms, self._tick)
        rpc.on(LoadReport, self._on_report)
        rpc.on(ResendLoads, self._on_resend)

    def close(self) -> None:
        self._periodic.close()

    def _tick(self) -> None:
        changed = {group: self._leader_replica(group) for group in self._changed()}
        self._meter.measure(changed, self._scheduler.monotonic_ms())
        self._send_report()

    def _leader_replica(self, group: int) -> RangeReplica | None:
        hosted = self._replica_manager.hosted.get(group)
        return hosted.replica if hosted is not None and self._replica_manager.leads(hosted) else None

    def _send_report(self) -> None:
        controller = self._controller()
        if controller != NO_NODE:
            self._rpc.send(controller, self._meter.report(controller))

    def _on_resend(self, peer: int, message: ResendLoads) -> None:
        self._meter.resend_all()
        self._send_report()

    def _on_report(self, peer: int, report: LoadReport) -> None:
        loads = self._loads()
        if loads is not None and not loads.apply(peer, report):
            self._rpc.send(peer, ResendLoads())
