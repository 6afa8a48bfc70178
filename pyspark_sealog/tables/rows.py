"""The Spark queries that turn records into table rows and dead letters."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

import pyarrow as pa
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import StructField, StructType

from pyspark_sealog.errors import TableError
from pyspark_sealog.formats.shapes import NULL, spark_type
from pyspark_sealog.source.columns import BatchBuilder
from pyspark_sealog.source.offsets import Offsets
from pyspark_sealog.source.options import SourceOptions
from pyspark_sealog.source.task import RangePartition, read_partition
from pyspark_sealog.tables.decoding import RecordDecoder, evolve
from pyspark_sealog.tables.evolution import quoted
from pyspark_sealog.tables.layout import KEY, OWN_PREFIX, TOMBSTONE, Layout
from pyspark_sealog.tables.settings import TableSettings
from pyspark_sealog.tables.upserts import DELETED, KEY_ID, KEY_TIMESTAMP

_CORRUPT: Final = "_corrupt_record"
_METADATA: Final = ("partition", "offset", "timestamp")
_RESERVED: Final = (
    KEY,
    KEY_ID,
    KEY_TIMESTAMP,
    DELETED,
    TOMBSTONE,
    *(OWN_PREFIX + name for name in _METADATA),
)


class Input(NamedTuple):
    """Records that are not decoded yet. In each task, `read` turns the rows of `frame` into `RecordDecoder`'s input."""

    frame: DataFrame
    read: Callable[[Iterable[pa.RecordBatch]], Iterable[pa.RecordBatch]] = iter


def from_topic(spark: SparkSession, options: SourceOptions, tasks: Sequence[RangePartition]) -> Input:
    """Run the source's tasks in the process that decodes their records, so that the bytes never enter the JVM."""

    def read(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in batches:
            for index in batch["id"].to_pylist():
                yield from read_partition(options, BatchBuilder(options.columns), tasks[index])

    return Input(spark.range(0, len(tasks), 1, len(tasks) or 1), read)


def from_dead_letters(letters: DataFrame) -> Input:
    return Input(
        letters.select("key", "value", *(F.col(OWN_PREFIX + name).alias(name) for name in _METADATA))
    )


class Batch(NamedTuple):
    """Decoded records, and how many of them are `valid` and `invalid`."""

    frame: DataFrame
    layout: Layout
    valid: int
    invalid: int
    example_error: str | None

    def rows(self, settings: TableSettings) -> DataFrame:
        """Return the valid records with one column per field of the value.

        Raises:
            TableError: A field has the name of one of the job's own columns.
        """
        columns, value_type = [], self.frame.schema["value"].dataType
        if isinstance(value_type, StructType):
            if reserved := [name for name in value_type.names if name.lower() in _RESERVED]:
                raise TableError(f"the value has a field {reserved[0]}, but that column name is reserved")
            columns += [F.col(quoted("value", name)).alias(name) for name in value_type.names]
        elif self.layout.value != NULL or not settings.value.is_self_describing:
            columns.append(F.col("value"))
        if self.layout.key != NULL or not settings.key.is_self_describing:
            columns.append(F.col("key").alias(KEY))
        columns += _metadata()
        if settings.is_keyed:
            columns += [F.col("key_id").alias(KEY_ID), F.col("timestamp").alias(KEY_TIMESTAMP)]
            columns.append(F.col("value").isNull().alias(DELETED))
        elif settings.value.is_self_describing:
            columns.append(F.col("value").isNull().alias(TOMBSTONE))
        return self.frame.where("error IS NULL").select(*columns)

    def dead_letters(self, topic: str, topic_id: str) -> DataFrame:
        """Return the invalid records with their original bytes."""
        raw = F.col("raw_key").alias("key"), F.col("raw_value").alias("value")
        origin = F.lit(topic).alias("topic"), F.lit(topic_id).alias("topic_id")
        return self.frame.where("error IS NOT NULL").select("error", *raw, *origin, *_metadata())


@contextmanager
def decoded(records: Input, settings: TableSettings, layout: Layout) -> Iterator[Batch]:
    """Decode records into `layout`, or a wider one if they need it. Spark caches them until the block ends.

    Raises:
        TableError: The job cannot store the schema of a record.
    """
    while True:
        frame = _decode(records, settings, layout).persist()
        try:
            summary = frame.agg(F.count("*"), F.count("error"), F.min("error"), F.collect_set("findings"))
            total, invalid, error, reports = summary.collect()[0]
            wider = evolve(settings, layout, map(bytes, reports))
            if wider == layout:
                yield Batch(frame, layout, total - invalid, invalid, error)
                return
        finally:
            frame.unpersist()
        layout = wider


def _decode(records: Input, settings: TableSettings, layout: Layout) -> DataFrame:
    json_schemas: dict[str, Any] = {
        side: records.frame.select(F.from_json(F.lit(""), format_.schema)).schema[0].dataType
        for side, format_ in (("key", settings.key), ("value", settings.value))
        if format_.schema is not None
    }
    keep_envelope = [
        side
        for side, schema in json_schemas.items()
        if "payload" in schema.names and ("schema" in schema.names or len(schema) == 1)
    ]
    decoder, read = RecordDecoder(settings, layout, keep_envelope), records.read
    output = spark_type(decoder.output)
    assert isinstance(output, StructType)
    frame = records.frame.mapInArrow(lambda batches: map(decoder.decode, read(batches)), output)
    for side, schema in json_schemas.items():
        parsed = F.from_json(side, schema.add(_CORRUPT, "string"), {"columnNameOfCorruptRecord": _CORRUPT})
        error = F.when(
            F.col(side)[_CORRUPT].isNotNull(), f"{side}: the JSON object does not match the schema"
        )
        frame = frame.withColumn(side, parsed).withColumns(
            {"error": F.coalesce("error", error), side: F.col(side).dropFields(_CORRUPT)}
        )
    return frame


def converted(rows: DataFrame, old: Layout, new: Layout) -> DataFrame:
    """Return a table's rows in a wider layout."""
    fields = [StructField(field.name, spark_type(field.shape)) for field in new.columns()]
    fields += [rows.schema[name] for name in old.other_columns(rows.columns, new)]
    return rows.mapInArrow(lambda batches: (old.convert(batch, new) for batch in batches), StructType(fields))


def is_below(topic_id: str, offsets: Offsets) -> Column:
    """Select the dead letters or remembered deletes of this topic that lie below `offsets`.

    Both are written ahead of the table's commit, and they outlive a table that is dropped or rolled back.
    """
    ends = ", ".join(f"{part.partition}, {offset}L" for part, offset in offsets.items())
    return (F.col("topic_id") == topic_id) & F.expr(f"_kafka_offset < map({ends})[_kafka_partition]")


def _metadata() -> list[Column]:
    return [F.col(name).alias(OWN_PREFIX + name) for name in _METADATA]
