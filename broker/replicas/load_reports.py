"""Sends this node's load reports to the controller, and receives those of all nodes on the controller."""

from __future__ import annotations

from collections.abc import Callable

from broker.metadata.cluster_view import NO_NODE
from broker.peers.ranges import LoadReport, ResendLoads
from broker.replicas.loads import LoadMeter, Loads
from broker.replicas.manager import ReplicaManager
from raftish.net.rpc import RpcEndpoint
from storage.io.clock import Periodic, Scheduler
from storage.log.replicated.replica import RangeReplica


class LoadReports:
    """Reports once per `interval_ms`.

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
