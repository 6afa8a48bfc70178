"""Delta Lake tables. The position is the commit's `userMetadata`, and the batch number is its transaction version."""

from __future__ import annotations

import logging
from typing import ClassVar, Final

from py4j.protocol import Py4JJavaError
from pyspark.errors import AnalysisException, PySparkException
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from pyspark_sealog.errors import TableError
from pyspark_sealog.tables.evolution import quoted
from pyspark_sealog.tables.position import MARKER, Position
from pyspark_sealog.tables.table import Table, is_location

_log = logging.getLogger(__name__)

_APPLICATION_ID: Final = "sealog"
_NO_TABLE: Final = (
    "PATH_NOT_FOUND",
    "TABLE_OR_VIEW_NOT_FOUND",
    "DELTA_PATH_DOES_NOT_EXIST",
    "DELTA_TABLE_NOT_FOUND",
    "DELTA_MISSING_DELTA_TABLE",
)
_RECENT_COMMITS: Final = 5
"""The position is nearly always among this many commits, so the whole history is rarely read."""


class DeltaTable(Table):
    """A Delta table, given by its absolute path, its URI or its name in a catalog."""

    provider = "delta"
    packages: ClassVar[dict[str, str]] = {
        "4.1": "io.delta:delta-spark_4.1_2.13:4.4.1",
        "4.2": "io.delta:delta-spark_4.2_2.13:4.4.1",
        "4.3": "io.delta:delta-spark_4.3_2.13:4.5.0",
    }
    session_settings: ClassVar[dict[str, str]] = {
        "spark.sql.extensions": "io.delta.sql.DeltaSparkSessionExtension",
        "spark.sql.catalog.spark_catalog": "org.apache.spark.sql.delta.catalog.DeltaCatalog",
        # Delta's default of 50 tasks to read the log dominates the time of a small commit.
        "spark.databricks.delta.snapshotPartitions": "2",
    }

    def __init__(self, spark: SparkSession, table: str) -> None:
        super().__init__(spark, quoted("delta", table) if is_location(table) else table)

    def exists(self) -> bool:
        try:
            self._schema()
        except AnalysisException as error:
            if error.getCondition() not in _NO_TABLE:
                raise
            return False
        return True

    def position(self) -> Position | None:
        for limit in (f"LIMIT {_RECENT_COMMITS}", ""):
            history = self._spark.sql(f"DESCRIBE HISTORY {self._name} {limit}")
            ours = F.col("userMetadata").startswith(MARKER)
            commits = (
                history.where(ours | (F.col("operation") == "RESTORE"))
                .select("version", "operation", "userMetadata")
                .collect()
            )
            if commits:
                newest = max(commits, key=lambda commit: commit["version"])
                # RESTORE removes rows but keeps the history, so the positions before it no longer describe the table.
                return (
                    None if newest["operation"] == "RESTORE" else Position.from_json(newest["userMetadata"])
                )
        return None

    def first_batch(self) -> int:
        # Delta remembers transaction versions longer than history. No batch number exceeds the table's version.
        return int(self._spark.sql(f"DESCRIBE HISTORY {self._name} LIMIT 1").collect()[0]["version"]) + 1

    def commit(self, rows: DataFrame, position: Position) -> None:
        # MERGE takes no options, so these have to be settings of the session.
        settings = {
            "spark.databricks.delta.commitInfo.userMetadata": position.to_json(),
            "spark.databricks.delta.write.txnAppId": _APPLICATION_ID,
            "spark.databricks.delta.write.txnVersion": str(position.batch),
        }
        for name, value in settings.items():
            self._spark.conf.set(name, value)
        try:
            if position.mode == "upsert":
                self._upsert(self._name, rows)
            else:
                rows.writeTo(self._name).append()
        except (PySparkException, Py4JJavaError) as error:
            _ignore_conflict(error)
        finally:
            for name in settings:
                self._spark.conf.unset(name)

    def compact(self) -> None:
        try:
            self._spark.sql(f"OPTIMIZE {self._name}")
        except (PySparkException, Py4JJavaError) as error:
            _ignore_conflict(error)

    def _alter(self, clause: str) -> None:
        if clause.startswith("ALTER COLUMN"):
            properties = {
                row[0]: row[1] for row in self._spark.sql(f"SHOW TBLPROPERTIES {self._name}").collect()
            }
            if properties.get("delta.enableTypeWidening") != "true":
                raise TableError(
                    f"the topic's schema needs {clause}. Not all Delta readers support that; if yours do, run "
                    f"ALTER TABLE {self._name} SET TBLPROPERTIES ('delta.enableTypeWidening' = 'true')"
                )
        super()._alter(clause)


def _ignore_conflict(error: Exception) -> None:
    if "DELTA_CONCURRENT_" not in str(error):
        raise error
    _log.warning("another writer changed the table first; this commit is discarded")
