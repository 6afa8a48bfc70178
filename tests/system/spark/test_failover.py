"""Readers and writers keep running while brokers are killed."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyarrow as pa

from pyspark_sealog.errors import SealogError
from tests.support.broker_process import BrokerProcess
from tests.support.campaigns import campaign_size
from tests.system.cluster.harness.brokers import Brokers
from tests.system.spark.harness.topics import Topics, wait_until
from tests.system.spark.harness.without_jvm import QueryRun, batch_reader, read_numbers, rows, stream_reader
from wire.errors import KafkaError


def test_tasks_and_commits_survive_restarts_of_a_single_broker(own_broker: BrokerProcess) -> None:
    def restart() -> None:
        own_broker.sigkill()
        own_broker.start()

    def batches() -> Iterator[pa.RecordBatch]:
        for start in range(0, 3_000, 300):
            if start == 900:
                restart()
            yield rows(range(start, start + 300))

    with Topics(own_broker.address) as admin:
        topic = admin.create()
        run = QueryRun(admin.options(topic=topic, **{"kafka.batch.size": 2_000}), "q")
        messages = run.run_tasks(0, batches())
        restart()
        run.commit(messages)
        reader = batch_reader(admin.options(subscribe=topic, **{"kafka.max.partition.fetch.bytes": 1_500}))
        (partition,) = reader.partitions()
        values = []
        for index, batch in enumerate(reader.read(partition)):
            values += batch.column("value").to_pylist()
            if index == 1:
                restart()
        assert list(map(int, values)) == [*range(3_000)]


def test_a_stream_survives_killed_nodes_and_reads_each_row_once(tmp_path: Path) -> None:
    """The reader must never fail. A write may, because a failover can abort it; Spark then runs it again."""
    stop = threading.Event()
    written: list[int] = []
    received: list[int] = []

    def write(options: dict[str, str]) -> None:
        batch_id, failures = 0, 0
        while not stop.wait(0.05):
            numbers = range(len(written), len(written) + 12)
            try:
                QueryRun(options, "q").write(batch_id, rows(numbers))
            except (SealogError, KafkaError):
                failures += 1
                if failures > 3:
                    raise
            else:
                written.extend(numbers)
                batch_id, failures = batch_id + 1, 0

    def read(options: dict[str, str]) -> None:
        reader = stream_reader(options)
        start = reader.initialOffset()
        while not finished.wait(0.02):
            end = reader.latestOffset(start, reader.getDefaultReadLimit())
            if end != start:
                received.extend(read_numbers(reader, reader.partitions(start, end)))
            start = end
        reader.stop()

    def wait_for_records(count: int) -> None:
        wait_until(
            "the stream has advanced", lambda: len(received) >= count or any(job.done() for job in jobs)
        )
        for job in jobs:
            if job.done():
                job.result()

    finished = threading.Event()
    with Brokers(tmp_path) as cluster, Topics(cluster.bootstrap) as admin, ThreadPoolExecutor(2) as pool:
        topic = admin.create(6)
        writer = pool.submit(write, admin.options(topic=topic))
        jobs = [writer, pool.submit(read, admin.options(subscribePattern=topic, startingOffsets="earliest"))]
        try:
            for kill in range(campaign_size("SEALOG_SPARK_KILLS", 3, soak=15)):
                wait_for_records(len(written) + 24)
                node = cluster.leader() if kill == 0 else kill % 3
                cluster.kill(node)
                wait_for_records(len(written) + 24)
                cluster.launch(node)
                cluster.leader()
            stop.set()
            jobs.remove(writer)
            writer.result()
            wait_for_records(len(written))
        finally:
            stop.set()
            finished.set()
        assert sorted(received) == admin.numbers(topic) == written
