"""A node measures the ranges that it leads, and tells the controller (`broker.replicas.loads`)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from broker.metadata.cluster_view import NOBODY
from broker.replicas.loads import Loads, Measuring
from broker.replicas.manager import ReplicaManager
from storage.io.clock import Periodic, Scheduler


class LoadReports:
    """`controller()` is the node that is told, or NOBODY; `loads()` what the controller here knows, if this node is it;
    `life` a number that no earlier life of this node used."""

    def __init__(
        self,
        node_id: int,
        scheduler: Scheduler,
        hosting: ReplicaManager,
        *,
        interval_ms: int,
        life: int,
        say: Callable[[int, Sequence[Any]], None],
        controller: Callable[[], int],
        loads: Callable[[], Loads | None],
    ) -> None:
        self._node_id = node_id
        self._scheduler = scheduler
        self._hosting = hosting
        self._say = say
        self._controller = controller
        self._loads = loads
        self._measuring = Measuring(life, interval_ms)
        self._turns = Periodic(scheduler, interval_ms, self._turn)

    def close(self) -> None:
        self._turns.close()

    def _turn(self) -> None:
        led = {one.number: one.replica for one in self._hosting.led() if one.replica is not None}
        self._measuring.measure(led, self._scheduler.monotonic_ms())
        self._tell()

    def _tell(self) -> None:
        controller = self._controller()
        if controller == NOBODY:
            return
        note = self._measuring.note(controller)
        if controller == self._node_id:
            self.heard(controller, note)
        else:
            self._say(controller, note)

    def heard(self, peer: int, note: Sequence[Any]) -> None:
        """A note of either kind, of another node or of this one."""
        kind, *words = note
        if kind == "loads?":
            self._measuring.tell_all()
            self._tell()
            return
        loads = self._loads()
        if loads is None or loads.heard(peer, words):
            return
        if peer == self._node_id:
            self._scheduler.call_soon(self.heard, peer, ["loads?"])
        else:
            self._say(peer, ["loads?"])
