"""Derives the faults of a cluster run from a seed: their kinds, targets and durations. Does no I/O.

    kill       SIGKILL, with a restart when the fault ends
    pause      SIGSTOP, then SIGCONT
    isolate    the node can neither send nor receive
    deaf       the node can send but not receive
    mute       the node can receive but not send
    part       two nodes cannot reach each other, but both reach a third
    one way    traffic between two nodes is cut in one direction
    bad links  the node's traffic is delayed, and some is lost
    slow disk  the node's flushes are slow
    power cut  SIGKILL, the loss of some or all unflushed writes, and a restart under a new boot id
    blackout   a power cut of all nodes

Only a `NamespaceCluster` has these:

    no tcp       TCP between the node and its peers is dropped
    no udp       UDP between all nodes is dropped
    remount      the node's file system loses its unflushed pages, without a reboot
    remount all  the same on all nodes

Some faults come in pairs. There may then be no majority, and service is expected to resume only when they end.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import permutations
from typing import Literal, get_args

PowerKind = Literal["power cut", "blackout"]
KernelKind = Literal["no tcp", "no udp", "remount", "remount all"]
Kind = Literal[
    "kill",
    "pause",
    "isolate",
    "deaf",
    "mute",
    "part",
    "one way",
    "bad links",
    "slow disk",
    PowerKind,
    KernelKind,
]
KINDS: tuple[Kind, ...] = tuple(kind for kind in get_args(Kind) if kind not in get_args(KernelKind))
KINDS_WITH_STEADY_POWER = tuple(kind for kind in KINDS if kind not in get_args(PowerKind))
DOUBLE_CHANCE = 0.12


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault. `other` is the second node of a two-node fault. Delays are in ms; for `loss` see `Links.set`."""

    kind: Kind
    node: int
    other: int | None = None
    delay_ms: float = 0
    loss: float = 0

    def ways(self, nodes: Sequence[int]) -> list[tuple[int, int]]:
        """Return the directed links, as (from, to), that this fault cuts or degrades."""
        out = [(self.node, other) for other in nodes if other != self.node]
        into = [(other, self.node) for other in nodes if other != self.node]
        match self.kind:
            case "no udp":
                return list(permutations(nodes, 2))
            case "isolate" | "bad links" | "no tcp":
                return out + into
            case "deaf":
                return into
            case "mute":
                return out
            case "part":
                assert self.other is not None
                return [(self.node, self.other), (self.other, self.node)]
            case "one way":
                assert self.other is not None
                return [(self.node, self.other)]
            case _:
                return []

    def __str__(self) -> str:
        where = f"{self.node}" if self.other is None else f"{self.node}>{self.other}"
        more = f" {self.delay_ms:.0f} ms" if self.delay_ms else ""
        return f"{self.kind} {where}{more}"


@dataclass(frozen=True, slots=True)
class Trouble:
    """Faults that begin and end together.

    `hold_s` is how long they last after service resumes, or in total if it cannot. With `reset`, affected TCP
    connections are reset at the end instead of resuming.
    """

    faults: tuple[Fault, ...]
    hold_s: float
    reset: bool

    @property
    def serves_meanwhile(self) -> bool:
        """Whether a healthy majority remains, so that writes and commits must succeed."""
        return len(self.faults) == 1 and self.faults[0].kind not in ("blackout", "remount all")

    @property
    def kind(self) -> str:
        return self.faults[0].kind if len(self.faults) == 1 else "two at a time"

    def __str__(self) -> str:
        return " and ".join(map(str, self.faults))


def troubles(seed: int, count: int, nodes: Sequence[int], kinds: Sequence[Kind] = KINDS) -> Iterator[Trouble]:
    """Generate faults in rounds. Each round has every kind once, in a shuffled order."""
    rng = random.Random(f"troubles {seed}")
    remaining: list[Kind] = []
    for _ in range(count):
        if not remaining:
            remaining = rng.sample(kinds, len(kinds))
        first = _fault(rng, remaining.pop(), nodes)
        faults = [first]
        if rng.random() < DOUBLE_CHANCE:
            second = _fault(rng, rng.choice(kinds), nodes)
            if second.node != first.node:
                faults.append(second)
        yield Trouble(tuple(faults), rng.uniform(0.05, 0.5), rng.random() < 0.5)


def _fault(rng: random.Random, kind: Kind, nodes: Sequence[int]) -> Fault:
    node = rng.choice(nodes)
    other = rng.choice([one for one in nodes if one != node]) if kind in ("part", "one way") else None
    delay_ms = loss = 0.0
    if kind == "slow disk":
        delay_ms = rng.choice([20, 80, 200])
    elif kind == "bad links":
        delay_ms, loss = rng.choice([0, 5, 30]), rng.choice([0.05, 0.3])
    return Fault(kind, node, other, delay_ms, loss)
