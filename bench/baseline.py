"""Bulk produce of this checkout against another one, in alternating runs with the same warmed-up client."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from bench.load import JavaLoad
from bench.report import Result, Table, Target, percentile
from bench.setting import alternate
from bench.systems.sealog import SealogProcess
from bench.systems.server_process import ServerProcess
from bench.throughput import Throughput
from bench.workloads.bulk import Case

CASES = (Case(1024, 1), Case(1024, 12), Case(100, 12), Case(1024, 12, 0, "lz4"), Case(1024, 12, 0, "zstd"))
MAX_LOSS_PERCENT = 10.0
THIS, BASELINE = "this checkout", "baseline"


class _Baseline(ServerProcess):
    """The broker of another checkout. Its settings are the defaults, so that older versions start too."""

    start_timeout_s = stop_timeout_s = 120.0

    def __init__(self, data: Path, checkout: Path) -> None:
        super().__init__(data)
        self._checkout = checkout

    def command(self) -> Sequence[str]:
        serve = [sys.executable, "-m", "broker", "serve", "--data", str(self.data), "--listen", self.address]
        # `python -m broker` looks in the working directory first.
        return ["sh", "-c", 'cd "$0" && exec "$@"', str(self._checkout), *serve]


def run(folder: Path, checkout: Path, *, megabytes: int, rounds: int) -> Result:
    """`checkout` is run by this interpreter, so its dependencies must be installed here."""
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
        _Baseline(folder / "baseline", checkout) as baseline,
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
