"""Apache Iceberg tables. The position is a property of the snapshot.

Iceberg never treats two appends as a conflict, so two jobs could write the same batch. Each batch is therefore
written to its own branch, and `main` is then fast-forwarded, which fails if `main` has moved in the meantime.
"""

from __future__ import annotations

import hashlib
import logging
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import ClassVar, Final

from py4j.protocol import Py4JJavaError
from pyspark.errors import PySparkException
from pyspark.sql import DataFrame

from pyspark_sealog.errors import OptionError, TableError
from pyspark_sealog.tables.evolution import quoted
from pyspark_sealog.tables.position import Position, Version
from pyspark_sealog.tables.table import Table, is_location
from pyspark_sealog.tables.upserts import DELETED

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

    def _identifier(self, table: str) -> str:
        spark = self.spark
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
        return table

    def exists(self) -> bool:
        return self.spark.catalog.tableExists(self.name)

    def versions(self) -> Iterator[Version]:
        self.spark.catalog.refreshTable(self.name)
        return self._ancestors(self._head("main"))

    def _head(self, branch: str) -> int | None:
        refs = self.spark.sql(f"SELECT snapshot_id FROM {self.name}.refs WHERE name = '{branch}'").collect()
        return int(refs[0][0]) if refs else None

    def _ancestors(self, snapshot_id: int | None) -> Iterator[Version]:
        """Only ancestors count, so a rollback also rolls the position back."""
        query = f"SELECT snapshot_id, parent_id, summary['{_PROPERTY}'] FROM {self.name}.snapshots"
        snapshots = {row[0]: (row[1], row[2]) for row in self.spark.sql(query).collect()}
        while snapshot_id is not None and snapshot_id in snapshots:
            parent_id, text = snapshots[snapshot_id]
            if text is not None:
                yield Version(snapshot_id, Position.from_json(text))
            snapshot_id = parent_id

    def _precedes(self, snapshot_id: int | None, position: Position) -> bool:
        base = next(self._ancestors(snapshot_id), None)
        if base is not None and base.position.batch != position.batch - 1:
            _log.warning("another job has committed batch %d; this commit is discarded", base.position.batch)
            return False
        return True

    def first_batch(self) -> int:
        return 1

    def commit(self, rows: DataFrame, position: Position) -> None:
        with self._branch() as branch:
            if self._precedes(self._head(branch), position):
                if DELETED in rows.columns:
                    self._upsert(f"{self.name}.branch_{branch}", rows)
                    rows = self.read().limit(
                        0
                    )  # MERGE takes no options, so an empty append adds the position.
                self._publish(branch, rows, position)

    def rewrite(self, convert: Callable[[DataFrame], DataFrame], position: Position) -> None:
        if "partition" in self.spark.table(f"{self.name}.partitions").columns:
            raise TableError("the job cannot rewrite a partitioned Iceberg table; use a new table")
        # A branch cannot have its own columns. If this replaces another job's commit, it also takes the position back.
        head = self._head("main")
        if self._precedes(head, position):
            writer = convert(self.read(head)).writeTo(self.name).using(self.provider)
            writer.option(f"snapshot-property.{_PROPERTY}", position.to_json()).replace()

    def widens_in_place(self) -> bool:
        return True

    def compact(self) -> None:
        options = "options => map('min-input-files', '2')"
        if self.position() is None:
            self._call("rewrite_data_files", options)
            return
        # expire_snapshots may keep only the newest snapshot, so that must have the position at all times.
        with self._branch() as branch:
            base = next(self._ancestors(self._head(branch)))
            self._call("rewrite_data_files", f"{options}, branch => '{branch}'")
            self._publish(branch, self.read().limit(0), base.position)

    @contextmanager
    def _branch(self) -> Iterator[str]:
        branch = f"sealog_{uuid.uuid4().hex}"
        # If the job is killed, expire_snapshots removes the branch and its files after the retention time.
        self._alter(f"CREATE BRANCH {branch} RETAIN 1 DAYS")
        try:
            yield branch
        finally:
            self._alter(f"DROP BRANCH {branch}")

    def _publish(self, branch: str, rows: DataFrame, position: Position) -> None:
        """Append rows and the position to a branch, and fast-forward `main` to it."""
        writer = rows.writeTo(f"{self.name}.branch_{branch}")
        writer.option(f"snapshot-property.{_PROPERTY}", position.to_json()).append()
        try:
            self._call("fast_forward", f"branch => 'main', to => '{branch}'")
        except (PySparkException, Py4JJavaError) as error:
            if "is not an ancestor of" not in str(error):
                raise
            _log.warning("another writer changed the table first; this commit is discarded")

    def _create_clause(self) -> str:
        # Each batch writes several metadata files, of which Iceberg would otherwise keep all.
        return "TBLPROPERTIES ('write.metadata.delete-after-commit.enabled' = 'true')"

    def _call(self, procedure: str, arguments: str) -> None:
        table = self.name.replace("\\", "\\\\").replace("'", "\\'")
        self.spark.sql(f"CALL {self._catalog}.system.{procedure}(table => '{table}', {arguments})")
