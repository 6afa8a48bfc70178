"""The sink in a real Spark session, with injected faults: every row exactly once, and every batch atomically.

See test_sink_processes.py for killed drivers and executors, and test_sink_without_jvm.py for the commit rules.
"""

import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from tests.support.broker_process import BrokerProcess
from tests.system.spark.harness.faults import FaultySource
from tests.system.spark.harness.sink_queries import PARTITIONS, batches_stay_atomic, run, stream
from tests.system.spark.harness.topics import Topics, wait_until
from tests.system.spark.session import run_to_end

Sealog = Callable[..., dict[str, str]]

pytestmark = pytest.mark.timeout(1_500)


@pytest.fixture(scope="module", autouse=True)
def _faults(spark: SparkSession) -> None:
    spark.dataSource.register(FaultySource)


@pytest.fixture
def source_and_target(topics: Topics) -> tuple[str, str]:
    """A topic with one batch of input, and an empty topic."""
    source, target = topics.create(1, "in"), topics.create(PARTITIONS, "out")
    topics.append_numbers(source, range(100))
    return source, target


def test_a_replay_is_skipped(
    spark: SparkSession,
    broker: BrokerProcess,
    topics: Topics,
    source_and_target: tuple[str, str],
    tmp_path: Path,
) -> None:
    source, target = source_and_target
    checkpoint = tmp_path / "checkpoint"
    # The random key makes the rows differ on every run, so only Spark's offset log can identify the replay.
    frame = stream(spark, broker.address, source, tasks=1).selectExpr("uuid() AS key", "value")
    with batches_stay_atomic(broker.address, target):
        run(frame, broker.address, target, tmp_path)
        # A crash between the sink's commit and Spark's own leaves the batch without a commit file.
        for path in (checkpoint / "commits").iterdir():
            path.unlink()
        run(frame, broker.address, target, tmp_path)
    assert topics.numbers(target) == [*range(100)]


@pytest.mark.soak
def test_new_rows_under_a_restored_checkpoint_are_not_dropped(
    spark: SparkSession,
    broker: BrokerProcess,
    topics: Topics,
    source_and_target: tuple[str, str],
    tmp_path: Path,
) -> None:
    source, target = source_and_target
    checkpoint = tmp_path / "checkpoint"
    frame = stream(spark, broker.address, source, per_batch=1_000).selectExpr("uuid() AS key", "value")
    with batches_stay_atomic(broker.address, target):
        run(frame, broker.address, target, tmp_path)
        shutil.copytree(checkpoint, tmp_path / "backup")
        topics.append_numbers(source, range(100, 200))
        run(frame, broker.address, target, tmp_path)
    shutil.rmtree(checkpoint)
    shutil.copytree(tmp_path / "backup", checkpoint)
    topics.append_numbers(source, range(200, 300))
    with pytest.raises(Exception, match=r"batch 1 was not written.*it had different rows"):
        run(frame, broker.address, target, tmp_path)
    assert topics.numbers(target) == [*range(200)]
    run(frame, broker.address, target, tmp_path, sinkId="after-restore")
    assert topics.numbers(target) == sorted([*range(300), *range(100, 200)])


@pytest.mark.parametrize("fault", [pytest.param("raise", marks=pytest.mark.soak), "kill-worker"])
def test_the_rows_of_a_failed_task_are_never_visible(
    fault: str,
    spark: SparkSession,
    broker: BrokerProcess,
    topics: Topics,
    source_and_target: tuple[str, str],
    tmp_path: Path,
) -> None:
    source, target = source_and_target
    with batches_stay_atomic(broker.address, target):
        run(stream(spark, broker.address, source), broker.address, target, tmp_path, fault)
    assert (tmp_path / "fault").exists()
    assert topics.numbers(target) == [*range(100)]


@pytest.mark.soak
def test_a_query_whose_task_always_fails_can_be_restarted(
    spark: SparkSession,
    broker: BrokerProcess,
    topics: Topics,
    source_and_target: tuple[str, str],
    tmp_path: Path,
) -> None:
    source, target = source_and_target
    with batches_stay_atomic(broker.address, target):
        with pytest.raises(Exception, match="the task fails every time"):
            run(stream(spark, broker.address, source), broker.address, target, tmp_path, "always-raise")
        assert topics.numbers(target) == []
        run(stream(spark, broker.address, source, tasks=1), broker.address, target, tmp_path)
    assert topics.numbers(target) == [*range(100)]


@pytest.mark.soak
def test_an_abort_after_a_lost_commit_response_keeps_the_batch(
    spark: SparkSession,
    broker: BrokerProcess,
    topics: Topics,
    source_and_target: tuple[str, str],
    tmp_path: Path,
) -> None:
    source, target = source_and_target
    topics.append_numbers(source, range(100, 200))
    with batches_stay_atomic(broker.address, target):
        with pytest.raises(Exception, match="the commit response is lost"):
            run(stream(spark, broker.address, source), broker.address, target, tmp_path, "raise-after-commit")
        assert topics.numbers(target) == [*range(100)]
        run(stream(spark, broker.address, source, tasks=3), broker.address, target, tmp_path)
    assert topics.numbers(target) == [*range(200)]


def restart_when_killed(broker: BrokerProcess) -> None:
    process = broker.process
    assert process is not None
    wait_until("the broker is killed", lambda: process.poll() is not None, 300.0)
    broker.end()
    broker.start()


