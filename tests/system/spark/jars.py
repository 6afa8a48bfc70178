"""The jars of the tests' Spark sessions, fetched with Maven on first use."""

import pyspark

from bench.systems.java import CACHE, jars
from bench.systems.spark import connector_jars
from pyspark_sealog.tables.__main__ import TABLE_FORMATS
from tests.support.broker_process import CHECKOUT

_VERSION = pyspark.__version__.rpartition(".")[0]
TABLE_FORMAT = "iceberg" if _VERSION == "4.1" else "delta"
"""Iceberg has no runtime for the default PySpark, so test_versions.py runs the table tests again on 4.1."""


def table_jars() -> str:
    """Return the table format's jars as a value for `spark.jars`."""
    folder = jars(CHECKOUT / "tests" / "support" / "spark" / TABLE_FORMAT / "pom.xml", CACHE / TABLE_FORMAT)
    return ",".join(map(str, sorted(folder.glob("*.jar"))))


def session_settings() -> dict[str, str]:
    """Return the settings of a session with the table format and the Kafka connector, where the version has them."""
    table_class = TABLE_FORMATS[TABLE_FORMAT]
    if _VERSION not in table_class.packages:
        return {}
    connector = map(str, connector_jars()) if TABLE_FORMAT == "delta" else ()
    return table_class.session_settings | {"spark.jars": ",".join([table_jars(), *connector])}
