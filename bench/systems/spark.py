"""A Spark session for benchmarks, with Spark's own Kafka connector. Requires the `spark` extra, java and mvn."""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from bench.systems.java import CACHE, jars
from bench.systems.server_process import CHECKOUT

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

MASTER = "local[2]"
SETTINGS = {"spark.driver.memory": "2g", "spark.ui.enabled": "false", "spark.sql.session.timeZone": "UTC"}
"""All other settings keep Spark's defaults, except those that the table job makes for Delta Lake."""


def connector_jars() -> list[Path]:
    """Return the jars of Spark's Kafka connector and its dependencies, fetching them on first use."""
    pom = CHECKOUT / "tests" / "support" / "spark" / "pom.xml"
    return sorted(jars(pom, CACHE / "spark-kafka").glob("*.jar"))


def spark_jars(name: str) -> list[Path]:
    """Return the jars of "delta" or "avro", fetching them on first use."""
    pom = CHECKOUT / "tests" / "support" / "spark" / name / "pom.xml"
    return sorted(jars(pom, CACHE / name).glob("*.jar"))


def all_jars() -> list[Path]:
    return connector_jars() + spark_jars("avro") + spark_jars("delta")


@contextmanager
def session() -> Iterator[SparkSession]:
    """Yield a session that has `all_jars` and whose Python workers import from this checkout."""
    from pyspark.sql import SparkSession

    from pyspark_sealog.tables.delta import DeltaTable

    os.environ["PYSPARK_PYTHON"] = sys.executable
    os.environ["PYTHONPATH"] = os.pathsep.join([str(CHECKOUT), os.environ.get("PYTHONPATH", "")])
    os.environ["SPARK_LOCAL_IP"] = "127.0.0.1"
    with tempfile.TemporaryDirectory() as folder:
        builder = SparkSession.builder.master(MASTER).appName("sealog bench")
        settings = SETTINGS | {
            **DeltaTable.session_settings,
            "spark.jars": ",".join(map(str, all_jars())),
            "spark.sql.warehouse.dir": folder,
            "spark.ui.showConsoleProgress": "false",
        }
        for name, value in settings.items():
            builder = builder.config(name, value)
        spark = builder.getOrCreate()
        spark.sparkContext.setLogLevel("ERROR")
        try:
            yield spark
        finally:
            spark.stop()
