"""Sink failures that need their own drivers and executors, because those processes are killed."""

import contextlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from pyspark.sql import SparkSession

from tests.support.broker_process import CHECKOUT, BrokerProcess
from tests.support.toolchains import require_program
from tests.system.spark.harness.faults import FaultySource
from tests.system.spark.harness.sink_queries import PARTITIONS, batches_stay_atomic, run, stream
from tests.system.spark.harness.standalone import standalone
from tests.system.spark.harness.topics import Topics, wait_until
from tests.system.spark.session import spark_environment

DRIVER_TIMEOUT_S = 900.0

pytestmark = pytest.mark.timeout(3_000)


class Driver:
    """A driver process that logs to a file."""

    def __init__(
        self, folder: Path, queries: list[dict[str, object]], master: str = "local[2]", **conf: str
    ) -> None:
        require_program("java", "Spark cannot be tested")
        self.log = folder / "driver.log"
        plan = {"master": master, "conf": conf, "folder": str(folder), "queries": queries}
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "tests.system.spark.harness.driver", json.dumps(plan)],
                cwd=CHECKOUT,
                env=spark_environment(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def wait(self) -> bool:
        """Return whether all queries succeeded. Always kills the driver's remaining child processes."""
        try:
            return self.process.wait(DRIVER_TIMEOUT_S) == 0
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()

    def tail(self) -> str:
        return self.log.read_text(errors="replace")[-3_000:]


def query(
    broker: BrokerProcess,
    source: str,
    target: str,
    folder: Path,
    fault: str,
    *,
    tasks: int = 2,
    **options: str,
) -> dict[str, object]:
    return {
        "address": broker.address,
        "source": source,
        "target": target,
        "folder": str(folder),
        "fault": fault,
        "tasks": tasks,
        "options": options,
    }


@pytest.fixture
def source_and_target(topics: Topics) -> tuple[str, str]:
    source, target = topics.create(1, "in"), topics.create(PARTITIONS, "out")
    topics.append_numbers(source, range(100))
    return source, target


@pytest.mark.parametrize(
    ("fault", "visible"),
    [("kill-driver-before-commit", 0), ("kill-driver-after-commit", 100)],
)
@pytest.mark.soak  # By default, test_pipeline.py kills a driver, and test_sink.py replays a batch.
def test_a_driver_killed_during_a_commit_is_restarted_with_another_number_of_tasks(
    fault: str,
    visible: int,
    spark: SparkSession,
    broker: BrokerProcess,
    topics: Topics,
    source_and_target: tuple[str, str],
    tmp_path: Path,
) -> None:
    source, target = source_and_target
    topics.append_numbers(source, range(100, 200))
    spark.dataSource.register(FaultySource)
    with batches_stay_atomic(broker.address, target):
        driver = Driver(tmp_path, [query(broker, source, target, tmp_path, fault, tasks=1)])
        assert not driver.wait(), driver.tail()
        assert (tmp_path / "fault").exists(), driver.tail()
        assert topics.numbers(target) == [*range(visible)]
        run(stream(spark, broker.address, source, tasks=2), broker.address, target, tmp_path)
    assert topics.numbers(target) == [*range(200)]


@pytest.mark.soak
def test_two_drivers_on_one_checkpoint(
    spark: SparkSession,
    broker: BrokerProcess,
    topics: Topics,
    source_and_target: tuple[str, str],
    tmp_path: Path,
) -> None:
    """The first driver has written batch 0 and is about to commit it when the second one overtakes it."""
    source, target = source_and_target
    spark.dataSource.register(FaultySource)
    with batches_stay_atomic(broker.address, target):
        first = Driver(tmp_path, [query(broker, source, target, tmp_path, "hold-commit")])
        wait_until("the first driver is in its commit", (tmp_path / "fault").exists)
        run(stream(spark, broker.address, source), broker.address, target, tmp_path)
        assert topics.numbers(target) == [*range(100)]
        (tmp_path / "fault.go").touch()
        first.wait()
    assert topics.numbers(target) == [*range(100)]


@pytest.mark.soak
def test_a_killed_executor_and_a_speculative_task_cause_no_duplicates(
    broker: BrokerProcess, topics: Topics, source_and_target: tuple[str, str], tmp_path: Path
) -> None:
    source, target = source_and_target
    second = topics.create(PARTITIONS, "out")
    folders = [tmp_path / name for name in ("executor", "straggler")]
    conf = {
        "spark__executor__memory": "512m",
        "spark__executor__cores": "1",
        "spark__executor__extraJavaOptions": "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC",
        "spark__speculation": "true",
        "spark__speculation__interval": "100ms",
        "spark__speculation__multiplier": "1.5",
        "spark__speculation__quantile": "0.5",
        "spark__speculation__minTaskRuntime": "1s",
    }
    with (
        standalone(tmp_path) as master,
        batches_stay_atomic(broker.address, target),
        batches_stay_atomic(broker.address, second),
    ):
        queries = [
            query(broker, source, target, folders[0], "kill-executor"),
            query(broker, source, second, folders[1], "straggler"),
        ]
        driver = Driver(tmp_path, queries, master, **conf)
        assert driver.wait(), driver.tail()
        assert all((folder / "fault").exists() for folder in folders)
        assert topics.numbers(target) == [*range(100)]
        assert topics.numbers(second) == [*range(100)]
