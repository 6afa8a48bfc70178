"""The simulated world: machines with a disk and a process each, the network between them, and virtual time.

The simulator, the directed tests and the simulations of one Raft group all run in it. They differ in what they start
on the machines, and in who chooses the requests and faults. See docs/internals/testing.md, "The simulated world".
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import product
from typing import Any

from raftish.core.messages import Message
from raftish.net.codec import decode, encode
from raftish.net.datagram import Beat
from tests.support.sim.disk import SimDisk
from tests.support.sim.loop import Process, SimScheduler

Way = tuple[int, int]
"""(sender, receiver)"""
Keep = str | Callable[[str], str]
"""Which unflushed writes survive; see `SimDisk.crash`."""


def nothing_is_lost(node: int, group: int, message: Message) -> bool:
    """The default for `SimWorld.lost`."""
    return False


class SimWorld:
    """Machines are numbered, and a seed determines everything that happens to them.

    Attributes:
        has_connections: A stream keeps its order, and a message reaches only the process that ran when it was sent.
            Otherwise each message travels by itself, so it may overtake others or reach a restarted node.
        members: What runs on each machine that is up. A `Port` delivers to its `received` and `received_beats`.
        processes: The current or last process of each machine.
        cut: The ways that drop everything.
        lost: Chooses single messages that a `Port` drops.
        loss, duplication: The probabilities that a message is dropped, and that it arrives again later.
    """

    has_connections = False

    def __init__(self, seed: int | str, scheduler: SimScheduler | None = None) -> None:
        self.rng = random.Random(seed)
        self.scheduler = scheduler or SimScheduler()
        self.disks: dict[int, Any] = {}
        self.processes: dict[int, Process] = {}
        self.members: dict[int, Any] = {}
        self.cut: set[Way] = set()
        self.lost = nothing_is_lost
        self.loss = self.duplication = 0.0
        self._blocks: dict[tuple[Way, bool], tuple[float, bool]] = {}
        """By (way, is a stream): until when it is blocked, and whether it holds its messages."""
        self._last_arrival_ms: dict[Way, float] = {}

    # Machines.

    def boot(self, node: int) -> Process:
        """Start a new process on the machine's disk. The caller adds what it runs to `members`."""
        self.halt(node)
        process = self.processes[node] = self.disks[node].scheduler = Process(self.scheduler, str(node))
        return process

    def halt(self, node: int) -> None:
        """End the machine's process, if it has one. Its pending flushes never complete."""
        if node in self.processes:
            self.processes[node].alive = False
        self.members.pop(node, None)

    def crash_disk(self, node: int, how: str, seed: Any = 0, keep: Keep = "random") -> SimDisk:
        """Leave on a disk what survives a "kill" of the process, a "remount", or a "power" cut."""
        disk = self.disks[node]
        lose_cache = {"kill": None, "remount": disk.remount, "power": disk.crash}[how]
        self.disks[node] = disk.kill() if lose_cache is None else lose_cache(seed, keep=keep)
        return self.disks[node]

    def pause(self, node: int, for_ms: float) -> None:
        """Suspend the machine's process, as SIGSTOP does."""
        self.processes[node].stand_still()
        self.scheduler.call_later(for_ms, self.processes[node].resume)

    def is_running(self, node: int) -> bool:
        """Return whether the machine is up and not suspended."""
        return node in self.members and self.processes[node].missed is None

    # The network.

    def link_delay_ms(self) -> float:
        """Return the one-way delay of the next message."""
        return self.rng.uniform(0.2, 3)

    def isolate(self, node: int) -> None:
        self.cut |= {(node, other) for other in self.disks} | {(other, node) for other in self.disks}

    def block(self, ways: Iterable[Way], for_ms: float, *, holds: bool, channel: str = "all") -> None:
        """Block the "streams", the "datagrams" or "all" traffic of `ways` for a time.

        With `holds`, streams survive and deliver their messages when the block ends.
        """
        block = self.scheduler.time_ms + for_ms, holds
        for key in product(ways, {"all": (True, False), "streams": (True,), "datagrams": (False,)}[channel]):
            self._blocks[key] = max(block, self._blocks.get(key, block))

    def heal_network(self, *, keep_from_ms: float = math.inf) -> None:
        """End all network faults, except the blocks that last until `keep_from_ms` or longer."""
        self._blocks = {key: block for key, block in self._blocks.items() if block[0] >= keep_from_ms}
        self.cut.clear()
        self.loss = self.duplication = 0.0

    def carry(self, way: Way, arrive: Callable[..., None], *args: Any, stream: bool = True) -> bool:
        """Have the receiver call `arrive` after a delay. Return False if the message is dropped at once."""
        now_ms = self.scheduler.time_ms
        until_ms, holds = self._blocks.get((way, stream), (0.0, False))
        if way in self.cut or (now_ms < until_ms and not (holds and stream)) or self.rng.random() < self.loss:
            return False
        due_ms = max(now_ms, until_ms) + self.link_delay_ms()
        if self.has_connections:
            if stream:
                due_ms = self._last_arrival_ms[way] = max(due_ms, self._last_arrival_ms.get(way, 0.0) + 0.001)
            self.processes[way[1]].call_later(due_ms - now_ms, arrive, *args)
        else:
            self.scheduler.call_later(due_ms - now_ms, self._arrive, way, arrive, args)
        if self.duplication and self.rng.random() < self.duplication:
            self.scheduler.call_later(20 * self.link_delay_ms(), self._arrive, way, arrive, args)
        return True

    def _arrive(self, way: Way, arrive: Callable[..., None], args: tuple[Any, ...]) -> None:
        if way[1] not in self.members or way in self.cut:
            return
        process = self.processes[way[1]]
        if process.missed is None:
            arrive(*args)
        else:
            process.call_later(0, arrive, *args)


class Port:
    """The peer transport of a machine's current process. Messages pass through the real codec."""

    def __init__(self, world: SimWorld, node: int, peers: Iterable[int] = ()) -> None:
        self._world = world
        self._node = node
        self._process = world.processes[node]
        self._peers = set(peers)

    def set_peers(self, peers: Mapping[int, object]) -> None:
        self._peers = set(peers)

    def send(self, peer: int, messages: Sequence[tuple[int, Message]]) -> None:
        frames = (encode([one]) for one in messages if not self._world.lost(self._node, *one))
        for packet in [list(frames)] if self._world.has_connections else ([frame] for frame in frames):
            self._carry(peer, self._received, packet)

    def send_beats(self, peer: int, incarnation: int, beats: Sequence[Beat]) -> None:
        if peer in self._world.members or not self._world.has_connections:
            self._carry(peer, self._received_beats, incarnation, beats, stream=False)

    def _carry(self, peer: int, arrive: Callable[..., None], *args: Any, stream: bool = True) -> None:
        if self._process.alive and peer in self._peers:
            self._world.carry((self._node, peer), arrive, peer, *args, stream=stream)

    def _received(self, peer: int, frames: list[bytes]) -> None:
        for frame in frames:
            self._world.members[peer].received(*decode(frame[4:])[0])

    def _received_beats(self, peer: int, incarnation: int, beats: Sequence[Beat]) -> None:
        self._world.members[peer].received_beats(self._node, incarnation, beats)
