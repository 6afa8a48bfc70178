"""Transaction latency at a fixed arrival rate, measured without coordinated omission."""

from __future__ import annotations

from functools import partial
from typing import Any

from bench.report import Plot, Result, Table
from bench.setting import KAFKA_FLUSH, KAFKA_TUNED, Samples, Setting, alternate
from bench.workloads.turns import PARTITIONS, TOPIC, TXN

TINY = {"rates": (50,), "producers": 2, "seconds": 0.2, "rounds": 1}
QUICK = {"rates": (300, 1000), "producers": 32, "seconds": 3.5, "rounds": 1, "with_flush": False}
FULL = {"rates": (300, 1000, 2000), "producers": 64, "seconds": 7.0, "rounds": 2}

WIDTH = 4
PERCENTILES = (50, 90, 99, 99.9)


def run(
    setting: Setting,
    *,
    rates: tuple[int, ...],
    producers: int,
    seconds: float,
    rounds: int,
    with_flush: bool = True,
) -> Result:
    result = Result(
        "fixed-rate",
        "Transactions at a fixed rate",
        f"Transactions over {WIDTH} partitions are due on a fixed schedule, and the next free one of {producers} "
        "producers runs each. Latency, in milliseconds, counts from the due time, so a stall is charged to every "
        "transaction that it delays. A system that cannot sustain the rate leaves transactions unsent; they count "
        "with the time that they had waited when the run ended.",
    )
    table = Table(
        "", ["system", "rate, /s", "transactions", "unsent", *(f"p{one:g}" for one in PERCENTILES), "max"]
    )
    if not with_flush:
        setting = setting.without(KAFKA_FLUSH)
    load, systems = setting.client(), setting.without(KAFKA_TUNED).warm()
    shape = {"topic": TOPIC, "partitions": PARTITIONS, "width": WIDTH, "producers": producers}

    def measure(rate: int, name: str) -> dict[str, Any]:
        return load.ask(
            "concurrent", systems[name], **shape, rate=rate, seconds=seconds, warmup_s=seconds / 7
        )

    for rate in rates:
        setting.say(f"fixed rate: {rate} per second")
        plot = Plot(f"{rate:,} transactions per second", "percentile", "ms", {}, log_y=True)
        plot.x_labels = [f"p{one:g}" for one in PERCENTILES]
        for name, answers in alternate(list(systems), rounds, partial(measure, rate)).items():
            ms = Samples.of_times(answers, TXN)
            found = [ms.percentile(one) for one in PERCENTILES]
            unsent = sum(answer["unsent"] for answer in answers)
            table.rows.append([name, rate, ms.count, unsent, *found, ms.percentile(100)])
            plot.series[name] = list(enumerate(found))
        result.plots.append(plot)
    result.tables.append(table)
    return result
