"""Runs the table job in the shared Spark session."""

import os
from pathlib import Path
from typing import Any
from unittest.mock import patch

from click.testing import CliRunner
from pyspark.sql import SparkSession

from pyspark_sealog.tables.__main__ import TABLE_FORMATS, main
from pyspark_sealog.tables.job import TableJob
from pyspark_sealog.tables.settings import TableSettings
from pyspark_sealog.tables.writer import TableWriter
from tests.system.spark.harness.jars import TABLE_FORMAT, runtime_setting
from tests.unit.pyspark_sealog.tables.model import plain_values

TableClass = TABLE_FORMATS[TABLE_FORMAT]


class Crash(Exception):
    """Stands for the death of the driver."""


def new_job(spark: SparkSession, folder: Path, settings: TableSettings) -> TableJob:
    tables = TableClass(spark, f"{folder}/table"), TableClass(spark, f"{folder}/dead")
    return TableJob(TableWriter(settings, *tables))


def catch_up(job: TableJob) -> list[tuple[int, int, int]]:
    return [(progress.records, progress.dead_letters, progress.lag) for progress in job.catch_up()]


def run_command(bootstrap: str, topic: str, folder: Path, *flags: str, exit_code: int = 0) -> str:
    """Run the command until it has caught up, and return its output, with the topic's name shortened to `t`."""
    arguments = ["--topic", topic, "--table", f"{folder}/table", "--bootstrap-server", bootstrap, "--once"]
    arguments += ["--format", TABLE_FORMAT, "--conf", "=".join(runtime_setting()), *flags]
    with patch.object(SparkSession, "stop"), patch.dict(os.environ):
        result = CliRunner().invoke(main, arguments, catch_exceptions=False)
    assert result.exit_code == exit_code, result.output
    return (result.stderr if exit_code else result.stdout).replace(topic, "t")


def stored_values(spark: SparkSession, path: Path) -> list[Any]:
    """Return the value columns by offset, as `plain_values`. Spark reads them, since other readers lack some types."""
    rows = TableClass(spark, str(path)).read().toArrow().sort_by("_kafka_offset")
    return plain_values(
        rows.select([name for name in rows.schema.names if "_kafka_" not in name]).to_struct_array()
    )
