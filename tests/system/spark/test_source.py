"""The source in a real Spark session. See test_source_without_jvm.py for planning and data loss."""

import json
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.streaming import StreamingQuery

from tests.system.spark.harness.topics import Topics, wait_until
from tests.system.spark.session import retry_slow_start, run_to_end
from wire.records.encoding import Record

Sealog = Callable[..., dict[str, str]]


def load(spark: SparkSession, options: dict[str, str]) -> DataFrame:
    return spark.read.format("sealog").options(**options).load()


def numbers(frame: DataFrame) -> list[int]:
    return sorted(int(row.value) for row in frame.select("value").collect())


def test_all_columns_match_the_produced_records(spark: SparkSession, topics: Topics, sealog: Sealog) -> None:
    topic = topics.create(2)
    topics.append(
        topic, [Record(b"k", b"v", (("h", b"x"), ("h", None)), 1_700_000_000_123)], 1, compression=4
    )
    topics.append(topic, [Record(None, None, (), 1_700_000_000_124)], 1)
    frame = load(spark, sealog(subscribe=topic, includeHeaders=True))
    assert frame.schema.simpleString() == (
        "struct<key:binary,value:binary,topic:string,partition:int,offset:bigint,timestamp:timestamp,"
        "timestampType:int,headers:array<struct<key:string,value:binary>>>"
    )
    one, two = frame.withColumn("ms", F.unix_millis("timestamp")).orderBy("offset").collect()
    assert (bytes(one.key), bytes(one.value), one.topic, one.partition, one.offset, one.timestampType) == (
        *(b"k", b"v", topic, 1, 0, 0),
    )
    assert [(h.key, h.value and bytes(h.value)) for h in one.headers] == [("h", b"x"), ("h", None)]
    assert (two.key, two.value, two.offset, two.headers) == (None, None, 1, None)
    assert (one.ms, two.ms) == (1_700_000_000_123, 1_700_000_000_124)


def test_offset_ranges_min_partitions_and_selected_columns(
    spark: SparkSession, topics: Topics, sealog: Sealog
) -> None:
    topic = topics.create(2)
    topics.append_numbers(topic, range(1_000), 0)
    topics.append_numbers(topic, range(1_000, 1_100), 1)
    frame = load(
        spark,
        sealog(
            assign=json.dumps({topic: [0, 1]}),
            startingOffsets=json.dumps({topic: {"0": 990, "1": -2}}),
            endingOffsets=json.dumps({topic: {"0": -1, "1": 50}}),
            minPartitions=5,
            columns="value,partition",
            valueFormat="string",
        ),
    )
    assert frame.columns == ["value", "partition"]
    assert frame.rdd.getNumPartitions() >= 5
    assert numbers(frame) == [*range(990, 1_050)]
    by_time = sealog(subscribe=topic, valueFormat="string", startingTimestamp=1_700_000_000_995)
    by_time["endingOffsetsByTimestamp"] = json.dumps(
        {topic: {"0": 1_700_000_000_998, "1": 1_700_000_001_001}}
    )
    assert numbers(load(spark, by_time)) == [995, 996, 997, 1_000]


def test_string_values_equal_a_cast_and_work_with_from_json(spark: SparkSession, admin: Topics) -> None:
    topic = admin.create()
    values = [b"", b'{"id":1}', b'{"id":2}', b'{"id":3}\n{"id":4}', b"\xff\xc3 not UTF-8", None]
    admin.append(topic, [Record(value, value) for value in values])
    frame = load(spark, admin.options(subscribe=topic, valueFormat="string")).selectExpr(
        "hex(value) <=> hex(CAST(key AS STRING)) AS same", "from_json(value, 'id int').id AS id"
    )
    assert [tuple(row) for row in frame.collect()] == [(True, n) for n in (None, 1, 2, 3, None, None)]


def test_json_uses_the_session_time_zone_and_reads_a_number_as_text(
    spark: SparkSession, admin: Topics
) -> None:
    topic = admin.create()
    admin.append(topic, [Record(None, b'{"t":"2024-01-01 10:00:00","s":12}')])
    spark.conf.set("spark.sql.session.timeZone", "America/New_York")
    try:
        frame = load(spark, admin.options(subscribe=topic, valueFormat="string"))
        parsed = frame.selectExpr("from_json(value, 't timestamp, s string') AS v")
        rows = parsed.selectExpr("CAST(v.t AS STRING)", "v.s").collect()
    finally:
        spark.conf.set("spark.sql.session.timeZone", "UTC")
    assert [tuple(row) for row in rows] == [("2024-01-01 10:00:00", "12")]


