"""Single-producer latency measurements shared by several workloads.

A turn is one timed iteration of bench/java/Turns.java, which writes one record to each of several partitions.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from bench.load import JavaLoad
from bench.setting import Samples, alternate
from bench.systems.server_process import ServerProcess

TXN, PLAIN, COMMIT = "txn", "plain", "commit"
RESTED = "rested"
"""A transaction preceded by a plain write, so the previous markers have had time. Other modes run back to back."""
TOPIC = "turns"
PARTITIONS = 64

Systems = Mapping[str, ServerProcess | str]


def warm_up(load: JavaLoad, systems: Systems, seconds: float) -> None:
    """Create `TOPIC` and run unmeasured transactions on each system for `seconds`.

    The client's JVM and Kafka's compile code only after thousands of calls; without warm-up, results would measure
    the JIT.
    """
    shape = {"topic": TOPIC, "partitions": PARTITIONS}
    for system in systems.values():
        load.ask("topic", system, **shape)
        load.ask("concurrent", system, **shape, width=4, producers=16, seconds=seconds, warmup_s=0)


def measure(
    load: JavaLoad, systems: Systems, shapes: Sequence[tuple[int, str]], *, seconds: float, rounds: int
) -> dict[tuple[str, int, str], Samples]:
    """Return latency samples keyed by (system, partitions, mode). Call `warm_up` first.

    Each round runs every (partitions, mode) in `shapes` for `seconds`, so that machine noise affects all of them
    alike.
    """

    def turns(name: str, partitions: int, mode: str) -> dict[str, Any]:
        modes = [PLAIN, TXN] if mode == RESTED else [mode]
        length = {"warmup": 1, "turns": 1 << 30, "seconds": seconds}
        return load.ask("turns", systems[name], topic=TOPIC, partitions=partitions, modes=modes, **length)

    found = alternate(list(systems), rounds, lambda name: {shape: turns(name, *shape) for shape in shapes})
    return {
        (name, partitions, mode): Samples.of_times(
            [one[partitions, mode] for one in answers], TXN if mode == RESTED else mode
        )
        for name, answers in found.items()
        for partitions, mode in shapes
    }
