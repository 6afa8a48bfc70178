"""This checkout against another one, in alternating runs with the same warmed-up client."""

from __future__ import annotations

import itertools
from functools import partial
from pathlib import Path
from typing import Any

from bench.load import JavaLoad
from bench.report import Result, Table, Target, percentile
from bench.setting import Samples, alternate
from bench.systems.cluster import Cluster, SealogCluster
from bench.systems.sealog import SealogProcess
from bench.throughput import Throughput
from bench.workloads.bulk import Case
from bench.workloads.cluster import BLOCKS, TOPIC, WIDTH, Placed, place, transact

CASES = (Case(1024, 1), Case(1024, 12), Case(100, 12), Case(1024, 12, 0, "lz4"), Case(1024, 12, 0, "zstd"))
MAX_LOSS_PERCENT = 10.0
THIS, BASELINE = "this checkout", "baseline"
MAX_CPU_RATIO = 0.4
MAX_LATENCY_RATIO = 0.85
MAX_CLUSTER_CPU_RATIO = 0.65
"""These three are the targets against commit 3c4ece8a, which handled transactions one by one."""


def bulk(folder: Path, checkout: Path, *, megabytes: int, rounds: int) -> Result:
    """Compare bulk produce on a single broker."""
    result = Result(
        "baseline",
        "Bulk produce against a baseline",
        f"Medians of {rounds} alternating runs of {megabytes} MB, as in the bulk workload. The loss is the median of "
        "the rounds' losses. CPU: milliseconds of the broker's processor time per megabyte.",
    )
    table = Table(
        "", ["records", "baseline, MB/s", "checkout, MB/s", "loss, %", "CPU, baseline", "CPU, checkout"]
    )
    numbers = itertools.count()
    with (
        JavaLoad() as load,
        SealogProcess(folder / "this") as this,
        SealogProcess(folder / "baseline", checkout=checkout) as baseline,
    ):
        brokers = {BASELINE: baseline, THIS: this}

        def measure(case: Case, name: str) -> Throughput:
            topic = f"bulk-{next(numbers)}"
            load.ask("topic", brokers[name], topic=topic, partitions=case.partitions)
            measured = case.produce(load, brokers[name], topic, megabytes)
            load.ask("delete", brokers[name], topic=topic)
            return measured

        for case in CASES:
            alternate(list(brokers), 1, partial(measure, case))  # warms up the JVM
            runs = alternate(list(brokers), rounds, partial(measure, case))
            pairs = zip(runs[BASELINE], runs[THIS], strict=True)
            loss = percentile(
                [100 * (1 - new.megabytes_per_s / old.megabytes_per_s) for old, new in pairs], 50
            )
            rates = [percentile([one.megabytes_per_s for one in runs[name]], 50) for name in brokers]
            cpu = [percentile([one.broker_cpu_ms for one in runs[name]], 50) for name in brokers]
            table.rows.append([str(case), *rates, loss, *cpu])
            result.targets.append(Target(f"loss: {case}, %", loss, MAX_LOSS_PERCENT, False))
    result.tables.append(table)
    return result


def transactions(folder: Path, checkout: Path, *, seconds: float, rounds: int) -> Result:
    """Compare the CPU time and the latency of transactions, on a single broker and on three nodes."""
    result = Result(
        "baseline-transactions",
        "Transactions against a baseline",
        f"A transaction writes a 1 KB record to each of {WIDTH} partitions. On three nodes these have three leaders "
        f"and replication factor 3. Medians of {rounds} alternating rounds of {seconds:g} s. Latency and CPU time per "
        "transaction, over all nodes, are in milliseconds.",
    )
    table = Table("", ["version", "nodes", "producers", "transactions/s", "p50", "p99", "CPU"])
    result.tables.append(table)

    def compare(this: Placed, baseline: Placed, producers: int) -> tuple[Samples, Samples]:
        systems, nodes = {THIS: this, BASELINE: baseline}, len(this.cluster.nodes)

        def measure(name: str) -> dict[str, Any]:
            return transact(
                result, load, systems[name], producers=producers, spread=nodes > 1, seconds=seconds
            )

        alternate(list(systems), 2 if not table.rows else 1, measure)  # warms up the JVM
        runs = alternate(list(systems), rounds, measure)
        times = {name: Samples.of_times(found, "txn") for name, found in runs.items()}
        for name, ms in times.items():
            rate = percentile([one["per_second"] for one in runs[name]], 50)
            table.rows.append([name, nodes, producers, rate, ms.p50, ms.p99, ms.broker_cpu_ms])
        return times[THIS], times[BASELINE]

    def add_target(text: str, new_ms: float, old_ms: float, limit: float) -> None:
        result.targets.append(Target.ratio(text, new_ms, old_ms, "ms", at_most=limit))

    with JavaLoad() as load:
        with (
            Cluster({1: SealogProcess(folder / "this")}) as this,
            Cluster({1: SealogProcess(folder / "baseline", checkout=checkout)}) as baseline,
        ):
            for broker in this, baseline:
                load.ask("topic", broker, topic=TOPIC, partitions=sum(BLOCKS))
            singles = Placed(this, [], [], []), Placed(baseline, [], [], [])
            new, old = compare(*singles, 64)
            add_target("One node, 64 producers: CPU", new.broker_cpu_ms, old.broker_cpu_ms, MAX_CPU_RATIO)
            new, old = compare(*singles, 1)
            add_target("One node, one producer: p50", new.p50, old.p50, MAX_LATENCY_RATIO)
        with (
            SealogCluster(folder / "these") as this,
            SealogCluster(folder / "baselines", checkout=checkout) as baseline,
        ):
            new, old = compare(place(load, this, 16), place(load, baseline, 16), 16)
            cpu = new.broker_cpu_ms, old.broker_cpu_ms
            add_target("Three nodes, 16 producers: CPU", *cpu, MAX_CLUSTER_CPU_RATIO)
    return result
