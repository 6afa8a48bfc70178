"""Tiered storage on MinIO: commit latency during uploads, Spark reads from the store, and the broker's memory."""

from __future__ import annotations

import os
import tempfile
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from bench.load import JavaLoad
from bench.report import Plot, Result, Table, Target, percentile
from bench.setting import KAFKA, Samples, Setting, alternate
from bench.systems.admin_clients import LayoutClient
from bench.systems.minio import MinioProcess
from bench.systems.sealog import SealogProcess
from bench.systems.server_process import ServerProcess
from bench.systems.spark import MASTER, session
from bench.systems.usage import usage
from bench.workloads.turns import COMMIT
from storage.tiered.manifest import Manifest
from storage.tiered.reader import list_topics
from storage.tiered.urls import open_store

SHORT = "Tiered storage: commits during uploads, Spark from the store, memory."
MEASUREMENTS = ("commits", "memory", "spark")
TINY = {"commit_s": 0.3, "rounds": 1, "rows": 400, "history_mib": 2, "segment_kib": 128}
QUICK = {"commit_s": 6.0, "rounds": 3, "rows": 600_000, "history_mib": 512, "segment_kib": 1024}
FULL = {"commit_s": 30.0, "rounds": 5, "rows": 3_000_000, "history_mib": 8192, "segment_kib": 1024}

PARTITIONS = 4
RECORD_BYTES = 1024
BACKGROUND_MIB_PER_S = 8
BACKGROUND_SEGMENT_BYTES = 8 << 20
TIMEOUT_S = 600.0
_VALUE = os.urandom(RECORD_BYTES)
_TIERED = {"remote.storage.enable": "true", "retention.ms": "-1"}


def run(
    folder: Path,
    *,
    commit_s: float,
    rounds: int,
    rows: int,
    history_mib: int,
    segment_kib: int,
    parts: Collection[str] = MEASUREMENTS,
) -> Result:
    result = Result(
        "tiered",
        "Tiered storage",
        "One broker and MinIO on the same machine. MinIO stands in for a remote service: while commits are measured, "
        "it runs at the lowest CPU priority and stores its objects in memory, so that its flushes do not delay the "
        "broker's. Records have 1 KB of random bytes.",
    )
    if "commits" in parts:
        with (
            tempfile.TemporaryDirectory(dir="/dev/shm") as memory,
            MinioProcess(Path(memory) / "minio", niceness=19) as minio,
        ):
            _commits(folder, minio, commit_s, rounds, result)
    with MinioProcess(folder / "minio") as minio:
        if "memory" in parts:
            _memory(folder, minio, history_mib, segment_kib, result)
        if "spark" in parts:
            _spark(folder, minio, rows, rounds, result)
    return result


def _broker(folder: Path, minio: MinioProcess, name: str) -> SealogProcess:
    return SealogProcess(
        folder / name,
        env=minio.client_env,
        settings={"remote_storage.url": minio.url(name), "retention_check_interval_ms": 5_000},
    )


def _commits(folder: Path, minio: MinioProcess, seconds: float, rounds: int, result: Result) -> None:
    """Measure commits beside the same background writes, which go to a local topic or to a tiered one."""
    size = {"segment.bytes": str(BACKGROUND_SEGMENT_BYTES)}
    with JavaLoad() as load, _broker(folder, minio, "commits") as broker:
        _create(broker, "commits", {})
        _create(broker, "local", size)
        _create(broker, "tiered", size | _TIERED)
        turns = partial(
            load.ask, "turns", broker, topic="commits", partitions=1, modes=[COMMIT], turns=1 << 30
        )
        turns(warmup=1, seconds=seconds)
        written = {"local": 0, "tiered": 0}

        def measure(topic: str) -> list[float]:
            with _background_writes(broker, topic, written):
                answer = turns(warmup=1, seconds=seconds)
            if topic == "tiered":  # Its uploads must not run into the next measurement.
                _upload_all(broker, minio, "commits", topic, written[topic])
            return [micros / 1000 for micros in answer[COMMIT]]

        found = {topic: Samples(taken) for topic, taken in alternate(list(written), rounds, measure).items()}
    table = Table(
        f"Commit latency in ms, beside {BACKGROUND_MIB_PER_S} MiB/s of writes to another topic with "
        f"{BACKGROUND_SEGMENT_BYTES >> 20} MiB segments; {rounds} rounds of {seconds:g} s",
        ["the other topic", "commits", "p50", "p99"],
    )
    table.rows = [[topic, one.count, one.p50, one.p99] for topic, one in found.items()]
    result.tables.append(table)
    text = "Commit p99 during uploads against without"
    result.targets.append(Target.ratio(text, found["tiered"].p99, found["local"].p99, "ms", at_most=1.2))


@contextmanager
def _background_writes(broker: ServerProcess, topic: str, written: dict[str, int]) -> Iterator[None]:
    """Write at a fixed rate, and count the records in `written`."""
    stop = threading.Event()

    def write() -> None:
        began, count = time.monotonic(), 0
        while not stop.wait(0.01):
            due = int((time.monotonic() - began) * (BACKGROUND_MIB_PER_S << 20) / RECORD_BYTES)
            _send(producer, topic, due - count)
            written[topic] += due - count
            count = due

    producer = _producer(broker)
    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
    _flush(producer)


