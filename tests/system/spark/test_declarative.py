"""Runs examples/pipeline/declarative, with sealog as its source and sink."""

import importlib.util
import json
import shutil
import subprocess
import sys
from pathlib import Path

import pyspark
import pytest
from pyspark.sql import SparkSession

from tests.support.broker_process import CHECKOUT, BrokerProcess, free_port
from tests.support.toolchains import missing_toolchain, require_program
from tests.system.spark.harness.topics import Topics
from tests.system.spark.session import spark_environment
from wire.records.encoding import Record

EXAMPLE = CHECKOUT / "examples" / "pipeline" / "declarative"
SPARK_HOME = Path(pyspark.__file__).parent


@pytest.fixture(autouse=True)
def _toolchains() -> None:
    require_program("java", "Spark cannot be tested")
    if importlib.util.find_spec("grpc_status") is None:
        missing_toolchain("pyspark[pipelines]", "declarative pipelines cannot be tested")


def check_runs(runs: int, command: list[str], address: str, folder: Path, **variables: str) -> None:
    """Run the example `runs` times with ten new orders each, and check that each large order is written once."""
    here = folder / "pipeline"
    shutil.copytree(EXAMPLE, here)
    spec = here / "spark-pipeline.yml"
    spec.write_text(spec.read_text().replace("storage-root", f"file://{folder}/storage"))
    environment = spark_environment() | variables | {"SEALOG_BOOTSTRAP": address}
    expected = []
    with Topics(address) as topics:
        for topic in ("declared-orders", "declared-large"):
            topics.create_topic(topic, 2)
        for index in range(runs):
            for number in range(10 * index, 10 * index + 10):
                order = {"id": number, "customer": "ab"[number % 2], "amount": float(number)}
                topics.append("declared-orders", [Record(None, json.dumps(order).encode())], number % 2)
                expected += [number] if number > 5 else []
            run = subprocess.run(
                command, cwd=here, env=environment, capture_output=True, text=True, timeout=500
            )
            assert run.returncode == 0, run.stdout + run.stderr
            large = [json.loads(record.value or b"") for record in topics.snapshot("declared-large")]
            assert sorted(order["id"] for order in large) == expected


def test_the_example_runs_through_spark_connect(
    spark: SparkSession, broker: BrokerProcess, tmp_path: Path
) -> None:
    """`spark-pipelines` starts a Spark Connect server and runs this client. Here the shared JVM is the server."""
    java, port = spark._jvm.org.apache.spark, free_port()
    java.SparkEnv.get().conf().set("spark.connect.grpc.binding.port", str(port))
    java.sql.connect.service.SparkConnectService.start(spark._jsc.sc())  # It stops with the JVM.
    command = [sys.executable, "-m", "pyspark.pipelines.cli", "run"]
    check_runs(1, command, broker.address, tmp_path, SPARK_REMOTE=f"sc://127.0.0.1:{port}")


@pytest.mark.soak
@pytest.mark.timeout(1_200)
def test_each_run_of_the_documented_command_continues_after_the_previous_one(
    own_broker: BrokerProcess, tmp_path: Path
) -> None:
    command = [str(SPARK_HOME / "bin" / "spark-pipelines"), "run"]
    variables = {"PYSPARK_DRIVER_PYTHON": sys.executable, "SPARK_HOME": str(SPARK_HOME)}
    check_runs(2, command, own_broker.address, tmp_path, SPARK_CONF_DIR="conf", **variables)
