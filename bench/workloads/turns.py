"""Turns of one producer on all systems, by the Java client: what several workloads are made of."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from bench.load import JavaLoad
from bench.setting import Samples, alternate
from bench.systems.server_process import ServerProcess

TXN, PLAIN, COMMIT = "txn", "plain", "commit"
RESTED = "rested"
"""A transaction with a plain turn before it: the last one's markers have had that time. All others are back to back."""
TOPIC = "turns"
PARTITIONS = 64

Systems = Mapping[str, ServerProcess | str]


def warm_up(load: JavaLoad, systems: Systems, seconds: float) -> None:
    """Make `TOPIC`, and transactions that nobody times, as long for each system. A JVM, the client's as well as
    Kafka's, compiles what has run some thousand times: before that it is its compiler that would be measured."""
    shape = {"topic": TOPIC, "partitions": PARTITIONS}
    for system in systems.values():
        load.ask("topic", system, **shape)
        load.ask("concurrent", system, **shape, width=4, producers=16, seconds=seconds, warmup_s=0)


def measure(
    load: JavaLoad, systems: Systems, shapes: Sequence[tuple[int, str]], *, seconds: float, rounds: int
) -> dict[tuple[str, int, str], Samples]:
    """By system, and (partitions, mode) of `shapes`: turns of one 1 KB record to each partition, after `warm_up`.

    Every round has every shape for `seconds`, so that what is compared met the machine in the same moods.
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
