"""Workload 3: concurrent producers that run back-to-back transactions over 4 partitions each."""

from __future__ import annotations

from typing import Any

from bench.load import JavaLoad
from bench.report import Result, Table, Target
from bench.setting import KAFKA, SEALOG, Samples, Setting, alternate, ratio
from bench.workloads.turns import PARTITIONS, TOPIC, TXN, warm_up

WIDTH = 4
FACTORS = {1: 8.0, 16: 4.0, 64: 3.0}
"""The target ratio of sealog's rate to that of Kafka with default settings, by number of producers."""
TINY = {"producers": (1, 2), "seconds": 0.3, "warmup_s": 0.1, "rounds": 1}
QUICK = {"producers": (1, 16, 64), "seconds": 4.0, "warmup_s": 8.0, "rounds": 1}
FULL = {"producers": (1, 16, 64), "seconds": 5.0, "warmup_s": 30.0, "rounds": 3}


def run(
    setting: Setting, *, producers: tuple[int, ...], seconds: float, warmup_s: float, rounds: int
) -> Result:
    result = Result(
        "concurrent",
        "3. Concurrent transactions",
        f"Each producer has a thread and {WIDTH} partitions of one topic; one 1 KB record to each of them per "
        f"transaction, back to back. Rates are medians of {rounds} rounds of {seconds:g} s; latencies, and processor "
        "time for each transaction (CPU), in milliseconds.",
    )
    columns = ["system", "producers", "transactions/s", "spread", "rate, sealog / this system"]
    table = Table("", [*columns, "p50", "p99", "CPU, client", "CPU, broker"])
    shape = {"topic": TOPIC, "partitions": PARTITIONS, "width": WIDTH, "seconds": seconds}
    with JavaLoad() as load, setting.running() as systems:
        warm_up(load, systems, warmup_s)
        for count in producers:
            setting.say(f"concurrent: {count} producers")

            def one(name: str, count: int = count) -> dict[str, Any]:
                return load.ask("concurrent", systems[name], **shape, producers=count, warmup_s=seconds / 4)

            found = alternate(list(systems), rounds, one)
            rates = {name: Samples.of_rates(one["per_second"] for one in found[name]) for name in systems}
            times = {name: Samples.of_times(found[name], TXN) for name in systems}
            for name, ms in times.items():
                rate = [rates[name].p50, rates[name].spread, ratio(rates[SEALOG].p50, rates[name].p50)]
                table.rows.append([name, count, *rate, ms.p50, ms.p99, ms.client_cpu_ms, ms.broker_cpu_ms])
            result.raw[str(count)] = {name: rates[name].rounds for name in systems}
            if KAFKA in systems:
                result.targets += [
                    Target(
                        f"{count} producers: rate, sealog / Kafka's default",
                        ratio(rates[SEALOG].p50, rates[KAFKA].p50),
                        FACTORS.get(count, 1.0),
                        True,
                    ),
                    Target(
                        f"{count} producers: sealog's p99 / Kafka's p50",
                        ratio(times[SEALOG].p99, times[KAFKA].p50),
                        1.0,
                        False,
                    ),
                ]
    result.tables.append(table)
    return result
