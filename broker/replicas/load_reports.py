"""A node measures the ranges that it leads, and tells the controller (`broker.replicas.loads`)."""

from __future__ import annotations

from collections.abc import Callable

from broker.metadata.cluster_view import NOBODY
from broker.peers.ranges import LoadReport, ResendLoads
from broker.replicas.loads import Loads, Measuring
from broker.replicas.manager import ReplicaManager
from raftish.net.rpc import RpcEndpoint
from storage.io.clock import Periodic, Scheduler


class LoadReports:
    """`controller()` is the node that is told, or NOBODY; `loads()` what the controller here knows, if this node is it;
    `life` a number that no earlier life of this node used."""

    def __init__(
        self,
        rpc: RpcEndpoint,
        scheduler: Scheduler,
        hosting: ReplicaManager,
        *,
        interval_ms: int,
        life: int,
        controller: Callable[[], int],
        loads: Callable[[], Loads | None],
    ) -> None:
        self._scheduler = scheduler
        self._hosting = hosting
        self._rpc = rpc
        self._controller = controller
        self._loads = loads
        self._measuring = Measuring(life, interval_ms)
        self._turns = Periodic(scheduler, interval_ms, self._turn)
        rpc.on(LoadReport, self._on_report)
        rpc.on(ResendLoads, self._on_resend)

    def close(self) -> None:
        self._turns.close()

    def _turn(self) -> None:
        led = {one.number: one.replica for one in self._hosting.led() if one.replica is not None}
        self._measuring.measure(led, self._scheduler.monotonic_ms())
        self._tell()

    def _tell(self) -> None:
        controller = self._controller()
        if controller != NOBODY:
            self._rpc.send(controller, self._measuring.report(controller))

    def _on_resend(self, peer: int, message: ResendLoads) -> None:
        self._measuring.tell_all()
        self._tell()

    def _on_report(self, peer: int, report: LoadReport) -> None:
        loads = self._loads()
        if loads is not None and not loads.apply(peer, report):
            self._rpc.send(peer, ResendLoads())
