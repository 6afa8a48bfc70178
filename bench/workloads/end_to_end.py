"""Workload 4: latency from the commit call until a waiting read_committed consumer receives the record."""

from __future__ import annotations

from typing import Any

from bench.load import JavaLoad
from bench.report import Result, Table, Target
from bench.setting import KAFKA, KAFKA_TUNED, SEALOG, Samples, Setting, alternate, ratio
from bench.workloads.turns import warm_up

TINY = {"turns": 3, "warmup": 1, "warmup_s": 0.1, "rounds": 1}
QUICK = {"turns": 200, "warmup": 100, "warmup_s": 8.0, "rounds": 2}
FULL = {"turns": 800, "warmup": 200, "warmup_s": 30.0, "rounds": 5}


def run(setting: Setting, *, turns: int, warmup: int, warmup_s: float, rounds: int) -> Result:
    result = Result(
        "end-to-end",
        "4. From commit to consumer",
        "One producer and one waiting consumer in the same JVM. Each transaction begins once the previous record has "
        "arrived. Latency from the commit call and CPU time per transaction are in milliseconds.",
    )
    with JavaLoad() as load, setting.without(KAFKA_TUNED).running() as systems:
        setting.say("end to end")
        warm_up(load, systems, warmup_s)

        def one(name: str) -> dict[str, Any]:
            topic = f"end-to-end-{next(numbers)}"
            load.ask("topic", systems[name], topic=topic, partitions=1)
            return load.ask("end_to_end", systems[name], topic=topic, turns=turns, warmup=warmup)

        numbers = iter(range(1 << 30))
        answers = alternate(list(systems), rounds, one)
    found = {name: Samples.of_times(taken, "end_to_end") for name, taken in answers.items()}
    table = Table("", ["system", "p50", "p99", "spread", "CPU, client", "CPU, broker"])
    table.rows = [
        [name, ms.p50, ms.p99, ms.spread, ms.client_cpu_ms, ms.broker_cpu_ms] for name, ms in found.items()
    ]
    result.tables.append(table)
    if KAFKA in found:
        result.targets = [
            Target("p50, sealog / Kafka's default", ratio(found[SEALOG].p50, found[KAFKA].p50), 0.5, False),
            Target("p99, sealog / Kafka's default", ratio(found[SEALOG].p99, found[KAFKA].p99), 0.1, False),
        ]
    result.raw = {name: one_.rounds for name, one_ in found.items()}
    return result
