"""Concurrent producers that run back-to-back transactions over 4 partitions each."""

from __future__ import annotations

from functools import partial
from typing import Any

from bench.report import Result, Table, Target
from bench.setting import KAFKA, KAFKA_FLUSH, SEALOG, Samples, Setting, alternate, ratio
from bench.workloads.turns import PARTITIONS, TOPIC, TXN

WIDTH = 4
TINY = {"producers": (1, 2), "seconds": 0.3, "rounds": 1}
QUICK = {"producers": (64,), "seconds": 2.0, "rounds": 3}
WARM = {"producers": (64,), "seconds": 3.0, "rounds": 5}
FULL = {"producers": (1, 16, 64), "seconds": 4.0, "rounds": 3}


def run(setting: Setting, *, producers: tuple[int, ...], seconds: float, rounds: int) -> Result:
    result = Result(
        "concurrent",
        "Concurrent transactions",
        f"Each producer has a thread and {WIDTH} partitions of one topic; one 1 KB record to each of them per "
        f"transaction, back to back. Rates are medians of {rounds} rounds of {seconds:g} s; latencies, and processor "
        "time for each transaction (CPU), in milliseconds. The broker's CPU time leaves out its JIT compiler "
        "threads, which have their own column.",
    )
    columns = ["system", "producers", "transactions/s", "spread", "rate, sealog / this system"]
    table = Table("", [*columns, "p50", "p99", "CPU, client", "CPU, broker", "CPU, JIT"])
    shape = {"topic": TOPIC, "partitions": PARTITIONS, "width": WIDTH, "seconds": seconds}
    load, systems = setting.client(), setting.warm()

    def measure(count: int, name: str) -> dict[str, Any]:
        return load.ask("concurrent", systems[name], **shape, producers=count, warmup_s=seconds / 4)

    for count in producers:
        setting.say(f"concurrent: {count} producers")
        found = alternate(list(systems), rounds, partial(measure, count))
        rates = {name: Samples.of_rates(one["per_second"] for one in found[name]) for name in systems}
        times = {name: Samples.of_times(found[name], TXN) for name in systems}
        for name, ms in times.items():
            rate = [rates[name].p50, rates[name].spread, ratio(rates[SEALOG].p50, rates[name].p50)]
            times_ms = [ms.p50, ms.p99, ms.client_cpu_ms, ms.broker_cpu_ms, ms.jit_cpu_ms]
            table.rows.append([name, count, *rate, *times_ms])
        result.raw[str(count)] = {name: rates[name].rounds for name in systems}
        if KAFKA in systems and count == producers[-1]:
            what = f"{count} producers, {WIDTH} partitions"
            cpu = times[SEALOG].broker_cpu_ms, times[KAFKA].broker_cpu_ms
            per_second = rates[SEALOG].p50, rates[KAFKA].p50
            result.targets += [
                Target.ratio(f"{what}: broker CPU per transaction against Kafka", *cpu, "ms", at_most=0.7),
                Target.ratio(f"{what}: transactions per second against Kafka", *per_second, "/s", at_least=1),
            ]
            if KAFKA_FLUSH in systems:
                text = f"{what}: transactions per second against Kafka with flush"
                per_second = rates[SEALOG].p50, rates[KAFKA_FLUSH].p50
                result.targets.append(Target.ratio(text, *per_second, "/s", at_least=2))
    result.tables.append(table)
    return result