def _memory(folder: Path, minio: MinioProcess, history_mib: int, segment_kib: int, result: Result) -> None:
    steps = 8
    records = (history_mib << 20) // RECORD_BYTES // steps
    settings = _TIERED | {
        "segment.bytes": str(segment_kib << 10),
        "local.retention.bytes": str(segment_kib << 10),
    }
    points = []
    with _broker(folder, minio, "memory") as broker:
        assert broker.process is not None
        _create(broker, "history", settings)
        producer = _producer(broker)
        for step in range(1, steps + 1):
            _send(producer, "history", records)
            _flush(producer)
            _upload_all(broker, minio, "memory", "history", step * records)
            points.append((step * history_mib / steps, _resident_mib(broker.process.pid)))
    title = f"Resident memory of the broker and its child processes, with segments of {segment_kib} KiB"
    result.tables.append(
        Table(title, ["remote history, MiB", "memory, MiB"], [list(point) for point in points])
    )
    result.plots.append(Plot("Memory as the remote history grows", "history, MiB", "MiB", {"sealog": points}))
    text = "Memory with all of the history against a quarter"
    result.targets.append(Target.ratio(text, points[-1][1], points[1][1], "MiB", at_most=1.1))


def _resident_mib(pid: int) -> float:
    children = (
        int(child)
        for file in Path(f"/proc/{pid}/task").glob("*/children")
        for child in file.read_text().split()
    )
    return usage(pid).resident_mib + sum(map(_resident_mib, children))


def _spark(folder: Path, minio: MinioProcess, rows: int, rounds: int, result: Result) -> None:
    with _broker(folder, minio, "spark") as broker, Setting(folder).system(KAFKA) as kafka:
        for system, settings in ((broker, _TIERED), (kafka, {})):
            _create(system, "in", settings)
            producer = _producer(system)
            _send(producer, "in", rows)
            _flush(producer)
        _upload_all(broker, minio, "spark", "in", rows)
        store = {f"remoteStorage.{name}": value for name, value in minio.client_options.items()}
        ours, theirs = "sealog's connector, from the store", "Kafka connector, from Kafka"
        ways = {
            ours: ("sealog", broker, store | {"remoteStorage": minio.url("spark")}),
            "sealog's connector, from the broker": ("sealog", broker, {}),
            theirs: ("kafka", kafka, {}),
        }
        with session() as spark:

            def rate(name: str) -> float:
                format_, system, options = ways[name]
                common = {
                    "kafka.bootstrap.servers": system.address,
                    "kafka.isolation.level": "read_committed",
                }
                began = time.perf_counter()
                frame = spark.read.format(format_).options(**common, **options, subscribe="in").load()
                frame.write.format("noop").mode("overwrite").save()
                return rows / (time.perf_counter() - began) / 1000

            rates = {name: taken[1:] for name, taken in alternate(list(ways), 1 + rounds, rate).items()}
    table = Table(
        f"Spark ({MASTER}) reads {rows:,} rows from {PARTITIONS} partitions into the noop sink; thousands of rows/s, "
        f"including planning, in {rounds} rounds after one that warms up",
        ["", "median", "worst", "best"],
    )
    table.rows = [[name, percentile(taken, 50), min(taken), max(taken)] for name, taken in rates.items()]
    result.tables.append(table)
    text = "Spark from the store against the Kafka connector from Kafka"
    medians = percentile(rates[ours], 50), percentile(rates[theirs], 50)
    result.targets.append(Target.ratio(text, *medians, "thousand rows/s", at_least=2.0))


def _create(system: ServerProcess, topic: str, settings: Mapping[str, str]) -> None:
    admin = AdminClient({"bootstrap.servers": system.address, "log_level": 2})
    admin.create_topics([NewTopic(topic, PARTITIONS, 1, config=dict(settings))])[topic].result(TIMEOUT_S)


def _producer(system: ServerProcess) -> Producer:
    return Producer(
        {"bootstrap.servers": system.address, "log_level": 2, "enable.idempotence": True, "batch.size": 65536}
    )


def _send(producer: Producer, topic: str, records: int) -> None:
    for number in range(records):
        while len(producer) > 20_000:
            producer.poll(0.005)
        producer.produce(topic, _VALUE, partition=number % PARTITIONS)
    producer.poll(0)


def _flush(producer: Producer) -> None:
    if undelivered := producer.flush(TIMEOUT_S):
        raise RuntimeError(f"{undelivered} records were not delivered within {TIMEOUT_S:g} s")


def _upload_all(broker: ServerProcess, minio: MinioProcess, prefix: str, topic: str, records: int) -> None:
    """Seal the topic's active segments, and wait until the store has all of its `records`."""
    with LayoutClient(broker.address) as client:
        for first, _ in client.describe(topic).ranges:
            client.seal(topic, first)
    store = open_store(minio.url(prefix), minio.client_options)

    def is_complete(manifest: Manifest) -> bool:
        return sum(partition.end for partition in manifest.partitions) == records

    _wait(lambda: any(map(is_complete, list_topics(store, topic.__eq__))), broker)


def _wait(condition: Callable[[], bool], broker: ServerProcess) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        broker.check_alive()
        if time.monotonic() > deadline:
            raise TimeoutError(f"the uploads did not finish within {TIMEOUT_S:g} s:\n{broker.log_tail()}")
        time.sleep(0.2)
