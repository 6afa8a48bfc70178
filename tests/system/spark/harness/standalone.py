"""A standalone Spark cluster, whose executors are separate processes."""

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pyspark

from tests.support.broker_process import free_port
from tests.support.jvm.java import QUICK_START
from tests.support.toolchains import require_program
from tests.system.spark.harness.topics import wait_until
from tests.system.spark.session import spark_environment

SMALL_JAVA = ("-Xmx256m", *QUICK_START)


@contextmanager
def standalone(folder: Path) -> Iterator[str]:
    """Start a master and two workers. The workers have different addresses, because speculation needs two hosts."""
    java = require_program("java", "Spark cannot be tested")
    home = Path(pyspark.__file__).parent
    port = free_port()
    master = f"spark://127.0.0.1:{port}"
    environment = spark_environment() | {
        "SPARK_HOME": str(home),
        "SPARK_SCALA_VERSION": "2.13",  # Normally set by bin/load-spark-env.sh.
    }
    base = [java, *SMALL_JAVA, "-cp", f"{home}/jars/*"]
    deploy = "org.apache.spark.deploy"
    commands = [
        [*base, f"{deploy}.master.Master", "--host", "127.0.0.1", "--port", str(port), "--webui-port", "0"]
    ]
    for number in (2, 3):
        options = ["--host", f"127.0.0.{number}", "-c", "1", "-m", "600m", "--webui-port", "0"]
        commands.append(
            [*base, f"{deploy}.worker.Worker", *options, "-d", str(folder / f"w{number}"), master]
        )
    with ExitStack() as stack:
        log = stack.enter_context(open(folder / "cluster.log", "ab"))
        for command in commands:
            process = subprocess.Popen(command, env=environment, stdout=log, stderr=log, cwd=folder)
            stack.callback(process.wait)
            stack.callback(process.kill)
        wait_until(
            "both workers are registered",
            lambda: (folder / "cluster.log").read_text(errors="replace").count("Registering worker") == 2,
            600.0,
        )
        yield master
