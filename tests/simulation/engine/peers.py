"""The simulated network between cluster nodes: ordered streams, unordered datagrams and partitions."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import product
from typing import Any

from tests.simulation.engine.machine import Machine
from tests.simulation.engine.network import Network
from tests.simulation.engine.plan import FOREVER_MS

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
        self._cuts: dict[tuple[Way, bool], tuple[float, bool]] = {}
        """By (way, is a stream): until when it is blocked, and whether it holds its messages."""
        self._last_ms: dict[Way, float] = {}

    def cut(self, ways: Iterable[Way], for_ms: float, *, holds: bool, channel: str = "all") -> None:
        """Block the "streams", the "datagrams" or "all" traffic of `ways`.

        With `holds`, streams survive and deliver their messages when the block ends.
        """
        cut = self._loop.now_ms + for_ms, holds
        for key in product(ways, {"all": (True, False), "streams": (True,), "datagrams": (False,)}[channel]):
            self._cuts[key] = max(cut, self._cuts.get(key, cut))

    def heal(self, *, keep_lasting: bool = False) -> None:
        self._cuts = {key: cut for key, cut in self._cuts.items() if keep_lasting and cut[0] >= FOREVER_MS}
        self.loss = 0.0

    def send(self, way: Way, arrive: Callable[..., None], *args: Any, stream: bool = True) -> bool:
        """Schedule `arrive` on the receiver. Return False if the message is dropped."""
        now_ms = self._loop.now_ms
        until_ms, holds = self._cuts.get((way, stream), (0.0, False))
        if (now_ms < until_ms and not (holds and stream)) or self._network.random.random() < self.loss:
            return False
        due_ms = max(now_ms, until_ms) + self._network.delay()
        if stream:
            due_ms = self._last_ms[way] = max(due_ms, self._last_ms.get(way, 0.0) + 0.001)
        self.machines[way[1]].process.call_later(due_ms - now_ms, arrive, *args)
        return True
