"""`python -m pyspark_sealog.tables` and the brokers are killed during commits, and each record is written once."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from pyspark.sql import SparkSession

from broker.testing.ports import free_port
from tests.system.cluster.harness.brokers import Brokers
from tests.system.spark.harness.jars import TABLE_FORMAT, runtime_setting
from tests.system.spark.harness.standalone import standalone
from tests.system.spark.harness.topics import Topics, wait_until
from tests.system.spark.session import spark_environment
from tests.system.spark.tables.readers import RECORD_COLUMNS, consume, read_table, transact


@pytest.mark.soak
@pytest.mark.timeout(1_800)
def test_each_record_is_written_once_although_the_job_and_the_brokers_are_killed(tmp_path: Path) -> None:
    table, log = tmp_path / "table", tmp_path / "job.log"

    def files(pattern: str) -> int:
        # Unlike Path.rglob, os.walk tolerates directories that disappear.
        return sum(Path(name).match(pattern) for _, _, names in os.walk(table) for name in names)

    with Brokers(tmp_path) as cluster, Topics(cluster.bootstrap) as topics:
        topic = topics.create(2)
        for round_ in range(4):
            records = [(n % 2, b"%d" % n, b"%d" % round_) for n in range(50)]
            transact(cluster.bootstrap, topic, records, commit=round_ != 1)
        wait_until("all commits are visible", lambda: len(topics.snapshot(topic)) == 150)
        command = [
            *(sys.executable, "-m", "pyspark_sealog.tables", "--topic", topic, "--table", table.as_uri()),
            *("--format", TABLE_FORMAT, "--bootstrap-server", cluster.bootstrap),
            *("--conf", "=".join(runtime_setting()), "--max-offsets-per-batch", "60", "--once"),
        ]

        @contextmanager
        def running(master: str = "local[2]") -> Iterator[subprocess.Popen[bytes]]:
            """Start the command, and kill it together with its JVM at the end."""
            with log.open("a") as output:
                job = subprocess.Popen(
                    [*command, "--master", master],
                    cwd=tmp_path,
                    env=spark_environment(),
                    stdout=output,
                    stderr=output,
                    start_new_session=True,
                )
            try:
                yield job
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(job.pid, signal.SIGKILL)
                job.wait()

        def wait_for_more(job: subprocess.Popen[bytes], pattern: str, count: int = 1) -> None:
            wanted = files(pattern) + count
            wait_until(
                f"a new {pattern} exists", lambda: job.poll() is not None or files(pattern) >= wanted, 550
            )
            assert job.poll() is None, log.read_text()

        data_files = "[!.]*.parquet"
        with running() as job:  # Killed when data files exist that no commit names yet.
            wait_for_more(job, data_files)
        with (
            running() as job
        ):  # Killed right after its commit. In Iceberg, the rows are then only on a branch.
            if TABLE_FORMAT == "delta":
                wait_for_more(job, "[0-9]*.json")
            else:
                wait_for_more(job, "v*.metadata.json", 2)
        with running() as job:
            wait_for_more(job, data_files)
            for node in range(3):
                cluster.kill(node)
            for node in range(3):
                cluster.launch(node)
            assert job.wait(550) == 0, log.read_text()
        assert "0 dead letters, lag 0" in log.read_text()
        expected = consume(cluster.bootstrap, topic, 2)
    assert len(expected) == 150
    assert read_table(table, RECORD_COLUMNS) == expected


@pytest.mark.soak
@pytest.mark.timeout(1_200)
def test_the_job_runs_on_a_standalone_master_with_default_settings(topics: Topics, tmp_path: Path) -> None:
    bootstrap, topic = topics.settings.servers_text, topics.create(2)
    transact(bootstrap, topic, [(n % 2, b"%d" % n, b"value") for n in range(10)])
    with standalone(tmp_path) as master:
        command = [
            *(
                sys.executable,
                "-m",
                "pyspark_sealog.tables",
                "--topic",
                topic,
                "--table",
                "./table",
                "--once",
            ),
            *("--format", TABLE_FORMAT, "--bootstrap-server", bootstrap, "--master", master),
            *("--conf", "=".join(runtime_setting()), "--conf", "spark.executor.memory=512m"),
            *("--conf", "spark.cores.max=1", "--conf", "spark.ui.enabled=false", "--mode", "upsert"),
        ]
        environment = spark_environment()
        del environment["SPARK_CONF_DIR"]
        run = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert run.returncode == 0, run.stdout + run.stderr
    assert read_table(tmp_path / "table", RECORD_COLUMNS) == consume(bootstrap, topic, 2) != []


@pytest.mark.soak
def test_the_job_runs_through_spark_connect(spark: SparkSession, topics: Topics, tmp_path: Path) -> None:
    bootstrap, topic, port = topics.settings.servers_text, topics.create(), free_port()
    transact(bootstrap, topic, [(0, b"a", b'{"n": 1}'), (0, b"b", b"{}"), (0, b"b", None), (0, b"c", b"{")])
    command = [
        *(sys.executable, "-m", "pyspark_sealog.tables", "--topic", topic, "--table", "./table"),
        *("--format", TABLE_FORMAT, "--bootstrap-server", bootstrap, "--master", f"sc://127.0.0.1:{port}"),
        *("--mode", "upsert", "--value-schema", "n int", "--once"),
    ]
    jvm, context = spark._jvm, spark.sparkContext._jsc.sc()
    context.conf().set("spark.connect.grpc.binding.port", str(port))
    server = jvm.org.apache.spark.sql.connect.service.SparkConnectService
    server.start(context)
    try:
        run = subprocess.run(command, cwd=tmp_path, env=spark_environment(), capture_output=True, text=True)
    finally:
        server.stop(jvm.scala.Option.empty(), jvm.scala.Option.empty())
    assert run.returncode == 0, run.stdout + run.stderr
    assert read_table(tmp_path / "table", "_kafka_key, n") == [(b"a", 1)]
    assert read_table(tmp_path / "table_dead_letters", "key") == [(b"c",)]
