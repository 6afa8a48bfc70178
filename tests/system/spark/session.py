"""Starts Spark sessions and runs streaming queries for tests."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from pyspark.errors import StreamingQueryException
from pyspark.sql import SparkSession
from pyspark.sql.streaming import StreamingQuery

T = TypeVar("T")


def make_session(master: str, folder: Path, **conf: str) -> SparkSession:
    """Start a session with small resource limits. Write the dots in `conf` names as double underscores."""
    os.environ["SPARK_LOCAL_IP"] = "127.0.0.1"
    builder = (
        SparkSession.builder.master(master)
        .appName("sealog tests")
        .config("spark.ui.enabled", "false")
        .config("spark.driver.memory", "1g")
        .config("spark.sql.shuffle.partitions", "2")
        .config("spark.default.parallelism", "2")
        .config("spark.sql.warehouse.dir", str(folder))
        .config("spark.driver.extraJavaOptions", "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC")
        .config("spark.sql.session.timeZone", "UTC")
        .config("spark.sql.streaming.pollingDelay", "5ms")
        .config("spark.sql.streaming.noDataMicroBatches.enabled", "false")
    )
    for name, value in conf.items():
        builder = builder.config(name.replace("__", "."), value)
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
