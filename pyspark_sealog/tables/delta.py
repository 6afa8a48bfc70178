"""Delta Lake tables. The position is the commit's `userMetadata`, and the batch number is its transaction version."""

from __future__ import annotations

import logging
import math
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import ClassVar, Final

from msgspec.structs import replace
from py4j.protocol import Py4JJavaError
from pyspark.errors import AnalysisException, PySparkException
from pyspark.sql import DataFrame

from pyspark_sealog.errors import TableError
from pyspark_sealog.tables.evolution import quoted, type_sql
from pyspark_sealog.tables.position import MARKER, Position, Version
from pyspark_sealog.tables.table import Table, is_location
from pyspark_sealog.tables.upserts import DELETED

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

    def _identifier(self, table: str) -> str:
        return quoted("delta", table) if is_location(table) else table

    def exists(self) -> bool:
        try:
            self._schema()
        except AnalysisException as error:
            if error.getCondition() not in _NO_TABLE:
                raise
            return False
        return True

    def versions(self) -> Iterator[Version]:
        below, restored_at = math.inf, 0
        for limit in (f"LIMIT {_RECENT_COMMITS}", ""):
            history = self.spark.sql(f"DESCRIBE HISTORY {self.name} {limit}")
            commits = history.select("version", "operation", "operationParameters", "userMetadata").collect()
            for version, operation, parameters, metadata in sorted(commits, reverse=True):
                if version >= below:
                    continue
                below = version
                if operation == "RESTORE":
                    if parameters.get("version") is None:
                        return  # The history does not say which version a timestamp meant.
                    below, restored_at = int(parameters["version"]) + 1, max(restored_at, version)
                elif (metadata or "").startswith(MARKER):
                    # RESTORE keeps the transaction version, so the batch number must not go back.
                    position = Position.from_json(metadata)
                    yield Version(version, replace(position, batch=max(position.batch, restored_at)))

    def first_batch(self) -> int:
        # Delta remembers transaction versions longer than history. No batch number exceeds the table's version.
        return int(self.spark.sql(f"DESCRIBE HISTORY {self.name} LIMIT 1").collect()[0]["version"]) + 1

    def commit(self, rows: DataFrame, position: Position) -> None:
        with self._committing(position):
            if DELETED in rows.columns:
                self._upsert(self.name, rows)
            else:
                rows.writeTo(self.name).append()

    def rewrite(self, convert: Callable[[DataFrame], DataFrame], position: Position) -> None:
        detail = self.spark.sql(f"DESCRIBE DETAIL {self.name}").collect()[0]
        rows = convert(self.read())
        self._enable_features(type_sql(rows.schema))
        writer = rows.write.format("delta").mode("overwrite").option("overwriteSchema", True)
        with self._committing(position):
            writer.save(detail["location"], partitionBy=detail["partitionColumns"] or None)

    def widens_in_place(self) -> bool:
        # The job does not set this itself, because not all readers can open such a table.
        properties = self.spark.sql(f"SHOW TBLPROPERTIES {self.name}").collect()
        return ("delta.enableTypeWidening", "true") in map(tuple, properties)

    @contextmanager
    def _committing(self, position: Position) -> Iterator[None]:
        # MERGE takes no options, so these have to be settings of the session.
        settings = {
            "spark.databricks.delta.commitInfo.userMetadata": position.to_json(),
            "spark.databricks.delta.write.txnAppId": _APPLICATION_ID,
            "spark.databricks.delta.write.txnVersion": str(position.batch),
        }
        for name, value in settings.items():
            self.spark.conf.set(name, value)
        try:
            yield
        except (PySparkException, Py4JJavaError) as error:
            _ignore_conflict(error)
        finally:
            for name in settings:
                self.spark.conf.unset(name)

    def compact(self) -> None:
        try:
            self.spark.sql(f"OPTIMIZE {self.name}")
        except (PySparkException, Py4JJavaError) as error:
            _ignore_conflict(error)

    def _alter(self, clause: str) -> None:
        if clause.startswith("ALTER COLUMN") and not self.widens_in_place():
            raise TableError(
                f"the topic's schema needs {clause}. Not all Delta readers support that; if yours do, run "
                f"ALTER TABLE {self.name} SET TBLPROPERTIES ('delta.enableTypeWidening' = 'true')"
            )
        self._enable_features(clause)
        super()._alter(clause)

    def _enable_features(self, types_sql: str) -> None:
        """Turn on the table features that new columns need. Only CREATE TABLE does that by itself."""
        if re.search(r"[ <]timestamp_ntz", types_sql):
            super()._alter("SET TBLPROPERTIES ('delta.feature.timestampNtz' = 'supported')")


def _ignore_conflict(error: Exception) -> None:
    if "DELTA_CONCURRENT_" not in str(error):
        raise error
    _log.warning("another writer changed the table first; this commit is discarded")
