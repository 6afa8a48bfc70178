"""The simulated network between cluster nodes: ordered streams, unordered datagrams and partitions."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from tests.simulation.engine.machine import Machine
from tests.simulation.engine.network import Network

Way = tuple[int, int]
"""(sender, receiver)"""


class Peers:
    """Delivers messages between `machines`, by index. Messages in flight are lost if the receiver dies."""

    def __init__(self, network: Network, machines: list[Machine]) -> None:
        self.machines = machines
        self.loss = 0.0
        """The probability that a message is dropped. On a stream this models a broken connection."""
        self._network = network
        self._loop = network.process.loop
        self._cuts: dict[Way, tuple[float, bool]] = {}
        self._last_ms: dict[Way, float] = {}

    def cut(self, ways: Iterable[Way], for_ms: float, *, holds: bool) -> None:
        """Block `ways`. With `holds`, streams survive and deliver their messages when the block ends."""
        self._cuts |= dict.fromkeys(ways, (self._loop.now_ms + for_ms, holds))

    def heal(self) -> None:
        self._cuts.clear()
        self.loss = 0.0

    def send(self, way: Way, arrive: Callable[..., None], *args: Any, stream: bool = True) -> bool:
        """Schedule `arrive` on the receiver. Return False if the message is dropped."""
        now_ms = self._loop.now_ms
        until_ms, holds = self._cuts.get(way, (0.0, False))
        if (now_ms < until_ms and not (holds and stream)) or self._network.random.random() < self.loss:
            return False
        due_ms = max(now_ms, until_ms) + self._network.delay()
        if stream:
            due_ms = self._last_ms[way] = max(due_ms, self._last_ms.get(way, 0.0) + 0.001)
        self.machines[way[1]].process.call_later(due_ms - now_ms, arrive, *args)
        return True
