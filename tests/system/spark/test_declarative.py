"""Runs examples/pipeline/declarative with `spark-pipelines`, with sealog as its source and sink."""

import importlib.util
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pyspark
import pytest

from tests.support.broker_process import CHECKOUT, BrokerProcess
from tests.support.toolchains import missing_toolchain, require_program
from tests.system.spark.topics import Topics
from wire.records.encoding import Record

EXAMPLE = CHECKOUT / "examples" / "pipeline" / "declarative"
SPARK_HOME = Path(pyspark.__file__).parent


@pytest.mark.parametrize("runs", [1, pytest.param(2, marks=pytest.mark.soak)])
def test_each_run_of_the_example_continues_after_the_previous_one(
    runs: int, tmp_path: Path, own_broker: BrokerProcess
) -> None:
    require_program("java", "Spark cannot be tested")
    if importlib.util.find_spec("grpc_status") is None:
        missing_toolchain("pyspark[pipelines]", "declarative pipelines cannot be tested")
    here = tmp_path / "pipeline"
    shutil.copytree(EXAMPLE, here)
    spec = here / "spark-pipeline.yml"
    spec.write_text(spec.read_text().replace("storage-root", f"file://{tmp_path}/storage"))
    topics = Topics(own_broker.address)
    for topic in ("declared-orders", "declared-large"):
        topics.create_topic(topic, 2)
    environment = os.environ | {
        "PYSPARK_PYTHON": sys.executable,
        "PYSPARK_DRIVER_PYTHON": sys.executable,
        "PYTHONPATH": str(CHECKOUT),
        "SPARK_HOME": str(SPARK_HOME),
        "SPARK_LOCAL_IP": "127.0.0.1",
        "SEALOG_BOOTSTRAP": own_broker.address,
    }
    command = [str(SPARK_HOME / "bin" / "spark-pipelines"), "run", "--conf", "spark.ui.enabled=false"]
    command += ["--conf", "spark.sql.catalogImplementation=hive", "--conf", "spark.driver.memory=1g"]
    command += ["--conf", "spark.driver.extraJavaOptions=-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"]
    expected = []
    for index in range(runs):
        for number in range(10 * index, 10 * index + 10):
            order = {"id": number, "customer": "ab"[number % 2], "amount": float(number)}
            topics.append("declared-orders", [Record(None, json.dumps(order).encode())], number % 2)
            expected += [number] if number > 5 else []
        run = subprocess.run(command, cwd=here, env=environment, capture_output=True, text=True, timeout=400)
        assert run.returncode == 0, run.stdout + run.stderr
        large = [json.loads(record.value or b"") for record in topics.snapshot("declared-large")]
        assert sorted(order["id"] for order in large) == expected
    topics.close()
