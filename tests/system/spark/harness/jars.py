"""The jars of the tests' Spark sessions, fetched on first use."""

import os

import pyspark

from bench.systems.java import CACHE
from bench.systems.spark import all_jars, spark_jars
from pyspark_sealog.tables.__main__ import TABLE_FORMATS, session_settings

TABLE_FORMAT = os.environ.get("SEALOG_TABLE_FORMAT", "delta")
"""The format of the table tests. Iceberg has no runtime for the default PySpark, so test_versions.py sets this."""
_DEFAULT_VERSION = pyspark.__version__.startswith("4.2.")


def delta_jars() -> str:
    """Return the jars of Delta Lake for the default PySpark, as a value for `spark.jars`."""
    return ",".join(map(str, spark_jars("delta")))


def runtime_setting() -> tuple[str, str]:
    """Return the setting that provides the table format. On other versions Spark downloads it, as it does for users."""
    return ("spark.jars", delta_jars()) if _DEFAULT_VERSION else ("spark.jars.ivy", str(CACHE / "ivy"))


def shared_session_settings() -> dict[str, str]:
    """Return the settings of a session with the table format and, on the default PySpark, the Kafka connector."""
    if pyspark.__version__.rpartition(".")[0] not in TABLE_FORMATS[TABLE_FORMAT].packages:
        return {}
    settings = session_settings(TABLE_FORMATS[TABLE_FORMAT], dict([runtime_setting()]), pyspark.__version__)
    if _DEFAULT_VERSION:
        settings["spark.jars"] = ",".join(map(str, all_jars()))
    return settings
