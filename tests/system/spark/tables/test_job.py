"""The table job in the shared Spark session. Independent readers check its tables against a stock consumer."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from pyspark.sql import SparkSession

from pyspark_sealog.errors import TableError
from pyspark_sealog.tables.__main__ import TABLE_FORMATS
from pyspark_sealog.tables.job import JobSettings, TableJob
from pyspark_sealog.tables.rows import Format
from tests.support.schema_registry import avro_record, record_schema, register, stub_registry
from tests.system.spark.jars import TABLE_FORMAT
from tests.system.spark.tables.readers import RECORD_COLUMNS, consume, count_files, read_table, transact
from tests.system.spark.topics import Topics

TableClass = TABLE_FORMATS[TABLE_FORMAT]


class Crash(Exception):
    """Stands for the death of the driver."""


def new_job(spark: SparkSession, folder: Path, settings: JobSettings) -> TableJob:
    return TableJob(
        spark, settings, TableClass(spark, f"{folder}/table"), TableClass(spark, f"{folder}/dead")
    )


def catch_up(job: TableJob) -> list[tuple[int, int, int]]:
    return [(progress.records, progress.dead_letters, progress.lag) for progress in job.catch_up()]


def test_append_has_each_committed_record_once_although_two_jobs_write(
    spark: SparkSession, topics: Topics, tmp_path: Path
) -> None:
    bootstrap, topic = topics.settings.servers_text, topics.create(2)
    settings = JobSettings(topic, topics.options(), compact_every=2)
    transact(bootstrap, topic, [(0, b"a", b"1"), (1, None, b"\xff"), (0, b"b", None)])
    transact(bootstrap, topic, [(0, b"a", b"aborted"), (1, b"c", b"aborted")], commit=False)
    stale = new_job(spark, tmp_path, settings)
    assert catch_up(stale) == [(3, 0, 0)]
    transact(bootstrap, topic, [(0, b"a", b"2"), (1, b"d", b"3")])
    assert catch_up(new_job(spark, tmp_path, settings)) == [(2, 0, 0)]
    assert count_files(tmp_path / "table") == 1, "the second batch triggers a compaction"
    catch_up(stale)  # Writes the second batch again.
    expected = consume(bootstrap, topic, 2)
    assert len(expected) == 5
    assert read_table(tmp_path / "table", RECORD_COLUMNS) == expected
    assert not (tmp_path / "dead").exists()


@pytest.mark.soak
def test_upsert_applies_tombstones_and_writes_dead_letters_once_despite_a_crash(
    spark: SparkSession, topics: Topics, tmp_path: Path
) -> None:
    bootstrap, topic = topics.settings.servers_text, topics.create(2)
    settings = JobSettings(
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
    assert read_table(tmp_path / "dead", "_partition, key, value") == invalid
    assert read_table(tmp_path / "table", "_key, n") == [("a", 2), ("b", 3), ("moves", 4), ("c", 5)]

    transact(bootstrap, topic, [(0, b"a", None)], commit=False)
    transact(bootstrap, topic, [(0, b"b", None), (1, b"c", value(7)), (1, b"moves", value(8))])
    assert catch_up(job) == [(3, 0, 0)]
    # A batch that changes no row must still advance the position.
    transact(bootstrap, topic, [(0, b"unknown", None)])
    assert catch_up(job) == [(1, 0, 0)]
    assert read_table(tmp_path / "table", "_key, n, tags") == [
        ("a", 2, ["2"]),
        ("c", 7, ["7"]),
        ("moves", 8, ["8"]),
    ]
    with pytest.raises(TableError, match="written with --mode upsert"):
        catch_up(new_job(spark, tmp_path, replace(settings, mode="append")))


@pytest.mark.soak
def test_the_table_follows_an_avro_schema_that_evolves(
    spark: SparkSession, topics: Topics, tmp_path: Path
) -> None:
    bootstrap, topic = topics.settings.servers_text, topics.create()
    first = record_schema("Order", id="long", note="string", to=record_schema("Address", city="string"))
    address = record_schema("Address", city="string", zip=("string", "none"))
    second = record_schema("Order", id="long", to=address, amount=("double", 1.5))
    with stub_registry() as registry:
        settings = JobSettings(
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
        # A batch of only aborted records must still advance the position.
        transact(bootstrap, topic, [(0, None, b"aborted")], commit=False)
        assert catch_up(job) == [(0, 0, 0)]
    assert read_table(tmp_path / "table", 'id, note, "to".city, "to".zip, amount') == [
        (1, "old", "Oslo", None, None),
        (2, None, "Rome", "none", 1.5),
        (3, None, "Bern", "3000", 9.0),
    ]


@pytest.mark.soak
def test_a_table_with_rows_of_unknown_origin_needs_starting_offsets(
    spark: SparkSession, topics: Topics, tmp_path: Path
) -> None:
    topic = topics.create()
    topics.append_numbers(topic, range(3))
    table = TableClass(spark, f"{tmp_path}/table")
    table.insert_missing(table.prepare(spark.sql("SELECT 0 AS _partition, 0L AS _offset")))
    settings = JobSettings(topic, topics.options())
    with pytest.raises(TableError, match="Continue with --starting-offsets"):
        catch_up(new_job(spark, tmp_path, settings))
    assert catch_up(new_job(spark, tmp_path, replace(settings, starting_offsets={0: 1}))) == [(2, 0, 0)]
    assert read_table(tmp_path / "table", "_offset, value") == [(0, None), (1, b"1"), (2, b"2")]
