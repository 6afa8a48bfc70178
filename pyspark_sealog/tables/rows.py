"""Turns the source's records into table rows and dead letters. These functions only build query plans."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from pyspark.sql import Column, DataFrame, Window
from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from pyspark_sealog.errors import OptionError, TableError
from pyspark_sealog.tables.evolution import quoted

FORMATS: Final = ("binary", "string", "json", "avro", "protobuf")
RAW_KEY: Final = "_kafka_raw_key"
DELETED: Final = "_kafka_tombstone"
"""A column of upsert batches that is true for tombstones. Tables do not have it."""
_RESERVED: Final = ("_kafka_key", RAW_KEY, "_kafka_partition", "_kafka_offset", "_kafka_timestamp", DELETED)
"""The job's own columns. They have a prefix because Iceberg reserves names such as `_partition`."""
_CORRUPT: Final = "_corrupt_record"


@dataclass(frozen=True, slots=True)
class Format:
    """The format of keys or values. `schema` is a DDL string such as "id bigint, name string", for JSON only."""

    name: str = "binary"
    schema: str | None = None

    def __post_init__(self) -> None:
        if (self.name == "json") != (self.schema is not None):
            raise OptionError("the format json needs a schema, and no other format takes one")

    @property
    def source_format(self) -> str:
        """The value of the source's `keyFormat` or `valueFormat`."""
        return "string" if self.name == "json" else self.name


def decode(records: DataFrame, key: Format, value: Format, *, upsert: bool) -> DataFrame:
    """Parse JSON, and set `error` for every record that cannot become a row.

    Args:
        records: The source's columns with `decodeMode=permissive`.
        key: The format of the keys.
        value: The format of the values.
        upsert: Whether records need a key.
    """
    errors = [F.col("error")]
    for side, raw, format_ in (("key", "rawKey", key), ("value", "rawValue", value)):
        if format_.source_format == "string":
            errors.append(F.when(~F.is_valid_utf8(F.col(raw).cast("string")), f"{side}: invalid UTF-8"))
        if format_.schema is not None:
            schema = f"{format_.schema}, {_CORRUPT} string"
            parsed = f"parsed_{side}"
            records = records.withColumn(
                parsed, F.from_json(side, schema, {"columnNameOfCorruptRecord": _CORRUPT})
            )
            # from_json returns null for blank text, without marking it as corrupt.
            invalid = F.col(parsed)[_CORRUPT].isNotNull() | (F.col(parsed).isNull() & F.col(raw).isNotNull())
            errors.append(F.when(invalid, f"{side}: not a JSON object that matches the schema"))
            records = records.withColumn(side, F.col(parsed).dropFields(_CORRUPT))
    if upsert:
        errors.append(F.when(F.col("rawKey").isNull(), "key: null, but upsert mode needs a key"))
    return records.withColumn("error", F.coalesce(*errors)).drop("parsed_key", "parsed_value")


def table_rows(decoded: DataFrame, *, upsert: bool) -> DataFrame:
    """Return the valid records with one column per field of the value. For `upsert`, only the last one of each key.

    Raises:
        TableError: A field has the name of one of the job's own columns.
    """
    valid = decoded.where("error IS NULL")
    value_type = decoded.schema["value"].dataType
    fields = [F.col("value")]
    if isinstance(value_type, StructType):
        if reserved := [name for name in value_type.names if name.lower() in _RESERVED]:
            raise TableError(f"the value has a field {reserved[0]}, but that column name is reserved")
        fields = [F.col(quoted("value", name)).alias(name) for name in value_type.names]
    columns = [*fields, F.col("key").alias("_kafka_key"), *_metadata()]
    if not upsert:
        return valid.select(*columns)
    # Offsets order a key within a partition. Only a key that has moved to another partition needs timestamps.
    by_key = valid.repartition("rawKey")
    in_partition = _first(by_key, ["rawKey", "partition"], [F.desc("offset")])
    latest = _first(in_partition, ["rawKey"], [F.desc("timestamp"), F.desc("partition")])
    return latest.select(*columns, F.col("rawKey").alias(RAW_KEY), F.col("rawValue").isNull().alias(DELETED))


def dead_letters(decoded: DataFrame) -> DataFrame:
    """Return the invalid records with their original bytes."""
    columns = ("error", F.col("rawKey").alias("key"), F.col("rawValue").alias("value"), "topic")
    return decoded.where("error IS NOT NULL").select(*columns, *_metadata())


def _metadata() -> list[Column]:
    return [F.col(name).alias(f"_kafka_{name}") for name in ("partition", "offset", "timestamp")]


def _first(frame: DataFrame, group: list[str], order: list[Column]) -> DataFrame:
    rank = F.row_number().over(Window.partitionBy(*group).orderBy(*order))
    return frame.withColumn("rank", rank).where("rank = 1").drop("rank")
