"""What lies between the nodes of a cluster: streams that keep their order, datagrams that do not, and cuts."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from tests.simulation.engine.machine import Machine
from tests.simulation.engine.network import Network

Way = tuple[int, int]
"""From a node to a node."""


class Peers:
    """`machines` by their numbers. What is sent to a process is lost with it."""

    def __init__(self, network: Network, machines: list[Machine]) -> None:
        self.machines = machines
        self.loss = 0.0
        """The share that never arrives: a datagram, or what a stream had under way when it broke."""
        self._network = network
        self._loop = network.process.loop
        self._cuts: dict[Way, tuple[float, bool]] = {}
        self._last_ms: dict[Way, float] = {}

    def cut(self, ways: Iterable[Way], for_ms: float, *, holds: bool) -> None:
        """`holds`: the streams outlast it, and bring all that was sent meanwhile, late."""
        self._cuts |= dict.fromkeys(ways, (self._loop.now_ms + for_ms, holds))

    def heal(self) -> None:
        self._cuts.clear()
        self.loss = 0.0

    def send(self, way: Way, arrive: Callable[..., None], *args: Any, stream: bool = True) -> bool:
        """Whether it is on its way."""
        now_ms = self._loop.now_ms
        until_ms, holds = self._cuts.get(way, (0.0, False))
        if (now_ms < until_ms and not (holds and stream)) or self._network.random.random() < self.loss:
            return False
        due_ms = max(now_ms, until_ms) + self._network.delay()
        if stream:
            due_ms = self._last_ms[way] = max(due_ms, self._last_ms.get(way, 0.0) + 0.001)
        self.machines[way[1]].process.call_later(due_ms - now_ms, arrive, *args)
        return True