def test_create_table_is_refused_and_a_temporary_view_works(spark: SparkSession, admin: Topics) -> None:
    topic = admin.create()
    admin.append_numbers(topic, [1])
    options = ", ".join(f"`{name}` '{value}'" for name, value in admin.options(subscribe=topic).items())
    with pytest.raises(Exception, match="use CREATE TEMPORARY VIEW"):
        spark.sql(f"CREATE TABLE refused USING sealog OPTIONS ({options})")
    spark.sql(f"CREATE OR REPLACE TEMPORARY VIEW accepted USING sealog OPTIONS ({options})")
    assert numbers(spark.table("accepted")) == [1]


def test_each_action_on_a_data_frame_sees_new_records(spark: SparkSession, admin: Topics) -> None:
    topic = admin.create()
    admin.append_numbers(topic, [1])
    frame = load(spark, admin.options(subscribe=topic))
    assert frame.count() == 1
    admin.append_numbers(topic, [2])
    assert frame.count() == 2


def test_a_stream_with_default_options_follows_a_busy_producer(
    spark: SparkSession, admin: Topics, tmp_path: Path
) -> None:
    topic, stop = admin.create(), threading.Event()
    admin.append_numbers(topic, [0])
    received: list[int] = []

    def produce() -> None:
        number = 0
        while not stop.wait(0.02):
            admin.append_numbers(topic, [number := number + 1])

    frame = spark.readStream.format("sealog").options(**admin.options(subscribe=topic)).load()
    writer = frame.writeStream.foreachBatch(lambda batch, _: received.extend(numbers(batch)))

    def start() -> StreamingQuery:
        query = writer.option("checkpointLocation", str(tmp_path)).start()
        wait_until("records arrive", lambda: bool(received) or query.awaitTermination(0.05), 300)
        return query

    with ThreadPoolExecutor(1) as pool:
        producer = pool.submit(produce)
        try:
            query = retry_slow_start(start)
        finally:
            stop.set()
        producer.result()
    query.processAllAvailable()
    query.stop()
    assert received[0] > 0
    assert received == admin.numbers(topic)[received[0] :]


def progress(query: Any) -> list[Any]:
    return [one for one in query.recentProgress if one["numInputRows"]]


def run(frame: DataFrame, folder: Path) -> Any:
    writer = (
        frame.writeStream.format("parquet")
        .option("path", str(folder / "out"))
        .option("checkpointLocation", str(folder / "checkpoint"))
        .trigger(availableNow=True)
    )
    return run_to_end(writer.start)


def test_a_stream_obeys_the_rate_limit_reports_its_lag_and_resumes(
    spark: SparkSession, topics: Topics, sealog: Sealog, tmp_path: Path
) -> None:
    topic = topics.create(2)
    topics.append_numbers(topic, range(60), 0)
    topics.append_numbers(topic, range(60, 80), 1)
    options = sealog(
        subscribePattern=f"{topic}|{topic}-more",
        startingOffsets="earliest",
        maxOffsetsPerTrigger=40,
        valueFormat="string",
    )
    frame = spark.readStream.format("sealog").options(**options).load()
    done = progress(run(frame, tmp_path))
    assert [one["numInputRows"] for one in done] == [40, 40]
    source = done[0]["sources"][0]
    assert json.loads(source["endOffset"]) == {topic: {"0": 30, "1": 10}}
    assert json.loads(source["latestOffset"]) == {topic: {"0": 60, "1": 20}}
    assert numbers(spark.read.parquet(str(tmp_path / "out"))) == [*range(80)]
    topics.append_numbers(topic, range(80, 90), 1)
    done = progress(run(frame, tmp_path))
    assert sum(one["numInputRows"] for one in done) == 10


@pytest.mark.soak
def test_a_stream_resumes_from_its_checkpoint_whatever_its_starting_options_say(
    spark: SparkSession, topics: Topics, sealog: Sealog, tmp_path: Path
) -> None:
    topic = topics.create()
    for round_, starting in enumerate([{topic: {"0": 4}}, {topic: {"0": -1}}, {topic: {"7": 0}}]):
        topics.append_numbers(topic, range(10 * round_, 10 * round_ + 10))
        options = sealog(subscribe=topic, startingOffsets=json.dumps(starting))
        run(spark.readStream.format("sealog").options(**options).load(), tmp_path)
    assert numbers(spark.read.parquet(str(tmp_path / "out"))) == [*range(4, 30)]
    with pytest.raises(Exception, match="must list exactly the subscribed partitions"):
        run(spark.readStream.format("sealog").options(**options).load(), tmp_path / "new")


def test_errors_reach_the_user_through_spark(spark: SparkSession, sealog: Sealog) -> None:
    with pytest.raises(Exception, match="did you mean subscribe"):
        load(spark, sealog(subscrib="t"))
    with pytest.raises(Exception, match="topic no-such-topic does not exist"):
        load(spark, sealog(subscribe="no-such-topic")).count()
