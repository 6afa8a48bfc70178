"""No version of a table holds part of a transaction, and several tables can be read at one snapshot."""

from pathlib import Path
from unittest.mock import patch

import duckdb
import pytest
from pyspark.sql import DataFrame, SparkSession

from examples.pipeline import transfers
from examples.pipeline.tables import TRANSFER_SCHEMA
from pyspark_sealog.client.cluster import Cluster
from pyspark_sealog.errors import DataLossError, TableError
from pyspark_sealog.tables.job import TableJob, read_common_snapshot
from pyspark_sealog.tables.settings import Format, TableSettings
from pyspark_sealog.tables.writer import TableWriter
from tests.support.shared_cluster import SharedCluster
from tests.system.spark.harness.topics import Topics, wait_until
from tests.system.spark.tables.jobs import TableClass, catch_up, new_job, run_command
from tests.system.spark.tables.readers import TIMEOUT_S, begin, consume, read_table, transact
from wire.client.metadata import TopicPartition


def balance(debits: DataFrame, credits: DataFrame) -> transfers.Balance:
    with duckdb.connect() as connection:
        return transfers.balance(
            connection.register("debits", debits.toArrow()).register("credits", credits.toArrow())
        )


@pytest.mark.soak
def test_no_version_is_torn_under_16_overlapping_writers_on_three_nodes(
    spark: SparkSession, tmp_path: Path
) -> None:
    with SharedCluster(tmp_path / "cluster") as cluster, Topics(cluster.bootstrap) as topics:
        names = topics.create(), topics.create()
        tables = [TableClass(spark, f"{tmp_path}/{name}") for name in names]
        settings = [
            TableSettings(name, topics.options(), value=Format("json", TRANSFER_SCHEMA)) for name in names
        ]
        job = TableJob(*map(TableWriter, settings, tables))
        with pytest.raises(TableError, match="no snapshot in common"):
            read_common_snapshot(*tables)
        with transfers.writing(cluster.bootstrap, names, writers=16):
            wait_until("transfers have committed", lambda: len(topics.snapshot(names[1])) > 32)
            earlier = sum(debits.records for debits, _ in (job.catch_up() for _ in range(2)))
            first, _ = job.catch_up()
            second = job.catch_up()
            next(second)
        assert first.position.cut.excluded, "the snapshot was taken among open transactions"
        common = read_common_snapshot(*tables)  # Only the first table has the second snapshot so far.
        assert [one.position.snapshot for one in common] == [first.position.snapshot] * 2
        assert balance(*(one.rows for one in common)) == (earlier + first.records, 0)
        list(second)
        catch_up(job)
        for debits, credits in zip(*(table.versions() for table in tables), strict=True):
            assert debits.position.snapshot == credits.position.snapshot is not None
            assert balance(tables[0].read(debits.id), tables[1].read(credits.id)).wrong == 0
        for name in names:
            committed = [(offset, key) for _, offset, _, key, _ in consume(cluster.bootstrap, name, 1)]
            assert read_table(tmp_path / name, "_kafka_offset, _kafka_key") == committed
        with patch.object(Cluster, "take_snapshot", side_effect=AssertionError("the topics are unchanged")):
            assert catch_up(job) == []


@pytest.mark.soak
def test_a_long_transaction_neither_delays_nor_undoes_later_upserts(
    spark: SparkSession, topics: Topics, tmp_path: Path
) -> None:
    """The command also keeps an idle topic, whose table must have each snapshot too."""
    bootstrap, topic = topics.settings.servers_text, topics.create()
    flags = [
        "--topic",
        topics.create(),
        "--table",
        f"{tmp_path}/idle",
        "--mode",
        "upsert",
        "--mode",
        "append",
    ]
    slow = begin(bootstrap, topic, [(0, key, b"old") for key in (b"a", b"b", b"c")])
    transact(bootstrap, topic, [(0, b"a", b"new"), (0, b"b", None)])
    run_command(bootstrap, topic, tmp_path, *flags)
    assert read_table(tmp_path / "table", "_kafka_key, value") == [(b"a", b"new")]
    assert run_command(bootstrap, topic, tmp_path, *flags) == "no new records, lag 0\n"
    slow.commit_transaction(TIMEOUT_S)
    run_command(bootstrap, topic, tmp_path, *flags)
    assert read_table(tmp_path / "table", "_kafka_key, value") == [(b"c", b"old"), (b"a", b"new")]
    common = read_common_snapshot(*(TableClass(spark, f"{tmp_path}/{name}") for name in ("table", "idle")))
    assert [one.rows.count() for one in common] == [2, 0]


@pytest.mark.soak
def test_a_table_starts_at_the_log_start_and_then_skips_no_deleted_record(
    spark: SparkSession, topics: Topics, tmp_path: Path
) -> None:
    topic = topics.create()
    job = new_job(spark, tmp_path, TableSettings(topic, topics.options()))
    topics.append_numbers(topic, range(3))
    topics.delete_records(TopicPartition(topic, 0), 1)
    assert catch_up(job) == [(2, 0, 0)]
    topics.add_partitions(topic, 2)
    topics.append_numbers(topic, range(3), 1)
    topics.delete_records(TopicPartition(topic, 1), 2)
    with pytest.raises(DataLossError, match="offsets 0 to 1 were deleted"):
        catch_up(job)
