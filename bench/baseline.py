"""This checkout against another one, in alternating runs with the same warmed-up client."""

from __future__ import annotations

import itertools
from functools import partial
from pathlib import Path
from typing import Any

from bench.load import JavaLoad
from bench.report import Result, Table, Target, percentile
from bench.setting import Samples, alternate
from bench.systems.cluster import SealogCluster
from bench.systems.sealog import SealogProcess
from bench.throughput import Throughput
from bench.workloads.bulk import Case

CASES = (Case(1024, 1), Case(1024, 12), Case(100, 12), Case(1024, 12, 0, "lz4"), Case(1024, 12, 0, "zstd"))
MAX_LOSS_PERCENT = 10.0
THIS, BASELINE = "this checkout", "baseline"
PLAIN = "this checkout, without transactions"
TRANSACTIONS = {"topic": "txn", "partitions": 32, "width": 4, "producers": 16}
MAX_CPU_RATIO = 0.5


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
    """Compare the CPU time of a transaction on three nodes. Each version places its leaders and coordinators."""
    result = Result(
        "baseline-transactions",
        "Transactions on three nodes against a baseline",
        f"{TRANSACTIONS['producers']} producers write a 1 KB record to each of {TRANSACTIONS['width']} partitions "
        f"per transaction, with replication factor 3. Medians of {rounds} alternating rounds of {seconds:g} s. "
        "Latency and CPU time per transaction, over all nodes, are in milliseconds. Idempotent producers that "
        "write the same records show what replication alone costs.",
    )
    table = Table("", ["version", "partitions", "transactions/s", "p50", "p99", "CPU"])
    with (
        JavaLoad() as load,
        SealogCluster(folder / "this") as this,
        SealogCluster(folder / "baseline", checkout=checkout) as baseline,
    ):
        clusters = {BASELINE: baseline, THIS: this}

        def measure(spread: bool, name: str) -> dict[str, Any]:
            shape = {**TRANSACTIONS, "spread": spread, "plain": name == PLAIN}
            return load.ask("concurrent", clusters.get(name, this), **shape, seconds=seconds, warmup_s=0.5)

        for name, cluster in clusters.items():
            load.ask("topic", cluster, topic="txn", partitions=TRANSACTIONS["partitions"], replication=3)
            measure(True, name)  # warms up the JVM
        for where, spread in ("adjacent", False), ("spread", True):
            runs = alternate([*clusters, PLAIN], rounds, partial(measure, spread))
            times = {name: Samples.of_times(found, "txn") for name, found in runs.items()}
            for name, ms in times.items():
                rate = percentile([one["per_second"] for one in runs[name]], 50)
                table.rows.append([name, where, rate, ms.p50, ms.p99, ms.broker_cpu_ms])
            cpu = times[THIS].broker_cpu_ms, times[BASELINE].broker_cpu_ms
            what = f"CPU per transaction, {where} partitions"
            result.targets.append(Target.ratio(what, *cpu, "ms", at_most=MAX_CPU_RATIO))
    result.tables.append(table)
    return result
