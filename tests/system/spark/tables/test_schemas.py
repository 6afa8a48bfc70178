"""Schema changes and upserts through a real table format. The unit tests run many more examples without one."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest
from pyspark.sql import SparkSession

from pyspark_sealog.errors import TableError
from pyspark_sealog.tables.settings import Format, TableSettings
from tests.support.campaigns import campaign_seed
from tests.support.schema_registry import record_schema, stub_registry
from tests.system.spark.harness.topics import FIRST_TIMESTAMP_MS, Topics
from tests.system.spark.tables.jobs import Crash, TableClass, catch_up, new_job, stored_values
from tests.system.spark.tables.readers import read_table
from tests.unit.pyspark_sealog.tables.generated_avro import assert_same, history
from tests.unit.pyspark_sealog.tables.schema_changes import CHANGES, encoded, format_of
from tests.unit.pyspark_sealog.tables.test_upserts import latest_values, random_changes
from wire.records.encoding import Record

SEED = campaign_seed("SEALOG_TABLE_SEED")


@pytest.fixture
def url() -> Iterator[str]:
    with stub_registry() as registry:
        yield registry.url


def record(key: bytes | None, value: bytes | None, at_ms: int = 0) -> Record:
    return Record(key, value, (), FIRST_TIMESTAMP_MS + at_ms)


@pytest.mark.parametrize("example", [0, *(pytest.param(n, marks=pytest.mark.soak) for n in (1, 2))])
def test_generated_values_survive_generated_schema_changes(
    example: int, spark: SparkSession, topics: Topics, url: str, tmp_path: Path
) -> None:
    print(f"SEALOG_TABLE_SEED={SEED}")
    topic = topics.create()
    records = history(Random(SEED + example), url, topic, fields=20)
    topics.append(topic, [record(None, data) for data, _ in records])
    options = topics.options() | {"schema.registry.url": url}
    settings = TableSettings(topic, options, value=Format("avro"), max_offsets_per_batch=6)
    assert catch_up(new_job(spark, tmp_path, settings)) == [(6, 0, 6), (6, 0, 0)]
    assert_same([value for _, value in records], stored_values(spark, tmp_path / "table"))


@pytest.mark.soak
@pytest.mark.parametrize(
    "change",
    [
        "a branch is put first",
        "a record becomes one of several event types",
        "a record of nulls and a tombstone precede a union",
        "a decimal grows",
        "an optional field gains a branch",
        "the year 10000",
        "an empty oneof arm gains a field",
    ],
)
def test_a_table_that_starts_empty_evolves(
    change: str, spark: SparkSession, topics: Topics, url: str, tmp_path: Path
) -> None:
    topic, steps = topics.create(), CHANGES[change]
    options = topics.options() | {"schema.registry.url": url}
    job = new_job(spark, tmp_path, TableSettings(topic, options, value=Format(format_of(steps))))
    assert catch_up(job) == [(0, 0, 0)]
    for step in steps:
        topics.append(topic, [record(None, step.value(url, topic))])
        assert catch_up(job) == [(1, 0, 0)]
    assert stored_values(spark, tmp_path / "table") == [step.row for step in steps]
    assert len(read_table(tmp_path / "table", "_kafka_offset")) == len(steps), (
        "other readers can still open it"
    )


@pytest.mark.soak
def test_a_column_outside_the_layout_is_replaced_only_if_it_is_empty(
    spark: SparkSession, topics: Topics, url: str, tmp_path: Path
) -> None:
    topic, options = topics.create(), topics.options() | {"schema.registry.url": url}
    settings = TableSettings(topic, options, value=Format("avro"))
    first, second = (
        encoded(url, topic, record_schema("Row", x=kind), {"x": 1}) for kind in ("int", "double")
    )
    topics.append(topic, [record(first, first)])
    with patch.object(TableClass, "commit", side_effect=Crash), pytest.raises(Crash):
        catch_up(new_job(spark, tmp_path, settings))
    topics.append(topic, [record(first, second)])
    assert catch_up(new_job(spark, tmp_path, settings)) == [(2, 0, 0)]
    topics.append(topic, [record(first, second)])
    with pytest.raises(TableError, match="column _kafka_key has values"):
        catch_up(new_job(spark, tmp_path, replace(settings, key=Format("avro"))))
    assert read_table(tmp_path / "table", "x, _kafka_key") == [(1.0, first)] * 2


def test_a_delete_holds_across_batches_partitions_and_key_schemas(
    spark: SparkSession, topics: Topics, url: str, tmp_path: Path
) -> None:
    """The tombstone is in the first batch, and the record that it deletes in the second."""
    topic, old = topics.create(), record_schema("Key", id="int")
    topics.append(topic, [record(encoded(url, topic, old, {"id": n}), b"v") for n in range(4)])
    topics.add_partitions(topic, 2)
    topics.append(
        topic, [record(encoded(url, topic, record_schema("Key", id="long"), {"id": 3}), None, 1)], 1
    )
    options = topics.options() | {"schema.registry.url": url}
    settings = TableSettings(topic, options, "upsert", Format("avro"), max_offsets_per_batch=3)
    assert catch_up(new_job(spark, tmp_path, settings)) == [(3, 0, 2), (2, 0, 0)]
    assert read_table(tmp_path / "table", "_kafka_key.id") == [(0,), (1,), (2,)]


@pytest.mark.soak
def test_random_upserts_in_small_batches_and_the_expiry_of_deletes(
    spark: SparkSession, topics: Topics, tmp_path: Path
) -> None:
    print(f"SEALOG_TABLE_SEED={SEED}")
    topic, changes = topics.create(3), random_changes(Random(SEED), 600)
    for partition in range(3):
        records = [
            record(b"%d" % one.key, None if one.value is None else b"%d" % one.value, one.timestamp)
            for one in changes
            if one.partition == partition
        ]
        topics.append(topic, records, partition)
    settings = TableSettings(
        topic,
        topics.options(),
        "upsert",
        Format("string"),
        Format("string"),
        max_offsets_per_batch=210,
        compact_every=2,
    )
    assert len(catch_up(new_job(spark, tmp_path, settings))) == 3
    assert sorted(read_table(tmp_path / "table", "_kafka_key::int, value::int")) == sorted(
        latest_values(changes).items()
    )
    assert read_table(tmp_path / "table_deletes", "_kafka_offset") != []
    topics.append_numbers(topic, [0])
    catch_up(new_job(spark, tmp_path, replace(settings, delete_retention_hours=0)))
    assert read_table(tmp_path / "table_deletes", "_kafka_offset") == []
