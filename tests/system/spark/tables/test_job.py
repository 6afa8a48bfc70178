"""The table job in the shared Spark session. Independent readers check its tables against a stock consumer."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from pyspark.sql import DataFrame, SparkSession

from pyspark_sealog.errors import TableError
from pyspark_sealog.tables.job import TableJob, read_common_snapshot
from pyspark_sealog.tables.position import Position
from pyspark_sealog.tables.settings import Format, TableSettings
from pyspark_sealog.tables.writer import TableWriter
from tests.support.schema_registry import avro_record, framed, record_schema, register, stub_registry
from tests.system.spark.harness.jars import TABLE_FORMAT
from tests.system.spark.harness.topics import Topics
from tests.system.spark.tables.jobs import Crash, TableClass, catch_up, new_job, run_command
from tests.system.spark.tables.readers import RECORD_COLUMNS, consume, count_files, read_table, transact


def test_append_has_each_committed_record_once_although_two_jobs_write(
    spark: SparkSession, topics: Topics, tmp_path: Path
) -> None:
    bootstrap, topic = topics.settings.servers_text, topics.create(2)
    transact(bootstrap, topic, [(0, b"a", b"1"), (1, None, b"\xff"), (0, b"b", None)])
    transact(bootstrap, topic, [(0, b"a", b"aborted"), (1, b"c", b"aborted")], commit=False)
    transact(bootstrap, topic, [(0, b"a", b"2"), (1, b"d", b"3"), (1, b"e", b"4")])
    outputs = []

    class OvertakenTable(TableClass):
        """The command commits two smaller batches while this job is about to commit its first."""

        def commit(self, rows: DataFrame, position: Position) -> None:
            flags = ["--max-offsets-per-batch", "4", "--compact-every", "2"]
            outputs.append(run_command(bootstrap, topic, tmp_path, *flags))
            super().commit(rows, position)

    tables = OvertakenTable(spark, f"{tmp_path}/table"), TableClass(spark, f"{tmp_path}/dead")
    assert catch_up(TableJob(TableWriter(TableSettings(topic, topics.options()), *tables))) == []
    assert outputs == [
        "t batch 1: 3 records, 0 dead letters, lag 4, between snapshots\n"
        "t batch 2: 3 records, 0 dead letters, lag 0\n"
    ]
    assert count_files(tmp_path / "table") == 1, "the second batch triggers a compaction"
    expected = consume(bootstrap, topic, 2)
    assert len(expected) == 6
    assert read_table(tmp_path / "table", RECORD_COLUMNS) == expected
    (common,) = read_common_snapshot(tables[0])
    assert (common.position.batch, common.rows.count()) == (2, 6)
    assert [path.name for path in tmp_path.iterdir()] == ["table"]


def test_upsert_applies_tombstones_and_writes_dead_letters_once_despite_a_crash(
    spark: SparkSession, topics: Topics, tmp_path: Path
) -> None:
    bootstrap, topic = topics.settings.servers_text, topics.create(2)
    settings = TableSettings(
        topic, topics.options(), "upsert", Format("string"), Format("json", "n int, tags array<string>")
    )

    def value(n: int) -> bytes:
        return json.dumps({"n": n, "tags": [str(n)]}).encode()

    invalid = [
        (0, b"a", b"{"),
        (0, b"a", b'{"n": "x"}'),
        (0, b"a", b""),
        (0, b"\xff", value(0)),
        (0, None, value(0)),
    ]
    valid = [
        (0, b"a", value(1)),
        (0, b"a", value(2)),
        (0, b"b", value(3)),
        (0, b"moves", value(4)),
        (1, b"c", value(5)),
    ]
    transact(bootstrap, topic, [*valid, *invalid, (1, b"gone", value(6)), (1, b"gone", None)])
    with patch.object(TableClass, "commit", side_effect=Crash), pytest.raises(Crash):
        catch_up(new_job(spark, tmp_path, settings))
    job = new_job(spark, tmp_path, settings)
    assert catch_up(job) == [(7, 5, 0)]
    assert read_table(tmp_path / "dead", "_kafka_partition, key, value") == invalid
    assert read_table(tmp_path / "table", "_kafka_key, n") == [("a", 2), ("b", 3), ("moves", 4), ("c", 5)]

    transact(bootstrap, topic, [(0, b"a", None)], commit=False)
    transact(bootstrap, topic, [(0, b"b", None), (1, b"c", value(7)), (1, b"moves", value(8))])
    assert catch_up(job) == [(3, 0, 0)]
    assert read_table(tmp_path / "table", "_kafka_key, n, tags") == [
        ("a", 2, ["2"]),
        ("c", 7, ["7"]),
        ("moves", 8, ["8"]),
    ]
    with pytest.raises(TableError, match="written with --mode upsert"):
        catch_up(new_job(spark, tmp_path, replace(settings, mode="append")))


def test_the_table_follows_an_avro_schema_that_evolves(
    spark: SparkSession, topics: Topics, tmp_path: Path
) -> None:
    bootstrap, topic = topics.settings.servers_text, topics.create()
    first = record_schema("Order", id="long", note="string", to=record_schema("Address", city="string"))
    address = record_schema("Address", city="string", zip=("string", "none"))
    second = record_schema("Order", id="long", to=address, amount=("double", 1.5))
    with stub_registry() as registry:
        settings = TableSettings(
            topic, topics.options() | {"schema.registry.url": registry.url}, value=Format("avro")
        )
        job = new_job(spark, tmp_path, settings)

        def write(schema: Any, **fields: Any) -> None:
            schema_id = register(registry.url, f"{topic}-value", schema)
            transact(bootstrap, topic, [(0, None, avro_record(schema_id, schema, fields))])

        write(first, id=1, note="old", to={"city": "Oslo"})
        assert catch_up(job) == [(1, 0, 0)]
        write(first, id=2, note="dropped", to={"city": "Rome"})
        write(second, id=3, to={"city": "Bern", "zip": "3000"}, amount=9.0)
        assert catch_up(job) == [(2, 0, 0)]
    assert read_table(tmp_path / "table", 'id, note, "to".city, "to".zip, amount') == [
        (1, "old", "Oslo", None, None),
        (2, "dropped", "Rome", None, None),
        (3, None, "Bern", "3000", 9.0),
    ]


@pytest.mark.soak
def test_a_table_with_rows_of_unknown_origin_needs_starting_offsets(
    spark: SparkSession, topics: Topics, tmp_path: Path
) -> None:
    topic = topics.create()
    topics.append_numbers(topic, range(3))
    table = TableClass(spark, f"{tmp_path}/table")
    table.append(spark.sql("SELECT 0 AS _kafka_partition, 0L AS _kafka_offset"))
    settings = TableSettings(topic, topics.options())
    with pytest.raises(TableError, match="Continue with --starting-offsets"):
        catch_up(new_job(spark, tmp_path, settings))
    assert catch_up(new_job(spark, tmp_path, replace(settings, starting_offsets={0: 1}))) == [(2, 0, 0)]
    assert read_table(tmp_path / "table", "_kafka_offset, value") == [(0, None), (1, b"1"), (2, b"2")]


@pytest.mark.soak
@pytest.mark.parametrize("mode", ["append", "upsert"])
def test_a_batch_that_changes_no_row_advances_the_position(
    mode: str, spark: SparkSession, topics: Topics, tmp_path: Path
) -> None:
    bootstrap, topic = topics.settings.servers_text, topics.create()
    transact(bootstrap, topic, [(0, b"a", b"aborted")], commit=False)
    transact(bootstrap, topic, [(0, b"unknown", None)], commit=mode == "upsert")
    flags = ["--mode", mode, "--max-offsets-per-batch", "1"]
    assert run_command(bootstrap, topic, tmp_path, *flags).splitlines() == [
        "t batch 1: 0 records, 0 dead letters, lag 1, between snapshots",
        f"t batch 2: {int(mode == 'upsert')} records, 0 dead letters, lag 0",
    ]
    assert run_command(bootstrap, topic, tmp_path, *flags) == "no new records, lag 0\n"
    assert read_table(tmp_path / "table", "_kafka_offset") == []


@pytest.mark.soak
def test_protobuf_keys_and_values_are_upserted_while_their_schema_evolves(
    spark: SparkSession, topics: Topics, tmp_path: Path
) -> None:
    bootstrap, topic = topics.settings.servers_text, topics.create()
    with stub_registry() as registry:

        def schema(side: str, fields: str) -> int:
            text = f'syntax = "proto3"; message M {{ {fields} }}'
            return register(registry.url, f"{topic}-{side}", text)

        key_schema = schema("key", "int32 id = 1;")

        def write(key: int, schema_id: int, payload: bytes) -> None:
            record = framed(key_schema, bytes([0, 8, key])), framed(schema_id, b"\0" + payload)
            transact(bootstrap, topic, [(0, *record)])

        options = topics.options() | {"schema.registry.url": registry.url}
        job = new_job(
            spark, tmp_path, TableSettings(topic, options, "upsert", *[Format("protobuf")] * 2, rewrite=False)
        )
        first = schema("value", "int32 n = 1;")
        write(1, first, b"\x08\x01")
        write(2, first, b"\x08\x02")
        write(2, first, b"\x08")
        assert catch_up(job) == [(2, 1, 0)]
        write(1, schema("value", "int64 n = 1; string note = 2;"), b"\x08\x03\x12\x02hi")
        if TABLE_FORMAT == "delta":
            with pytest.raises(TableError, match=r"changes value\.n from int to bigint.*--no-rewrite"):
                catch_up(job)
            assert read_table(tmp_path / "table", "_kafka_key.id, n") == [(1, 1), (2, 2)]
            spark.sql(
                f"ALTER TABLE delta.`{tmp_path}/table` SET TBLPROPERTIES (delta.enableTypeWidening = true)"
            )
        assert catch_up(job) == [(1, 0, 0)]
    if TABLE_FORMAT == "delta":  # The deltalake package cannot read a table with widened types.
        table = spark.read.format("delta").load(f"{tmp_path}/table")
        rows = list(map(tuple, table.orderBy("_kafka_offset").select("_kafka_key.id", "n", "note").collect()))
    else:
        rows = read_table(tmp_path / "table", "_kafka_key.id, n, note")
    assert rows == [(2, 2, None), (1, 3, "hi")]
    assert read_table(tmp_path / "dead", "_kafka_offset") == [(2,)]


@pytest.mark.soak
def test_a_running_job_notices_that_its_table_was_rolled_back(
    spark: SparkSession, topics: Topics, tmp_path: Path
) -> None:
    """This table has a name in a catalog instead of a path."""
    topic, name = topics.create(), "rolled_back"
    if TABLE_FORMAT == "iceberg":
        spark.conf.set("spark.sql.catalog.named", "org.apache.iceberg.spark.SparkCatalog")
        spark.conf.set("spark.sql.catalog.named.type", "hadoop")
        spark.conf.set("spark.sql.catalog.named.warehouse", str(tmp_path))
        name = f"named.db.{name}"
    job = TableJob(TableWriter(TableSettings(topic, topics.options()), TableClass(spark, name)))
    for number in range(2):
        topics.append_numbers(topic, [number])
        assert catch_up(job) == [(1, 0, 0)]
    topics.append_numbers(topic, [2])
    if TABLE_FORMAT == "iceberg":
        first = spark.sql(f"SELECT snapshot_id FROM {name}.history ORDER BY made_current_at").first()[0]
        spark.sql(f"CALL named.system.rollback_to_snapshot('{name}', {first})")
    else:
        spark.sql(f"RESTORE TABLE {name} TO VERSION AS OF 1")
    assert catch_up(job) == [(2, 0, 0)]
    assert sorted(row["_kafka_offset"] for row in spark.table(name).collect()) == [0, 1, 2]


@pytest.mark.soak
@pytest.mark.skipif(TABLE_FORMAT != "iceberg", reason="only Iceberg has expire_snapshots")
def test_the_position_survives_the_expiry_of_all_snapshots_before_a_compaction(
    spark: SparkSession, topics: Topics, tmp_path: Path
) -> None:
    topic, table = topics.create(2), TableClass(spark, f"{tmp_path}/table")
    settings = TableSettings(topic, topics.options(), compact_every=1)
    for _ in range(2):
        for partition in range(2):
            topics.append_numbers(topic, [1], partition)
        assert catch_up(new_job(spark, tmp_path, settings)) == [(2, 0, 0)]
        table._call("expire_snapshots", "older_than => TIMESTAMP '2999-01-01', retain_last => 1")
        assert spark.table(f"{table.name}.snapshots").count() == count_files(tmp_path / "table") == 1
    assert table.read().count() == 4
