"""What the job needs from a table format, and the SQL that Delta Lake and Iceberg share."""

from __future__ import annotations

import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import ClassVar, Final, Self

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import DataType, StructType

from pyspark_sealog.errors import TableError
from pyspark_sealog.tables.evolution import alterations, quoted, type_sql
from pyspark_sealog.tables.position import Position, Version
from pyspark_sealog.tables.upserts import DELETED, merge_clauses

_SAME_RECORD: Final = " AND ".join(
    f"t.{name} = s.{name}" for name in ("topic_id", "_kafka_partition", "_kafka_offset")
)


def is_location(table: str) -> bool:
    """Return whether `table` is a path or URI, as opposed to a name in a catalog."""
    return "/" in table


@contextmanager
def temporary_view(rows: DataFrame) -> Iterator[str]:
    """Yield a name by which SQL can refer to a DataFrame."""
    view = f"sealog_batch_{uuid.uuid4().hex}"
    rows.createTempView(view)
    try:
        yield view
    finally:
        rows.sparkSession.catalog.dropTempView(view)


class Table(ABC):
    """A table that stores the job's `Position` atomically with its rows.

    Args:
        spark: A session with the format's jars and `session_settings`.
        table: Its absolute path, its URI, or its name in a catalog.

    Attributes:
        name: The table's identifier in SQL.
    """

    provider: ClassVar[str]
    packages: ClassVar[dict[str, str]]
    """The Maven coordinates of the format's runtime, by Spark's minor version."""
    session_settings: ClassVar[dict[str, str]]

    def __init__(self, spark: SparkSession, table: str) -> None:
        self.spark = spark
        self._given = table
        self.name = self._identifier(table)

    @abstractmethod
    def _identifier(self, table: str) -> str:
        """Return `name`."""

    @abstractmethod
    def exists(self) -> bool:
        """Return whether the table has been created."""

    @abstractmethod
    def versions(self) -> Iterator[Version]:
        """Yield the job's commits that led to the present rows of an existing table, newest first."""

    @abstractmethod
    def first_batch(self) -> int:
        """Return the batch number with which to continue a table that has no position."""

    @abstractmethod
    def commit(self, rows: DataFrame, position: Position) -> None:
        """Write rows and position in one commit, unless another job has already committed this batch number.

        Such a conflict is not an error. Call `position` to learn where the table stands.

        Args:
            rows: Rows to append, or the result of `changes_query` if they have the column `DELETED`.
        """

    @abstractmethod
    def rewrite(self, convert: Callable[[DataFrame], DataFrame], position: Position) -> None:
        """Like `commit`, but replace the table's rows and columns with what `convert` makes of them."""

    @abstractmethod
    def widens_in_place(self) -> bool:
        """Return whether the table allows the changes of `is_widening`."""

    @abstractmethod
    def compact(self) -> None:
        """Rewrite small files into larger ones. The rows and the position stay the same."""

    def sibling(self, suffix: str) -> Self:
        """Return the table whose path or name is this one's with a suffix."""
        stem = self._given.removesuffix("`")
        return type(self)(self.spark, stem.rstrip("/") + suffix + self._given[len(stem) :])

    def position(self) -> Position | None:
        """Return the newest position in the history of an existing table."""
        return next((version.position for version in self.versions()), None)

    def read(self, version: int | None = None) -> DataFrame:
        """Return the present rows, or those of a `Version.id`."""
        if version is None:
            return self.spark.table(self.name)
        return self.spark.sql(f"SELECT * FROM {self.name} VERSION AS OF {version}")

    def prepare(self, rows: DataFrame) -> DataFrame:
        """Create the table or extend its schema for `rows`, and return them with exactly the table's columns.

        Raises:
            TableError: A column has changed to a type that the table cannot take.
        """
        schema = rows.drop(DELETED).schema
        if not self.exists():
            columns = ", ".join(f"{quoted(field.name)} {type_sql(field.dataType)}" for field in schema)
            self.spark.sql(
                f"CREATE TABLE IF NOT EXISTS {self.name} ({columns}) USING {self.provider} {self._create_clause()}"
            )
        for clause in list(alterations(self._schema(), schema)):
            self._alter(clause)
        fields = [*self._schema(), *(field for field in rows.schema if field.name == DELETED)]
        return rows.to(StructType(fields))

    def can_take(self, column: str, type_: DataType) -> bool:
        """Return whether `prepare` can give an existing column this type."""
        try:
            clauses = list(alterations(self._schema(), StructType().add(column, type_)))
        except TableError:
            return False
        return all(clause.startswith("ADD") for clause in clauses) or self.widens_in_place()

    def append(self, rows: DataFrame) -> None:
        """Add rows without a position, and create the table if necessary."""
        self.prepare(rows).writeTo(self.name).append()

    def insert_missing(self, rows: DataFrame) -> None:
        """Like `append`, for the rows whose topic id, partition and offset are not in the table yet."""
        first = rows.agg(F.min("_kafka_offset")).collect()[0][0]
        clauses = f"ON {_SAME_RECORD} AND t._kafka_offset >= {first} WHEN NOT MATCHED THEN INSERT *"
        self._merge(self.name, self.prepare(rows), clauses)

    def remove(self, rows: DataFrame) -> None:
        """Delete the rows with these topic ids, partitions and offsets."""
        # The rows may come from this table. Spark 4.1 cannot plan a MERGE from a view of an Iceberg table.
        self._merge(self.name, rows.localCheckpoint(), f"ON {_SAME_RECORD} WHEN MATCHED THEN DELETE")

    def delete_where(self, condition: str) -> None:
        self.spark.sql(f"DELETE FROM {self.name} WHERE {condition}")

    def _schema(self) -> StructType:
        return self.spark.table(self.name).schema

    def _create_clause(self) -> str:
        return ""

    def _alter(self, clause: str) -> None:
        self.spark.sql(f"ALTER TABLE {self.name} {clause}")

    def _upsert(self, target: str, rows: DataFrame) -> None:
        self._merge(target, rows, merge_clauses([quoted(name) for name in rows.columns if name != DELETED]))

    def _merge(self, target: str, rows: DataFrame, clauses: str) -> None:
        with temporary_view(rows) as view:
            self.spark.sql(f"MERGE INTO {target} t USING {view} s {clauses}")
