"""Latency from the commit call until a waiting read_committed consumer receives the record."""

from __future__ import annotations

import itertools
from typing import Any

from bench.report import Result, Table
from bench.setting import KAFKA_TUNED, Samples, Setting, alternate

TINY = {"turns": 3, "warmup": 1, "rounds": 1}
QUICK = {"turns": 200, "warmup": 100, "rounds": 2}
FULL = {"turns": 400, "warmup": 100, "rounds": 3}


def run(setting: Setting, *, turns: int, warmup: int, rounds: int) -> Result:
    result = Result(
        "end-to-end",
        "From commit to consumer",
        "One producer and one waiting consumer in the same JVM. Each transaction begins once the previous record has "
        "arrived. Latency from the commit call and CPU time per transaction are in milliseconds.",
    )
    load, systems = setting.client(), setting.without(KAFKA_TUNED).warm()
    setting.say("end to end")
    numbers = itertools.count()

    def measure(name: str) -> dict[str, Any]:
        topic = f"end-to-end-{next(numbers)}"
        load.ask("topic", systems[name], topic=topic, partitions=1)
        return load.ask("end_to_end", systems[name], topic=topic, turns=turns, warmup=warmup)

    answers = alternate(list(systems), rounds, measure)
    found = {name: Samples.of_times(taken, "end_to_end") for name, taken in answers.items()}
    table = Table("", ["system", "p50", "p99", "spread", "CPU, client", "CPU, broker"])
    table.rows = [
        [name, ms.p50, ms.p99, ms.spread, ms.client_cpu_ms, ms.broker_cpu_ms] for name, ms in found.items()
    ]
    result.tables.append(table)
    result.raw = {name: one.rounds for name, one in found.items()}
    return result
