"""What the job needs from a table format, and the SQL that Delta Lake and Iceberg share."""

from __future__ import annotations

import uuid
from abc import ABC, abstractmethod
from typing import ClassVar, Final

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from pyspark_sealog.tables.evolution import alterations, quoted, type_sql
from pyspark_sealog.tables.position import Position
from pyspark_sealog.tables.rows import DELETED, RAW_KEY

_IS_NEWER: Final = (
    "(s._kafka_partition = t._kafka_partition "
    "OR (s._kafka_timestamp, s._kafka_partition) > (t._kafka_timestamp, t._kafka_partition))"
)


def is_location(table: str) -> bool:
    """Return whether `table` is a path or URI, as opposed to a name in a catalog."""
    return "/" in table


class Table(ABC):
    """A table that stores the job's `Position` atomically with its rows.

    Args:
        spark: A session with the format's jars and `session_settings`.
        name: The table's identifier in SQL.
    """

    provider: ClassVar[str]
    packages: ClassVar[dict[str, str]]
    """The Maven coordinates of the format's runtime, by Spark's minor version."""
    session_settings: ClassVar[dict[str, str]]

    def __init__(self, spark: SparkSession, name: str) -> None:
        self._spark = spark
        self._name = name

    @abstractmethod
    def exists(self) -> bool:
        """Return whether the table has been created."""

    @abstractmethod
    def position(self) -> Position | None:
        """Return the newest position in the history of an existing table."""

    @abstractmethod
    def first_batch(self) -> int:
        """Return the batch number with which to continue a table that has rows but no position."""

    @abstractmethod
    def commit(self, rows: DataFrame, position: Position) -> None:
        """Write rows and position in one commit, unless another job has already committed this batch number.

        Such a conflict is not an error. Call `position` to learn where the table stands.
        """

    @abstractmethod
    def compact(self) -> None:
        """Rewrite small files into larger ones. The rows and the position stay the same."""

    def is_empty(self) -> bool:
        return self._spark.table(self._name).isEmpty()

    def prepare(self, rows: DataFrame) -> DataFrame:
        """Create the table or extend its schema for `rows`, and return them with exactly the table's columns.

        Raises:
            TableError: A column has changed to a type that the table cannot take.
        """
        schema = rows.drop(DELETED).schema
        if not self.exists():
            columns = ", ".join(f"{quoted(field.name)} {type_sql(field.dataType)}" for field in schema)
            self._spark.sql(
                f"CREATE TABLE IF NOT EXISTS {self._name} ({columns}) USING {self.provider} {self._create_clause()}"
            )
        for clause in list(alterations(self._schema(), schema)):
            self._alter(clause)
        fields = [*self._schema(), *(field for field in rows.schema if field.name == DELETED)]
        return rows.to(StructType(fields))

    def insert_missing(self, rows: DataFrame) -> None:
        """Insert the rows whose partition and offset are not in the table yet. This is safe to repeat."""
        first = rows.agg(F.min("_kafka_offset")).collect()[0][0]
        self._merge(
            self._name,
            rows,
            "ON t._kafka_partition = s._kafka_partition AND t._kafka_offset = s._kafka_offset "
            f"AND t._kafka_offset >= {first} WHEN NOT MATCHED THEN INSERT *",
        )

    def _schema(self) -> StructType:
        return self._spark.table(self._name).schema

    def _create_clause(self) -> str:
        return ""

    def _alter(self, clause: str) -> None:
        self._spark.sql(f"ALTER TABLE {self._name} {clause}")

    def _upsert(self, target: str, rows: DataFrame) -> None:
        names = [quoted(name) for name in rows.columns if name != DELETED]
        self._merge(
            target,
            rows,
            f"ON t.{RAW_KEY} = s.{RAW_KEY} "
            f"WHEN MATCHED AND {_IS_NEWER} AND s.{DELETED} THEN DELETE "
            f"WHEN MATCHED AND {_IS_NEWER} THEN UPDATE SET {', '.join(f't.{name} = s.{name}' for name in names)} "
            f"WHEN NOT MATCHED AND NOT s.{DELETED} THEN INSERT ({', '.join(names)}) "
            f"VALUES ({', '.join(f's.{name}' for name in names)})",
        )

    def _merge(self, target: str, rows: DataFrame, clauses: str) -> None:
        view = f"sealog_batch_{uuid.uuid4().hex}"
        rows.createTempView(view)
        try:
            self._spark.sql(f"MERGE INTO {target} t USING {view} s {clauses}")
        finally:
            self._spark.catalog.dropTempView(view)
