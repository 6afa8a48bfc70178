"""Invalid sink options and columns are refused before any task runs."""

import pytest
from pyspark.sql.types import ArrayType, DataType, LongType, StringType, StructField, StructType

from pyspark_sealog.data_source import DefaultSource
from pyspark_sealog.errors import OptionError
from pyspark_sealog.sink.writers import sink_name

VALUE = ("value", StringType())
TOPIC = {"topic": "t"}


def create_writer(columns: list[tuple[str, DataType]], options: dict[str, str]) -> None:
    schema = StructType([StructField(*column) for column in columns])
    DefaultSource({"kafka.bootstrap.servers": "h:1"} | options).writer(schema, overwrite=False)


@pytest.mark.parametrize(
    ("columns", "options", "message"),
    [
        ([("value", LongType())], TOPIC, "'value' must be binary or string, not bigint"),
        ([("key", StringType())], TOPIC, "needs a column named value"),
        ([VALUE, VALUE], TOPIC, "more than one column named 'value'"),
        ([VALUE, ("headers", ArrayType(StringType()))], TOPIC, "'headers' must be array<struct"),
        ([VALUE], {}, "needs the option topic or a column named topic"),
        ([VALUE], TOPIC | {"sinkId": "s"}, "both sinkId and batchId"),
        ([VALUE], TOPIC | {"batchId": "1"}, "both sinkId and batchId"),
        ([VALUE], TOPIC | {"newCheckpoint": "skip"}, "never skips a batch that it cannot verify"),
        ([VALUE], TOPIC | {"kafka.partitioner.class": "Mine"}, "add a partition column"),
    ],
)
def test_an_invalid_column_or_option_is_named(
    columns: list[tuple[str, DataType]], options: dict[str, str], message: str
) -> None:
    with pytest.raises(OptionError, match=message):
        create_writer(columns, options)


def test_what_the_kafka_connector_ignores_is_accepted() -> None:
    options = TOPIC | {"kafka.acks": "all", "kafka.linger.ms": "5", "subscribe": "input"}
    create_writer([VALUE, ("id", LongType()), ("topic", LongType())], options)


def test_long_sink_names_fit_the_brokers_limit_and_stay_distinct() -> None:
    names = {sink_name("s" * 200, "t" * 248 + last) for last in "ab"}
    assert len(names) == 2
    assert max(map(len, names)) <= 249
