"""Share consumers that drain one partition (KIP-932), an idle queue, and acknowledgements in transactions."""

from __future__ import annotations

from functools import partial
from itertools import count
from typing import Any

from bench.load import JavaLoad
from bench.report import Result, Table, Target, percentile
from bench.setting import KAFKA, KAFKA_FLUSH, KAFKA_TUNED, SEALOG, Samples, Setting, alternate, ratio
from bench.systems.server_process import ServerProcess
from bench.systems.usage import idle_cpu_percent

TINY = {"records": 20_000, "rounds": 1, "idle_s": 0.1, "jobs": 3}
QUICK = {"records": 500_000, "rounds": 3, "idle_s": 2.0, "jobs": 100}
FULL = {"records": 2_000_000, "rounds": 5, "idle_s": 10.0, "jobs": 400}

RECORD_BYTES = 100
CONSUMERS = (1, 8)
FLUSH_DELAY_MS = 50
"""Long enough that the flushes outweigh the rest of a transaction."""


def run(setting: Setting, *, records: int, rounds: int, idle_s: float, jobs: int) -> Result:
    result = Result(
        "queue",
        "Share consumers",
        f"Java share consumers with default settings drain {records:,} records of {RECORD_BYTES} bytes from one "
        "partition, after one unmeasured round. Each fetch acknowledges the records of the one before, and sealog "
        "answers it when that is on disk. CPU is the broker's time per 1,000 records, in milliseconds.",
    )
    load, systems, groups = setting.client(), setting.without(KAFKA_TUNED).warm(), count()
    # Kafka with and without flushes is one broker, so each system needs a topic of its own.
    topics = {name: f"jobs-{number}" for number, name in enumerate(systems)}

    def drain(consumers: int, name: str) -> dict[str, Any]:
        group = f"queue-{next(groups)}"
        return load.ask(
            "share", systems[name], topic=topics[name], group=group, records=records, consumers=consumers
        )

    def idle_percent() -> float:
        process = systems[SEALOG].process
        assert process is not None
        return idle_cpu_percent(process.pid, idle_s)

    before = idle_percent() if SEALOG in systems else 0.0
    for name, system in systems.items():
        setting.say(f"queue: {name}")
        _fill(load, system, topics[name], records)
        drain(CONSUMERS[-1], name)
    table = Table("", ["system", "consumers", "records/s", "range of rounds", "CPU"])
    for consumers in CONSUMERS:
        rates = {}
        for name, answers in alternate(list(systems), rounds, partial(drain, consumers)).items():
            rates[name] = Samples.of_rates(ratio(one["records"], one["seconds"]) for one in answers)
            cpu = percentile([1_000 * ratio(one["broker_cpu_ms"], one["records"]) for one in answers], 50)
            table.rows.append([name, consumers, rates[name].p50, rates[name].spread, cpu])
        for other in (KAFKA, KAFKA_FLUSH):
            if SEALOG in rates and other in rates:
                text = f"Queue with {consumers} share consumer(s): records/s against {other}"
                result.targets.append(
                    Target.ratio(
                        text,
                        rates[SEALOG].p50,
                        rates[other].p50,
                        "records/s",
                        at_least=0.8,
                        is_headline=other == KAFKA,
                    )
                )
    if SEALOG in systems:
        result.notes.append(
            f"Idle, sealog uses {idle_percent():.1f} % of a core with these queues, and {before:.1f} % before."
        )
        result.targets.append(_flushes_per_transaction(setting, jobs))
    for name, system in systems.items():
        load.ask("delete", system, topic=topics[name])
    result.tables.append(table)
    return result


def _fill(load: JavaLoad, system: ServerProcess, topic: str, records: int) -> None:
    load.ask("topic", system, topic=topic, partitions=1)
    shape = f"--topic {topic} --num-records {records} --record-size {RECORD_BYTES} --throughput -1"
    load.ask("produce", system, args=[*shape.split(), "--bootstrap-server", system.address])


def _flushes_per_transaction(setting: Setting, jobs: int) -> Target:
    """Run the worker of docs/guides/queues.md on a broker whose flushes are delayed."""
    load = setting.client()
    with setting.system(SEALOG, flush_delay_ms=FLUSH_DELAY_MS) as broker:
        _fill(load, broker, "jobs", jobs)
        load.ask("topic", broker, topic="results", partitions=1)
        answer = load.ask(
            "queue_worker", broker, topic="jobs", results="results", group="workers", records=jobs
        )
    text = "Transaction with a result and an acknowledgement: p50 against the delay of one flush"
    return Target.ratio(text, Samples.of_times([answer], "txn").p50, FLUSH_DELAY_MS, "ms", at_most=1.5)