@pytest.mark.soak
def test_a_commit_survives_a_killed_broker(
    spark: SparkSession, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """The first kill comes before the commit request arrives. The second comes at some point during the commit."""
    with BrokerProcess(tmp_path / "data") as broker, Topics(broker.address) as topics:
        source, target = topics.create(1, "in"), topics.create(PARTITIONS, "out")
        topics.append_numbers(source, range(100))
        # The query must run in this thread, because Spark finds Python data sources through the active session.
        with batches_stay_atomic(broker.address, target), ThreadPoolExecutor() as pool:
            for round_, delay_ms in enumerate((0.0, 4.0)):
                assert broker.process is not None
                folder = tmp_path_factory.mktemp("round_")
                (folder / "checkpoint").symlink_to(tmp_path / "checkpoint")
                (tmp_path / "checkpoint").mkdir(exist_ok=True)
                fault = f"kill-broker-in-commit:{broker.process.pid},{delay_ms}"
                frame = stream(spark, broker.address, source)
                restarted = pool.submit(restart_when_killed, broker)
                run(frame, broker.address, target, folder, fault)
                restarted.result()
                topics.client.reset()
                assert topics.numbers(target) == [*range(100 * (round_ + 1))]
                topics.append_numbers(source, range(100 * (round_ + 1), 100 * (round_ + 2)))


def test_foreach_batch_writes_to_two_topics_and_a_new_checkpoint_is_an_error(
    spark: SparkSession, topics: Topics, sealog: Sealog, source_and_target: tuple[str, str], tmp_path: Path
) -> None:
    source, first = source_and_target
    second = topics.create()

    def write(batch: DataFrame, batch_id: int) -> None:
        for topic in (first, second):
            batch.write.format("sealog").options(**sealog(topic=topic, sinkId="s", batchId=batch_id)).mode(
                "append"
            ).save()

    frame = stream(spark, topics.settings.servers_text, source, tasks=1)
    writer = frame.writeStream.outputMode("update").foreachBatch(write).trigger(availableNow=True)
    run_to_end(writer.option("checkpointLocation", str(tmp_path / "first")).start)
    with pytest.raises(Exception, match="another query or another checkpoint"):
        run_to_end(writer.option("checkpointLocation", str(tmp_path / "second")).start)
    assert topics.numbers(first) == topics.numbers(second) == [*range(100)]


def save(frame: Any, options: dict[str, str], folder: Path, fault: str = "") -> None:
    options |= {"fault": fault, "fault_file": str(folder / "fault")}
    frame.write.format("sealog_faulty").options(**options).mode("append").save()


def test_a_data_frame_is_written_atomically(
    spark: SparkSession, broker: BrokerProcess, topics: Topics, sealog: Sealog, tmp_path: Path
) -> None:
    target = topics.create(PARTITIONS)
    frame = spark.range(0, 100, 1, 3).select(F.col("id").cast("string").alias("value"))
    with batches_stay_atomic(broker.address, target):
        with pytest.raises(Exception, match="the job fails at its end"):
            save(frame, sealog(topic=target), tmp_path, "raise-before-commit")
        assert topics.numbers(target) == []
        (tmp_path / "fault").unlink()
        save(frame, sealog(topic=target), tmp_path, "raise")
        assert topics.numbers(target) == [*range(100)]


def test_rows_go_to_their_topics_and_partitions_with_keys_and_headers(
    spark: SparkSession, topics: Topics, sealog: Sealog
) -> None:
    names = [topics.create(PARTITIONS) for _ in range(2)]
    rows = [
        (
            names[n % 2],
            n % PARTITIONS if n % 5 == 0 else None,
            None if n % 7 == 0 else f"k{n}",
            f"{n}",
            [("h", bytearray(b"x"))],
        )
        for n in range(60)
    ]
    schema = "topic string, partition int, key string, value string, headers array<struct<key:string,value:binary>>"
    frame = spark.createDataFrame(rows, schema).withColumn("ignored", F.array(F.current_date()))
    options = sealog(**{"kafka.compression.type": "zstd", "kafka.batch.size": 200, "kafka.acks": "all"})
    frame.write.format("sealog").options(**options).mode("append").save()
    back = (
        spark.read.format("sealog").options(**sealog(subscribe=",".join(names), includeHeaders=True)).load()
    )
    found = {int(row.value): row for row in back.collect()}
    assert sorted(found) == [*range(60)]
    for n, (topic, partition, key, _, _) in enumerate(rows):
        row = found[n]
        assert row.topic == topic
        assert partition is None or row.partition == partition
        assert (row.key and bytes(row.key).decode()) == key
        assert [(one.key, bytes(one.value)) for one in row.headers] == [("h", b"x")]


def test_the_documented_limits_of_python_data_sources_still_apply(
    spark: SparkSession, admin: Topics, tmp_path: Path
) -> None:
    """If a new Spark version lifts one of them, update docs/guides/spark.md, "Limits"."""
    options = admin.options(topic=admin.create())
    writer = spark.sql("SELECT '1' AS value").write.format("sealog").options(**options)
    with pytest.raises(Exception, match="UNSUPPORTED_DATA_SOURCE_SAVE_MODE"):
        writer.save()
    with ThreadPoolExecutor(1) as pool, pytest.raises(Exception, match="DATA_SOURCE_NOT_FOUND"):
        pool.submit(writer.mode("append").save).result()
    updates = spark.readStream.format("rate").load().writeStream.format("sealog").outputMode("update")
    with pytest.raises(Exception, match="does not support Update mode"):
        run_to_end(updates.options(**options, checkpointLocation=str(tmp_path)).start)
