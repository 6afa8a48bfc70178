"""Turns of one producer on all systems, by the Java client: what several workloads are made of."""

from __future__ import annotations

from collections.abc import Mapping

from bench.load import JavaLoad
from bench.setting import Samples, alternate
from bench.systems.server_process import ServerProcess

TXN, PLAIN, COMMIT = "txn", "plain", "commit"


def warm_up(load: JavaLoad, system: ServerProcess | str, topic: str, partitions: int, seconds: float) -> None:
    """Transactions that nobody times, as long for each system. A JVM, the client's as well as Kafka's, compiles what
    has run some thousand times: before that it is its interpreter and its compiler that would be measured."""
    if seconds:
        shape = {"topic": topic, "partitions": partitions, "width": partitions, "producers": 8}
        load.ask("concurrent", system, **shape, seconds=seconds, warmup_s=0)


def measure(
    load: JavaLoad,
    systems: Mapping[str, ServerProcess | str],
    partitions: int,
    *,
    turns: int,
    warmup: int,
    rounds: int,
    warmup_s: float = 0.0,
    modes: tuple[str, ...] = (PLAIN, TXN),
) -> dict[tuple[str, str], Samples]:
    """By (system, mode): milliseconds per turn of one 1 KB record to each of so many partitions.

    `warmup` turns go before each round, and `warm_up` for `warmup_s` before all.
    """
    topic = f"turns-{partitions}"
    for system in systems.values():
        load.ask("topic", system, topic=topic, partitions=partitions)
        warm_up(load, system, topic, partitions, warmup_s)

    def one(name: str) -> dict[str, list[int]]:
        return load.ask(
            "turns",
            systems[name],
            topic=topic,
            partitions=partitions,
            turns=turns,
            warmup=warmup,
            modes=list(modes),
        )

    found = alternate(list(systems), rounds, one)
    return {
        (name, mode): Samples([[micros / 1000 for micros in answer[mode]] for answer in answers])
        for name, answers in found.items()
        for mode in modes
    }
