"""The archive job survives SIGKILL, and the source reads the archive and the broker as one log."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from pyspark.sql import SparkSession

from pyspark_sealog.client.partitions import EARLIEST, OffsetRange, TopicPartition
from pyspark_sealog.data_source import DefaultSource
from pyspark_sealog.tables.archive import Archiver
from pyspark_sealog.tables.archive_table import ArchiveTable
from tests.support.broker_process import CHECKOUT, BrokerProcess
from tests.system.spark.session import run_to_end
from tests.system.spark.topics import Topics, seal
from tests.unit.pyspark_sealog.tables.segment_data import (
    export_topic,
    node_with_history,
    read_files,
    read_from_broker,
    read_table,
    rows_of,
)

KILLED_AT = """
import os, signal, sys
from pathlib import Path
import pyarrow.parquet as pq
from pyspark_sealog.tables import archive

left = int(sys.argv.pop())

def steps(function):
    def one(*args, **more):
        global left
        left -= 1
        if left == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        found = function(*args, **more)
        left -= 1
        if left == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        return found
    return one

os.fsync = steps(os.fsync)
Path.rename = steps(Path.rename)
pq.ParquetWriter.write_batch = steps(pq.ParquetWriter.write_batch)
pq.ParquetWriter.close = steps(pq.ParquetWriter.close)
archive.main()
"""


def run_job(
    *args: str, code: str = "from pyspark_sealog.tables.archive import main; main()"
) -> tuple[int, str]:
    done = subprocess.run(
        [sys.executable, "-c", code, *args], cwd=CHECKOUT, capture_output=True, text=True, timeout=120
    )
    return done.returncode, done.stdout + done.stderr


def test_a_killed_job_resumes_and_archives_each_record_once(tmp_path: Path) -> None:
    world = node_with_history()
    folder, table = export_topic(world, tmp_path / "data", "t"), tmp_path / "table"
    options = ["--segments", str(folder), "--table", str(table)]
    for step in (4, 7, 9, 14, 23):
        code, output = run_job(*options, str(step), code=KILLED_AT)
        assert code == -signal.SIGKILL, output
        read_table(table)  # Every file that has its final name is complete.
    code, output = run_job(*options)
    assert code == 0, output
    seen = read_from_broker(world, "t")
    assert read_table(table) == seen == read_files(folder)
    assert "t-0: archived to" in output
    assert output.count("lag 0") == 4
    before = sorted(table.rglob("*"))
    code, output = run_job(*options)
    assert (code, sorted(table.rglob("*"))) == (0, before), "a second run adds nothing"
    assert not [path for path in before if path.name.endswith(".tmp")]
    code, output = run_job("--table", str(table), "--verify")
    assert (code, f"{len(seen)} records in" in output) == (0, True), output


def test_history_from_the_table_and_the_tail_from_the_broker_are_one_log(
    spark: SparkSession, own_broker: BrokerProcess, tmp_path: Path
) -> None:
    table = ArchiveTable(tmp_path / "table")
    with Topics(own_broker.address) as topics:
        topic = topics.create(2)
        options = {
            "kafka.bootstrap.servers": own_broker.address,
            "subscribe": topic,
            "archive": str(table.folder),
        }
        parts = [TopicPartition(topic, n) for n in (0, 1)]

        def write(start: int) -> None:
            for part in parts:
                topics.append_numbers(topic, range(start, start + 100), part.partition)

        def read(**more: str) -> list[int]:
            source = DefaultSource(options | more)
            reader = source.reader(source.schema())
            found = rows_of([b for one in reader.partitions() for b in reader.read(one)])  # type: ignore[attr-defined]
            assert len(found) == len(set(found))
            return sorted(int(value or 0) for _, value in found.values())

        def twice(start: int, stop: int) -> list[int]:
            return sorted([*range(start, stop)] * 2)

        write(0)
        assert read() == twice(0, 100), "there is no table yet"
        folder = seal(own_broker, topic)
        archiver = Archiver(table, (str(folder),), cluster=topics)
        write(100)
        assert [one.lag for one in archiver.run()] == [100, 100]
        assert topics.list_offsets(dict.fromkeys(parts, EARLIEST)) == dict.fromkeys(parts, 0)
        archiver.delete_archived()
        assert topics.list_offsets(dict.fromkeys(parts, EARLIEST)) == dict.fromkeys(parts, 100)
        assert read() == twice(0, 200)
        assert read(endingOffsets=json.dumps({topic: {"0": 150, "1": 50}})) == sorted(
            [*range(150), *range(50)]
        )
        late = str(1_700_000_000_000 + 42)
        assert read(startingTimestamp=late) == twice(42, 200)

        # The records of a planned batch are archived and deleted before its tasks run.
        source = DefaultSource(options)
        reader = source.streamReader(source.schema())
        start = {topic: {"0": 0, "1": 0}}
        planned = reader.partitions(start, {topic: {"0": 200, "1": 200}})
        write(200)
        seal(own_broker, topic)
        archiver.run()
        archiver.delete_archived()
        seen = rows_of([batch for one in planned for batch in reader.read(one)])  # type: ignore[attr-defined]
        assert sorted(int(value or 0) for _, value in seen.values()) == twice(0, 200)
        reader.stop()
        write(300)
        query = run_to_end(
            lambda: (
                spark.readStream.format("sealog")
                .options(**options)
                .options(
                    startingOffsets="earliest",
                    maxOffsetsPerTrigger="530",
                    columns="value",
                    valueFormat="string",
                )
                .load()
                .writeStream.format("parquet")
                .option("path", str(tmp_path / "out"))
                .option("checkpointLocation", str(tmp_path / "checkpoint"))
                .trigger(availableNow=True)
                .start()
            )
        )
        assert query.lastProgress is not None
        out = spark.read.parquet(str(tmp_path / "out"))
        assert sorted(int(row.value) for row in out.collect()) == twice(0, 400)
        plain = spark.read.parquet(str(table.folder))
        assert plain.where(f"topic = '{topic}' AND partition = 1").count() == 300
        with pytest.raises(Exception, match="needs read_committed"):
            read(**{"kafka.isolation.level": "read_uncommitted"})

        # Records whose archive file is damaged are not deleted from the log.
        seal(own_broker, topic)
        archiver.run()
        file = table.files(parts[0])[-1]
        file.path.write_bytes(file.path.read_bytes()[:-9])
        with pytest.raises(Exception, match=file.path.name):
            Archiver(table, (str(folder),), cluster=topics).delete_archived()
        assert topics.list_offsets({parts[0]: EARLIEST}) == {parts[0]: 300}
        assert table.cut(OffsetRange(parts[0], 0, 500))[-1] == (None, OffsetRange(parts[0], 400, 500))
