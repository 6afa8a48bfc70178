"""Dead letters are limited, stored once, and can be replayed."""

import shutil
from pathlib import Path
from unittest.mock import patch

import pytest
from pyspark.sql import SparkSession

from tests.system.spark.harness.topics import Topics
from tests.system.spark.tables.jobs import Crash, TableClass, run_command
from tests.system.spark.tables.readers import read_table, transact

SCHEMA = ("--value-schema", "n int")


@pytest.mark.parametrize(
    ("mode", "expected"),
    [("append", [1, 2, 2, None]), pytest.param("upsert", [1, 2], marks=pytest.mark.soak)],
)
def test_corrected_dead_letters_are_replayed_once_despite_a_crash(
    mode: str, expected: list[int | None], spark: SparkSession, topics: Topics, tmp_path: Path
) -> None:
    bootstrap, topic = topics.settings.servers_text, topics.create()
    values = [
        (b"a", b'{"schema": {}, "payload": {"n": 1}}'),
        (b"b", b"2"),
        (b"c", b"2"),
        (b"c", None),
        (b"d", b"{}{}"),
    ]
    transact(bootstrap, topic, [(0, *one) for one in values])

    def run(*flags: str, exit_code: int = 0) -> str:
        return run_command(bootstrap, topic, tmp_path, *SCHEMA, "--mode", mode, *flags, exit_code=exit_code)

    assert "3 of 5 new records of topic t are invalid" in run("--max-dead-letter-percent", "50", exit_code=1)
    assert list(tmp_path.iterdir()) == []
    assert run() == "t batch 1: 2 records, 3 dead letters (60 %), lag 0\n"
    letters = TableClass(spark, f"{tmp_path}/table_dead_letters")
    spark.sql(f"""UPDATE {letters.name} SET value = CAST('{{"n": 2}}' AS BINARY) WHERE _kafka_offset < 3""")
    with patch.object(TableClass, "remove", side_effect=Crash), pytest.raises(Crash):
        run("--replay-dead-letters")
    assert run("--replay-dead-letters").endswith("t: 2 dead letters replayed, 1 remain\n")
    assert read_table(tmp_path / "table", "n") == [(n,) for n in expected]
    assert read_table(tmp_path / "table_dead_letters", "value") == [(b"{}{}",)]


@pytest.mark.soak
@pytest.mark.usefixtures("spark")
def test_a_recreated_topic_stores_its_dead_letters_beside_the_old_ones(
    topics: Topics, tmp_path: Path
) -> None:
    bootstrap, topic = topics.settings.servers_text, topics.create()
    topics.append_numbers(topic, [1])
    run_command(bootstrap, topic, tmp_path, *SCHEMA)
    topics.delete(topic)
    topics.create_topic(topic, 1, {"retention.ms": "-1"})
    topics.append_numbers(topic, [2])
    assert "holds an earlier topic" in run_command(bootstrap, topic, tmp_path, *SCHEMA, exit_code=1)
    shutil.rmtree(tmp_path / "table")
    assert "1 dead letters" in run_command(bootstrap, topic, tmp_path, *SCHEMA)
    assert sorted(read_table(tmp_path / "table_dead_letters", "value")) == [(b"1",), (b"2",)]
