"""Exactly-once processing: a consume-transform-produce loop, and Kafka Streams with exactly_once_v2."""

from __future__ import annotations

import itertools
from functools import partial
from typing import Any

from bench.report import Result, Table, percentile
from bench.setting import KAFKA_FLUSH, KAFKA_TUNED, SEALOG, Samples, Setting, alternate, ratio

TINY = {"records": 100, "rate": 100, "seconds": 0.1, "rounds": 1, "warmup_rounds": 0}
QUICK = {"records": 40_000, "rate": 1_000, "seconds": 2.0, "rounds": 1, "warmup_rounds": 1}
FULL = {"records": 200_000, "rate": 1_000, "seconds": 4.0, "rounds": 3, "warmup_rounds": 1}

ENGINES = {"loop": "consume-transform-produce loop", "streams": "Kafka Streams, exactly_once_v2"}
PARTITIONS = 4
RECORD_BYTES = 200


def run(
    setting: Setting, *, records: int, rate: int, seconds: float, rounds: int, warmup_rounds: int
) -> Result:
    result = Result(
        "pipeline",
        "Exactly-once processing",
        f"A processor copies {RECORD_BYTES}-byte records between two topics of {PARTITIONS} partitions. The loop "
        "commits one transaction per poll, with the consumer's offsets in it. Kafka Streams also keeps each key's "
        "last value in a store with a changelog, and commits every 100 ms. Throughput is that of a burst of "
        f"{records:,} records. Latency runs from a record's due time, at {rate:,} records per second, until a "
        "read_committed consumer has the result. Latency and the broker's CPU time per record are in milliseconds.",
    )
    table = Table("", ["processor", "system", "records/s", "sealog / this system", "p50", "p99", "CPU"])
    load, systems = setting.client(), setting.without(KAFKA_TUNED).without(KAFKA_FLUSH).warm()
    numbers = itertools.count()

    def measure(engine: str, length_s: float, name: str) -> dict[str, Any]:
        topics = {end: f"pipeline-{next(numbers)}" for end in ("input", "output")}
        for topic in topics.values():
            load.ask("topic", systems[name], topic=topic, partitions=PARTITIONS)
        size = {"records": records, "record_bytes": RECORD_BYTES, "rate": rate, "seconds": length_s}
        return load.ask("pipeline", systems[name], engine=engine, state=str(setting.folder), **topics, **size)

    for engine, title in ENGINES.items():
        setting.say(f"pipeline: {title}")
        alternate(list(systems), warmup_rounds, partial(measure, engine, seconds / 2))
        found = alternate(list(systems), rounds, partial(measure, engine, seconds))
        rates = {name: percentile([one["per_second"] for one in found[name]], 50) for name in found}
        for name, answers in found.items():
            ms = Samples.of_times(answers, "latency")
            over = ratio(rates[SEALOG], rates[name])
            table.rows.append([title, name, rates[name], over, ms.p50, ms.p99, ms.broker_cpu_ms])
    result.tables.append(table)
    return result
