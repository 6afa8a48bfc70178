"""The pipeline's two streaming queries, its table jobs, and the batch write that feeds them. Each is exactly once:

flights.json -> flights-raw -> [clean, enrich] -> flights -> [delays per week, carrier, airport] -> delays -> table
debits, credits -> two tables with common snapshots
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import pyspark
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.streaming import StreamingQuery

from examples.pipeline.tables import DELTA_TABLE, TRANSFER_SCHEMA, TRANSFER_TOPICS, WINDOW_DAYS
from pyspark_sealog.client.cluster import Cluster
from pyspark_sealog.client.settings import client_settings
from pyspark_sealog.tables.__main__ import session_settings
from pyspark_sealog.tables.delta import DeltaTable
from pyspark_sealog.tables.job import TableJob
from pyspark_sealog.tables.settings import Format, TableSettings
from pyspark_sealog.tables.writer import TableWriter

RAW: Final = "flights-raw"
CLEAN: Final = "flights"
DELAYS: Final = "delays"

RAW_SCHEMA: Final = (
    "id bigint, time_hour timestamp, carrier string, origin string, dest string, "
    "dep_delay double, arr_delay double, distance bigint"
)
CLEAN_SCHEMA: Final = (
    "id bigint, time timestamp, carrier string, airline string, origin string, dest string, airport string, "
    "dep_delay int, arr_delay int, wind_speed double, visib double"
)
DELAYS_SCHEMA: Final = (
    "week timestamp, carrier string, origin string, flights bigint, dep_delay bigint, arr_delay bigint"
)
PARTITIONS: Final = 4
TRIGGER_INTERVAL: Final = "1 second"
MAX_BATCHES: Final = 6
MIN_BATCHES: Final = 3
"""The flights are enriched in several batches, so that the job can be killed halfway."""


def batch_size(flights: int) -> int:
    """Return the number of flights per batch. Every batch costs seconds regardless of its size, so use few."""
    return flights // min(max(MIN_BATCHES, flights // 50_000), MAX_BATCHES) + 1


def session(folder: Path, jars: str) -> SparkSession:
    """Start a small local Spark session with Delta Lake, which Spark downloads unless `jars` names its files."""
    delta = session_settings(DeltaTable, {"spark.jars": jars} if jars else {}, pyspark.__version__)
    spark: SparkSession = (
        SparkSession.builder.master("local[2]")
        .appName("sealog pipeline")
        .config(map=delta)
        .config("spark.ui.enabled", "false")
        .config("spark.driver.memory", "1g")
        # The job is too short for the JVM's optimizing compiler to pay off.
        .config("spark.driver.extraJavaOptions", "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC")
        .config("spark.sql.shuffle.partitions", "2")
        .config("spark.sql.session.timeZone", "UTC")
        .config("spark.sql.warehouse.dir", str(folder / "warehouse"))
        .getOrCreate()
    )
    spark.sparkContext.setLogLevel("OFF")
    return spark


class Pipeline:
    """The queries. `folder` holds the input files, the Delta table and the checkpoints."""

    def __init__(self, spark: SparkSession, bootstrap: str, folder: Path) -> None:
        self._spark = spark
        self._broker = {"kafka.bootstrap.servers": bootstrap}
        self._folder = folder

    def make_topics(self) -> None:
        with Cluster(client_settings(self._broker)) as cluster:
            for topic in (RAW, CLEAN, DELAYS):
                cluster.create_topic(topic, PARTITIONS)

    def feed(self) -> None:
        """Write all raw flights atomically. With `sinkId` and `batchId`, a restarted job does not write them again."""
        lines = self._spark.read.text(str(self._folder / "flights.json")).coalesce(1)
        once = {"topic": RAW, "sinkId": "pipeline-feed", "batchId": "0"}
        lines.write.format("sealog").options(**self._broker, **once).mode("append").save()

    def enrich(self, flights_per_batch: int) -> StreamingQuery:
        """Keep completed flights, and add the airline, the destination airport and the weather at departure."""
        flights = self._topic(RAW, RAW_SCHEMA, maxOffsetsPerTrigger=str(flights_per_batch)).alias("f")
        airlines = self._csv("airlines").select("carrier", F.col("name").alias("airline"))
        airports = self._csv("airports").select(F.col("faa").alias("dest"), F.col("name").alias("airport"))
        weather = (
            self._csv("weather")
            .dropDuplicates(["origin", "time_hour"])
            .selectExpr(
                "origin",
                "to_timestamp(time_hour) AS time_hour",
                "double(wind_speed) AS wind_speed",
                "double(visib) AS visib",
            )
        )
        clean = (
            flights.where("dep_delay IS NOT NULL AND arr_delay IS NOT NULL")
            .join(F.broadcast(airlines), "carrier", "left")
            .join(F.broadcast(airports), "dest", "left")
            .join(F.broadcast(weather), ["origin", "time_hour"], "left")
            .selectExpr(
                "id",
                "time_hour AS time",
                *("carrier", "airline", "origin", "dest", "airport"),
                "int(dep_delay) AS dep_delay",
                "int(arr_delay) AS arr_delay",
                *("wind_speed", "visib"),
            )
        )
        return self._to_topic(clean, CLEAN, "enrich")

    def delays(self) -> StreamingQuery:
        """Sum the delays per week, carrier and departure airport. A week is emitted once the watermark passes it.

        This query sees each batch of `enrich` completely or not at all, however many tasks wrote it. Event time
        therefore hardly goes back between batches, and a watermark of one day is enough.
        """
        sums = (
            self._topic(CLEAN, CLEAN_SCHEMA)
            .withWatermark("time", "1 day")
            .groupBy(F.window("time", f"{WINDOW_DAYS} days"), "carrier", "origin")
            .agg(
                F.count("id").alias("flights"),
                F.sum("dep_delay").alias("dep_delay"),
                F.sum("arr_delay").alias("arr_delay"),
            )
            .selectExpr("window.start AS week", "carrier", "origin", "flights", "dep_delay", "arr_delay")
        )
        return self._to_topic(sums, DELAYS, "delays", key="concat(carrier, '-', origin)")

    def table(self) -> TableJob:
        """Keep the weekly delays as a Delta table, as `python -m pyspark_sealog.tables` would."""
        return TableJob(self._table_writer(DELAYS, DELAYS_SCHEMA, DELTA_TABLE))

    def ledger(self) -> TableJob:
        """Keep the debits and the credits as two tables. One job writes both, so they have the same snapshots."""
        return TableJob(*(self._table_writer(topic, TRANSFER_SCHEMA, topic) for topic in TRANSFER_TOPICS))

    def _table_writer(self, topic: str, schema: str, directory: str) -> TableWriter:
        settings = TableSettings(topic, self._broker, key=Format("string"), value=Format("json", schema))
        return TableWriter(settings, DeltaTable(self._spark, str(self._folder / directory)))

    def _topic(self, topic: str, schema: str, **more: str) -> DataFrame:
        return (
            self._spark.readStream.format("sealog")
            .options(**self._broker, **more)
            .options(subscribe=topic, startingOffsets="earliest")
            .option("columns", "value")
            .load()
            .select(F.from_json(F.col("value").cast("string"), schema).alias("value"))
            .select("value.*")
        )

    def _to_topic(self, frame: DataFrame, topic: str, name: str, key: str = "string(null)") -> StreamingQuery:
        return (
            frame.selectExpr(f"{key} AS key", "to_json(struct(*)) AS value")
            .writeStream.format("sealog")
            .options(**self._broker)
            .option("topic", topic)
            .option("checkpointLocation", str(self._folder / "checkpoints" / name))
            .queryName(name)
            .trigger(processingTime=TRIGGER_INTERVAL)
            .start()
        )

    def _csv(self, name: str) -> DataFrame:
        return self._spark.read.csv(str(self._folder / f"{name}.csv"), header=True)

    def read(self, topic: str, schema: str) -> DataFrame:
        """Read a whole topic as a DataFrame."""
        return (
            self._spark.read.format("sealog")
            .options(**self._broker)
            .options(subscribe=topic, columns="value")
            .load()
            .select(F.from_json(F.col("value").cast("string"), schema).alias("value"))
            .select("value.*")
        )


def rows_done(progress: Mapping[str, object] | None) -> int:
    """Return how many records a query has read, from the end offsets of its last batch."""
    if not progress:
        return 0
    source = progress["sources"][0]  # type: ignore[index]
    offsets = json.loads(source["endOffset"] or "{}")
    return sum(sum(partitions.values()) for topic, partitions in offsets.items() if not topic.startswith("$"))
