"""The table command refuses invalid flags before it starts Spark, and chooses the runtime for its PySpark."""

import pytest
from click.testing import CliRunner

from pyspark_sealog.errors import OptionError
from pyspark_sealog.tables.__main__ import main, session_settings
from pyspark_sealog.tables.delta import DeltaTable
from pyspark_sealog.tables.iceberg import IcebergTable
from tests.support.broker_process import CHECKOUT


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--value-format json", "json needs a schema"),
        ("--value-format avro", "schema.registry.url is required"),
        ("--option kafka.isolation.level=read_uncommitted", "the table job controls it"),
        ("--option minPartition=2", "did you mean minPartitions"),
        ("--conf spark.jars", "expected NAME=VALUE"),
        ("--starting-offsets [1]", "an offset for each partition"),
        ("--dead-letter-table /data/t/", "/data/t is used twice"),
        ("--topic u", "/data/t is used twice"),
        ("--mode append --mode upsert", "once per --topic"),
        ("--mode cdc", "needs --value-format avro or connect-json"),
    ],
)
def test_an_invalid_flag_is_named(flags: str, message: str) -> None:
    result = CliRunner().invoke(main, ["--topic", "t", "--table", "/data/t", *flags.split()])
    assert result.exit_code != 0
    assert message in result.output


def test_the_default_runtime_of_delta_is_the_tested_one() -> None:
    _, artifact, release = session_settings(DeltaTable, {}, "4.2.0")["spark.jars.packages"].split(":")
    pom = (CHECKOUT / "tests" / "support" / "spark" / "delta" / "pom.xml").read_text()
    assert f"<artifactId>{artifact}</artifactId>\n      <version>{release}<" in pom


def test_libraries_are_only_excluded_from_the_default_download() -> None:
    assert "org.slf4j:*" in session_settings(DeltaTable, {}, "4.2.0")["spark.jars.excludes"].split(",")
    assert "io.unitycatalog:*" in session_settings(DeltaTable, {}, "4.3.0")["spark.jars.excludes"].split(",")
    own = {"spark.jars.packages": "org.apache.hadoop:hadoop-aws:3.5.0"}
    assert "spark.jars.excludes" not in session_settings(DeltaTable, own, "4.2.0")


def test_a_spark_version_without_a_runtime_needs_explicit_jars() -> None:
    with pytest.raises(OptionError, match=r"needs PySpark 4\.1, but this is 4\.2\.0"):
        session_settings(IcebergTable, {}, "4.2.0")
    assert "spark.jars.packages" not in session_settings(IcebergTable, {"spark.jars": "own.jar"}, "4.2.0")
