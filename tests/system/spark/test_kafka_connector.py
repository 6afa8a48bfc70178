"""Spark's own Kafka connector against sealog: batch and streaming, reads and writes, both isolation levels."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pyarrow as pa
import pytest
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from pyspark_sealog.client.encode import Rows
from pyspark_sealog.sink.producer import Producer
from tests.support.toolchains import require_program
from tests.system.spark.harness.topics import Topics
from wire.client.metadata import TopicPartition

Sealog = Callable[..., dict[str, str]]


@pytest.fixture(scope="module", autouse=True)
def _jars() -> None:
    require_program("mvn", "the Kafka connector's jars cannot be fetched")


def write_in_a_transaction(topics: Topics, topic: str, numbers: range) -> Producer:
    """Write records to partition 0, and leave the transaction open."""
    producer = Producer(topics, f"{topic}-{numbers.start}")
    producer.init()
    producer.send([(TopicPartition(topic, 0), Rows(None, pa.array([b"%d" % n for n in numbers]), None))])
    producer.flush()
    return producer


@pytest.fixture
def mixed(topics: Topics) -> Iterator[str]:
    """A topic in which 0-9 are committed, 10-19 aborted, 20-29 not transactional, and 30-39 aborted."""
    topic = topics.create(2)
    write_in_a_transaction(topics, topic, range(10)).commit()
    write_in_a_transaction(topics, topic, range(10, 20)).abort()
    topics.append_numbers(topic, range(20, 30))
    write_in_a_transaction(topics, topic, range(30, 40)).abort()
    return topic


def numbers(frame: DataFrame) -> list[int]:
    return sorted(int(bytes(row.value)) for row in frame.select("value").collect())


@pytest.mark.parametrize(
    ("isolation", "expected"),
    [("read_committed", [*range(10), *range(20, 30)]), ("read_uncommitted", [*range(40)])],
)
def test_reading_in_batches_and_as_a_stream(
    isolation: str, expected: list[int], mixed: str, spark: SparkSession, sealog: Sealog, tmp_path: Path
) -> None:
    options = sealog(
        subscribe=mixed, startingOffsets="earliest", maxOffsetsPerTrigger=30, includeHeaders=True
    ) | {"kafka.isolation.level": isolation}
    assert numbers(spark.read.format("kafka").options(**options).load()) == expected
    query = (
        spark.readStream.format("kafka")
        .options(**options)
        .load()
        .select("value")
        .writeStream.format("parquet")
        .option("path", str(tmp_path / "out"))
        .option("checkpointLocation", str(tmp_path / "checkpoint"))
        .trigger(availableNow=True)
        .start()
    )
    query.awaitTermination()
    assert numbers(spark.read.parquet(str(tmp_path / "out"))) == expected


def test_a_read_stops_at_an_open_transaction(topics: Topics, spark: SparkSession, sealog: Sealog) -> None:
    topic = topics.create()
    topics.append_numbers(topic, range(5))
    open_ = write_in_a_transaction(topics, topic, range(5, 10))
    options = sealog(subscribe=topic) | {"kafka.isolation.level": "read_committed"}
    assert numbers(spark.read.format("kafka").options(**options).load()) == [*range(5)]
    open_.commit()
    assert numbers(spark.read.format("kafka").options(**options).load()) == [*range(10)]


def test_writing_in_batches_and_as_a_stream(
    topics: Topics, spark: SparkSession, sealog: Sealog, tmp_path: Path
) -> None:
    source, target = topics.create(2), topics.create(2)
    frame = spark.range(100).select(
        F.col("id").cast("string").alias("key"), F.col("id").cast("string").alias("value")
    )
    frame.write.format("kafka").options(**sealog(topic=source)).save()
    query = (
        spark.readStream.format("kafka")
        .options(**sealog(subscribe=source, startingOffsets="earliest"))
        .load()
        .select("key", "value")
        .writeStream.format("kafka")
        .options(**sealog(topic=target))
        .option("checkpointLocation", str(tmp_path / "checkpoint"))
        .trigger(availableNow=True)
        .start()
    )
    query.awaitTermination()
    ours = spark.read.format("sealog").options(**sealog(subscribe=target)).load()
    assert numbers(ours) == [*range(100)]
    same_partitions = ours.select("key", "partition").join(
        spark.read.format("kafka").options(**sealog(subscribe=source)).load().select("key", "partition"),
        ["key", "partition"],
    )
    assert same_partitions.count() == 100, "both sinks choose the same partition for a key"
