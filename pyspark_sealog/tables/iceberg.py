"""Apache Iceberg tables. The position is a property of the snapshot.

Iceberg never treats two appends as a conflict, so two jobs could write the same batch. Each batch is therefore
written to its own branch, and `main` is then fast-forwarded, which fails if `main` has moved in the meantime.
"""

from __future__ import annotations

import hashlib
import logging
import uuid
from typing import ClassVar, Final

from py4j.protocol import Py4JJavaError
from pyspark.errors import PySparkException
from pyspark.sql import DataFrame, SparkSession

from pyspark_sealog.errors import OptionError
from pyspark_sealog.tables.evolution import quoted
from pyspark_sealog.tables.position import Position
from pyspark_sealog.tables.rows import DELETED
from pyspark_sealog.tables.table import Table, is_location

_log = logging.getLogger(__name__)

_PROPERTY: Final = "sealog.position"


class IcebergTable(Table):
    """An Iceberg table, given as `CATALOG.NAMESPACE.TABLE`, or by its absolute path or URI in a Hadoop catalog.

    Raises:
        OptionError: A name has no catalog.
    """

    provider = "iceberg"
    packages: ClassVar[dict[str, str]] = {"4.1": "org.apache.iceberg:iceberg-spark-runtime-4.1_2.13:1.12.0"}
    session_settings: ClassVar[dict[str, str]] = {
        "spark.sql.extensions": "org.apache.iceberg.spark.extensions.IcebergSparkSessionExtensions",
    }

    def __init__(self, spark: SparkSession, table: str) -> None:
        if is_location(table):
            warehouse, _, directory = table.rpartition("/")
            self._catalog = f"sealog_{hashlib.sha256(warehouse.encode()).hexdigest()[:12]}"
            prefix = f"spark.sql.catalog.{self._catalog}"
            spark.conf.set(prefix, "org.apache.iceberg.spark.SparkCatalog")
            spark.conf.set(f"{prefix}.type", "hadoop")
            spark.conf.set(f"{prefix}.warehouse", warehouse)
            spark.conf.set(f"{prefix}.cache-enabled", "false")
            table = quoted(self._catalog, directory)
        elif table.count(".") >= 2:
            self._catalog = table.partition(".")[0]
        else:
            raise OptionError(f"the Iceberg table {table!r} is neither a path nor CATALOG.NAMESPACE.TABLE")
        super().__init__(spark, table)

    def exists(self) -> bool:
        return self._spark.catalog.tableExists(self._name)

    def position(self) -> Position | None:
        self._spark.catalog.refreshTable(self._name)
        return self._position_at("main")

    def _position_at(self, branch: str) -> Position | None:
        """Return the newest position among the ancestors of a branch, so a rollback also rolls the position back."""
        head = self._spark.sql(f"SELECT snapshot_id FROM {self._name}.refs WHERE name = '{branch}'").collect()
        query = f"SELECT snapshot_id, parent_id, summary['{_PROPERTY}'] FROM {self._name}.snapshots"
        snapshots = {row[0]: (row[1], row[2]) for row in self._spark.sql(query).collect()}
        snapshot_id = head[0][0] if head else None
        while snapshot_id in snapshots:
            snapshot_id, text = snapshots[snapshot_id]
            if text is not None:
                return Position.from_json(text)
        return None

    def first_batch(self) -> int:
        return 1

    def commit(self, rows: DataFrame, position: Position) -> None:
        branch = f"sealog_{uuid.uuid4().hex}"
        # If the job is killed, expire_snapshots removes the branch and its files after the retention time.
        self._alter(f"CREATE BRANCH {branch} RETAIN 1 DAYS")
        try:
            base = self._position_at(branch)
            if base is not None and base.batch != position.batch - 1:
                _log.warning("another job has committed batch %d; this commit is discarded", base.batch)
                return
            target = f"{self._name}.branch_{branch}"
            if position.mode == "upsert":
                self._upsert(target, rows)
                # MERGE takes no options, so an empty append adds the position.
                rows = rows.drop(DELETED).limit(0)
            rows.writeTo(target).option(f"snapshot-property.{_PROPERTY}", position.to_json()).append()
            self._call("fast_forward", f"branch => 'main', to => '{branch}'")
        except (PySparkException, Py4JJavaError) as error:
            if "is not an ancestor of" not in str(error):
                raise
            _log.warning("another writer changed the table first; this commit is discarded")
        finally:
            self._alter(f"DROP BRANCH {branch}")

    def compact(self) -> None:
        self._call("rewrite_data_files", "options => map('min-input-files', '2')")

    def _create_clause(self) -> str:
        # Each batch writes several metadata files, of which Iceberg would otherwise keep all.
        return "TBLPROPERTIES ('write.metadata.delete-after-commit.enabled' = 'true')"

    def _call(self, procedure: str, arguments: str) -> None:
        table = self._name.replace("\\", "\\\\").replace("'", "\\'")
        self._spark.sql(f"CALL {self._catalog}.system.{procedure}(table => '{table}', {arguments})")
