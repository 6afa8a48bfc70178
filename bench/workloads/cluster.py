"""Workload 9: transactions and bulk throughput on three-node clusters on this machine."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from bench import throughput
from bench.load import JavaLoad, LoadFailed
from bench.report import Result, Table, Target, percentile
from bench.setting import KAFKA, SEALOG, Samples, Setting, alternate, ratio
from bench.systems.cluster import Cluster, KafkaCluster, SealogCluster

FACTOR = 10.0
"""The target ratio of sealog's transaction rate to Kafka's, whose nodes do not flush before they respond."""
TINY = {"widths": (1,), "producers": (1, 2), "seconds": 0.3, "warmup_s": 0.1, "megabytes": 1, "rounds": 1}
QUICK = {
    "widths": (1, 4),
    "producers": (1, 8),
    "seconds": 6.0,
    "warmup_s": 4.0,
    "megabytes": 50,
    "rounds": 2,
}
FULL = {
    "widths": (1, 4),
    "producers": (1, 8),
    "seconds": 6.0,
    "warmup_s": 4.0,
    "megabytes": 150,
    "rounds": 3,
}

MAKERS: dict[str, Callable[[Path], Cluster]] = {
    SEALOG: SealogCluster,
    KAFKA: KafkaCluster,
}
PARTITIONS = 32


def run(
    setting: Setting,
    *,
    widths: tuple[int, ...],
    producers: tuple[int, ...],
    seconds: float,
    warmup_s: float,
    megabytes: int,
    rounds: int,
) -> Result:
    names = [name for name in MAKERS if name in setting.systems]
    result = Result(
        "cluster",
        "9. Three nodes",
        "Three nodes of each system on this machine, replication 3, Java client, acks=all, 1 KB records. sealog "
        "responds once a majority of a range's replicas has flushed; range leaders are spread over all nodes, like "
        "Kafka's partition leaders. Kafka (min.insync.replicas=2, default flush settings) responds once all in-sync "
        "replicas have the data in memory. Transactions run back to back, one record to each partition; rates are "
        "medians of the rounds, latencies in milliseconds. Bulk: ProducerPerformance, "
        f"{megabytes:,} MB, batches of 64 KB, linger 5 ms.",
    )
    table = Table(
        "transactions",
        ["system", "producers", "partitions", "transactions/s", "p50", "p99", "rate, sealog / this system"],
    )
    bulk = Table("produce, MB/s", ["partitions", *names, "sealog / Kafka"])
    running: dict[str, Cluster] = {}
    with JavaLoad() as load:
        try:
            for name in names:
                folder = setting.new_folder(f"cluster-{len(running)}")
                running[name] = MAKERS[name](folder).__enter__()
                load.ask("topic", running[name].address, topic="txn", partitions=PARTITIONS, replication=3)
                # Unmeasured JIT warm-up for the brokers' JVMs and the client's.
                shape = {"topic": "txn", "partitions": PARTITIONS, "width": 4, "producers": 16}
                _ask(result, load, running[name], "concurrent", **shape, seconds=10 * warmup_s, warmup_s=0)
            for count in producers:
                for width in widths:
                    setting.say(f"cluster: {count} producers, {width} partitions")

                    def one(name: str, count: int = count, width: int = width) -> dict[str, object]:
                        return _ask(
                            result,
                            load,
                            running[name],
                            "concurrent",
                            topic="txn",
                            partitions=PARTITIONS,
                            width=width,
                            producers=count,
                            seconds=seconds,
                            warmup_s=warmup_s,
                        )

                    found = alternate(names, rounds, one)
                    _rows(result, table, count, width, found)
            for partitions in widths:
                setting.say(f"cluster: bulk, {partitions} partitions")
                rates = {
                    name: percentile(taken, 50)
                    for name, taken in alternate(
                        names,
                        rounds,
                        lambda name, partitions=partitions: _bulk(  # type: ignore[misc]
                            load, running[name].address, partitions, megabytes
                        ),
                    ).items()
                }
                over = ratio(rates[SEALOG], rates[KAFKA]) if KAFKA in rates else None
                bulk.rows.append([partitions, *(rates[name] for name in names), over])
        finally:
            for cluster in running.values():
                cluster.__exit__(None, None, None)
    result.tables += [table, bulk]
    return result


def _ask(result: Result, load: JavaLoad, cluster: Cluster, op: str, **values: object) -> dict[str, object]:
    """Run a request; on failure, add a note and retry once. With few cores, a stalled leader can be deposed."""
    try:
        return load.ask(op, cluster.address, **values)
    except LoadFailed as error:
        what = str(error).split("\n")[0]
        result.notes.append(f"{type(cluster).__name__}: a run failed and was repeated: {what}")
        result.raw[f"failed {len(result.raw)}"] = f"{error}\n{cluster.logs()}"
    return load.ask(op, cluster.address, **values)


def _rows(
    result: Result, table: Table, count: int, width: int, found: dict[str, list[dict[str, object]]]
) -> None:
    rates = {
        name: percentile([float(str(one["per_second"])) for one in answers], 50)
        for name, answers in found.items()
    }
    for name, answers in found.items():
        ms = Samples.of_times(answers, "txn")
        row = [name, count, width, rates[name], ms.p50, ms.p99]
        table.rows.append([*row, ratio(rates[SEALOG], rates[name])])
    result.raw[f"{count} producers, {width} partitions"] = {
        name: [one["per_second"] for one in answers] for name, answers in found.items()
    }
    if KAFKA in rates:
        result.targets.append(
            Target(
                f"{count} producers, {width} partitions: rate, sealog / Kafka",
                ratio(rates[SEALOG], rates[KAFKA]),
                FACTOR,
                True,
            )
        )


def _bulk(load: JavaLoad, address: str, partitions: int, megabytes: int) -> float:
    records = megabytes * 1_000_000 // 1024
    topic = f"bulk-{partitions}"
    try:
        load.ask("topic", address, topic=topic, partitions=partitions, replication=3)
    except RuntimeError as error:
        if "TopicExists" not in str(error):
            raise
    return throughput.produce(load, address, topic, records=records).megabytes_per_s
