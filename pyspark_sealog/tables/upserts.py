"""The SQL that keeps the latest row of each key. It is standard SQL, so that tests can also run it without Spark.

A key's row is its record with the highest offset, in the partition in which the key has its highest timestamp. Both
are maxima, so the result does not depend on how the records are divided into batches. The table and the remembered
deletes therefore keep that timestamp, which is not always the one of the winning record.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

KEY_ID: Final = "_kafka_key_id"
KEY_TIMESTAMP: Final = "_kafka_key_timestamp"
DELETED: Final = "_kafka_deleted"
"""A column of batches that is true for deletes. Tables do not have it."""
VERSION: Final = (KEY_ID, "_kafka_partition", "_kafka_offset", KEY_TIMESTAMP)
"""The columns that decide between two records."""


def changes_query(batch: str, table: str, deletes: str, payload: Sequence[str]) -> str:
    """Return the query for the winning record of each key in a batch.

    Args:
        batch: A relation with the columns `VERSION`, `DELETED` and `payload`.
        table: The present rows. If one of them wins, its `payload` is null in the result.
        deletes: A relation with the `VERSION` of earlier deletes.
        payload: The quoted names of all other columns.
    """
    version = ", ".join(VERSION)
    earlier = "".join(
        f" UNION ALL SELECT {version}, {deleted} FROM {relation} WHERE {KEY_ID} IN (SELECT {KEY_ID} FROM {batch})"
        for relation, deleted in ((table, "false"), (deletes, "true"))
    )
    return f"""
        WITH candidates AS (SELECT {version}, {DELETED} FROM {batch}{earlier}),
        ranked AS (
            SELECT *, first_value(_kafka_partition) OVER by_time AS home, max({KEY_TIMESTAMP}) OVER by_time AS newest
            FROM candidates
            WINDOW by_time AS (PARTITION BY {KEY_ID} ORDER BY {KEY_TIMESTAMP} DESC, _kafka_partition DESC)
        ),
        winners AS (
            SELECT {KEY_ID}, max(home) AS _kafka_partition, max(_kafka_offset) AS _kafka_offset,
                max(newest) AS {KEY_TIMESTAMP}, max_by({DELETED}, _kafka_offset) AS {DELETED}
            FROM ranked WHERE _kafka_partition = home GROUP BY {KEY_ID}
        )
        SELECT w.*, {", ".join(f"b.{name}" for name in payload)}
        FROM winners w LEFT JOIN {batch} b
        ON b.{KEY_ID} = w.{KEY_ID} AND b._kafka_partition = w._kafka_partition AND b._kafka_offset = w._kafka_offset
    """


def merge_clauses(columns: Sequence[str]) -> str:
    """Return what follows `MERGE INTO table t USING changes s`, for the quoted names of the table's columns."""
    return f"""
        ON t.{KEY_ID} = s.{KEY_ID}
        WHEN MATCHED AND s.{DELETED} THEN DELETE
        WHEN MATCHED AND t._kafka_partition = s._kafka_partition AND t._kafka_offset = s._kafka_offset
            THEN UPDATE SET {KEY_TIMESTAMP} = s.{KEY_TIMESTAMP}
        WHEN MATCHED THEN UPDATE SET {", ".join(f"{name} = s.{name}" for name in columns)}
        WHEN NOT MATCHED AND NOT s.{DELETED}
            THEN INSERT ({", ".join(columns)}) VALUES ({", ".join(f"s.{name}" for name in columns)})
    """
