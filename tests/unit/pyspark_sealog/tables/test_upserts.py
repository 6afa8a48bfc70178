"""The job's upsert SQL gives the same rows for any batch size. DuckDB runs it here, and Spark in the system tests."""

from collections.abc import Iterator, Sequence
from random import Random
from typing import NamedTuple

import duckdb
import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyspark_sealog.tables.upserts import DELETED, VERSION, changes_query, merge_clauses


class Change(NamedTuple):
    key: int
    partition: int
    offset: int
    timestamp: int
    value: int | None


def random_changes(random: Random, count: int) -> list[Change]:
    """Keys move between three partitions, and timestamps repeat and go backwards."""
    return [
        Change(
            random.randrange(count // 6),
            random.randrange(3),
            n,
            random.randrange(8),
            random.choice([n, n, None]),
        )
        for n in range(count)
    ]


def latest_values(changes: Sequence[Change]) -> dict[int, int]:
    """The rule of docs/guides/tables.md, applied to the whole topic at once."""
    homes = {
        one.key: one.partition for one in sorted(changes, key=lambda one: (one.timestamp, one.partition))
    }
    values = {one.key: one.value for one in sorted(changes) if one.partition == homes[one.key]}
    return {key: value for key, value in values.items() if value is not None}


@pytest.fixture(scope="module")
def database() -> Iterator[duckdb.DuckDBPyConnection]:
    with duckdb.connect(config={"threads": 1}) as connection:
        yield connection


def upserted(
    database: duckdb.DuckDBPyConnection, changes: Sequence[Change], batch_size: int
) -> dict[int, int]:
    columns = [*VERSION, "value"]
    for table in ("stored", "deletes", "records"):
        database.execute(f"CREATE OR REPLACE TABLE {table} ({', '.join(f'{name} int' for name in columns)})")
    database.execute(f"CREATE OR REPLACE VIEW batch AS SELECT *, value IS NULL AS {DELETED} FROM records")
    for start in range(0, len(changes), batch_size):
        rows = ", ".join(str(tuple(one)) for one in changes[start : start + batch_size]).replace(
            "None", "NULL"
        )
        database.execute(f"""
            DELETE FROM records;
            INSERT INTO records VALUES {rows};
            CREATE OR REPLACE TABLE changes AS {changes_query("batch", "stored", "deletes", ["value"])};
            INSERT INTO deletes SELECT {", ".join(columns)} FROM changes WHERE {DELETED};
            MERGE INTO stored t USING changes s {merge_clauses(columns)}
        """)
    stored = database.execute(f"SELECT {VERSION[0]}, value FROM stored").fetchall()
    assert len(dict(stored)) == len(stored)
    return dict(stored)


@given(seed=st.integers(0, 2**32), batch_size=st.integers(10, 120))
def test_the_rows_do_not_depend_on_the_batch_size(
    database: duckdb.DuckDBPyConnection, seed: int, batch_size: int
) -> None:
    changes = random_changes(Random(seed), 120)
    assert upserted(database, changes, batch_size) == latest_values(changes)


@given(seed=st.integers(0, 2**32), batch_size=st.integers(20, 60), keys_move=st.booleans())
def test_the_records_of_long_transactions_may_arrive_late(
    database: duckdb.DuckDBPyConnection, seed: int, batch_size: int, keys_move: bool
) -> None:
    """Only a key that is in several partitions needs timestamps that do not go backwards."""
    changes = [
        one._replace(timestamp=one.offset // 9) if keys_move else one._replace(partition=one.key % 3)
        for one in random_changes(Random(seed), 120)
    ]
    Random(seed).shuffle(changes)
    assert upserted(database, changes, batch_size) == latest_values(changes)
