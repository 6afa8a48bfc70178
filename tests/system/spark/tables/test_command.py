"""`python -m pyspark_sealog.tables` is killed during its commits, and still writes each record of a cluster once."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.broker_process import CHECKOUT
from tests.system.cluster.harness.brokers import Brokers
from tests.system.spark.jars import TABLE_FORMAT, table_jars
from tests.system.spark.tables.readers import RECORD_COLUMNS, consume, read_table, transact
from tests.system.spark.topics import Topics, wait_until


@pytest.mark.soak
@pytest.mark.timeout(1_800)
def test_a_job_killed_before_and_after_a_commit_writes_each_record_once(tmp_path: Path) -> None:
    table, log = tmp_path / "table", tmp_path / "job.log"

    def files(pattern: str) -> int:
        # Unlike Path.rglob, os.walk tolerates directories that disappear.
        return sum(Path(name).match(pattern) for _, _, names in os.walk(table) for name in names)

    with Brokers(tmp_path / "cluster") as cluster, Topics(cluster.bootstrap) as topics:
        topic = topics.create(2)
        for round_ in range(4):
            records = [(n % 2, b"%d" % n, b"%d" % round_) for n in range(50)]
            transact(cluster.bootstrap, topic, records, commit=round_ != 1)
        wait_until("all commits are visible", lambda: len(topics.snapshot(topic)) == 150)
        command = [
            *(sys.executable, "-m", "pyspark_sealog.tables", "--topic", topic, "--table", table.as_uri()),
            *("--format", TABLE_FORMAT, "--bootstrap-server", cluster.bootstrap, "--master", "local[2]"),
            *("--conf", f"spark.jars={table_jars()}", "--conf", "spark.ui.enabled=false"),
            *("--conf", "spark.driver.extraJavaOptions=-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"),
            *("--max-offsets-per-batch", "120", "--once"),
        ]

        def run(kill_when: Callable[[], bool]) -> int:
            environment = os.environ | {"SPARK_LOCAL_IP": "127.0.0.1"}
            with log.open("a") as output:
                job = subprocess.Popen(
                    command,
                    cwd=CHECKOUT,
                    env=environment,
                    stdout=output,
                    stderr=output,
                    start_new_session=True,
                )
            try:
                wait_until(
                    "the job ends or is due to be killed", lambda: job.poll() is not None or kill_when(), 550
                )
            finally:
                if job.poll() is None:
                    os.killpg(job.pid, signal.SIGKILL)
            return job.wait()

        # First when data files exist that no commit names yet, then right after the format's next metadata write.
        assert run(lambda: files("[!.]*.parquet") > 0) == -signal.SIGKILL, log.read_text()
        commit_files = "[0-9]*.json" if TABLE_FORMAT == "delta" else "v*.metadata.json"
        commits = files(commit_files) + (
            0 if TABLE_FORMAT == "delta" else 1
        )  # Iceberg first creates a branch.
        assert run(lambda: files(commit_files) > commits) == -signal.SIGKILL, log.read_text()
        assert run(lambda: False) == 0, log.read_text()
        assert "0 dead letters, lag 0" in log.read_text()
        expected = consume(cluster.bootstrap, topic, 2)
    assert len(expected) == 150
    assert read_table(table, RECORD_COLUMNS) == expected
