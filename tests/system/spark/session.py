"""Starts Spark sessions and runs streaming queries for tests."""

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar
from unittest.mock import patch

from pyspark.errors import StreamingQueryException
from pyspark.sql import SparkSession
from pyspark.sql.streaming import StreamingQuery

from tests.support.broker_process import CHECKOUT
from tests.support.jvm.java import QUICK_START

T = TypeVar("T")
_CONF = Path(__file__).parent / "conf"
_JAVA_OPTIONS = " ".join((*QUICK_START, "-XX:ReservedCodeCacheSize=240m", "-XX:NewSize=192m"))
"""Without the optimizing compiler the code cache defaults to 48 MB, which is too small for Spark."""


def spark_environment() -> dict[str, str]:
    """Return the environment of a process that starts Spark with the settings in conf/."""
    path = [str(_CONF), str(CHECKOUT), *filter(None, [os.environ.get("PYTHONPATH")])]
    return os.environ | {
        "JAVA_TOOL_OPTIONS": f"{_JAVA_OPTIONS} {os.environ.get('JAVA_TOOL_OPTIONS', '')}",
        "SPARK_CONF_DIR": str(_CONF),
        "SPARK_LOCAL_IP": "127.0.0.1",
        "PYSPARK_PYTHON": sys.executable,
        "PYTHONPATH": os.pathsep.join(path),
    }


def make_session(master: str, folder: Path, **conf: str) -> SparkSession:
    """Start a session with small resource limits. Write the dots in `conf` names as double underscores."""
    builder = (
        SparkSession.builder.master(master)
        .appName("sealog tests")
        .config("spark.sql.warehouse.dir", str(folder))
        .config("spark.sql.session.timeZone", "UTC")
        .config("spark.sql.streaming.pollingDelay", "5ms")
        .config("spark.sql.streaming.noDataMicroBatches.enabled", "false")
    )
    for name, value in conf.items():
        builder = builder.config(name.replace("__", "."), value)
    with patch.dict(os.environ, spark_environment()):
        session = builder.getOrCreate()
    session.sparkContext.setLogLevel("OFF")
    return session


def retry_slow_start(run: Callable[[], T]) -> T:
    """Call `run` up to four times while its query fails because a Python process took too long to start.

    Spark gives the process ten seconds to connect, which a busy machine can exceed.
    """
    for _ in range(3):
        try:
            return run()
        except StreamingQueryException as error:
            if "failed to connect back" not in str(error):
                raise
    return run()


def run_to_end(start: Callable[[], StreamingQuery]) -> StreamingQuery:
    """Start a query and wait until it terminates. Raises the query's error if it fails."""

    def run() -> StreamingQuery:
        query = start()
        query.awaitTermination()
        return query

    return retry_slow_start(run)
