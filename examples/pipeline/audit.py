"""Compares the pipeline's output with what pandas computes from the same flights."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import deltalake
import duckdb
import pandas as pd

from examples.pipeline.tables import END, TRANSFER_TOPICS, expected_clean, expected_delays
from examples.pipeline.transfers import Balance, balances


class Check(NamedTuple):
    passed: bool
    text: str


def read_delta_table(path: Path) -> pd.DataFrame:
    """Read the weekly delays with DuckDB, without Spark.

    The deltalake package lists the table's files. DuckDB's own `delta_scan` would have to download an extension.
    """
    with duckdb.connect() as connection:
        connection.execute("SET TimeZone = 'UTC'")
        files = connection.read_parquet(deltalake.DeltaTable(path).file_uris())
        return files.select("week::TIMESTAMP AS week, carrier, origin, flights, dep_delay, arr_delay").df()


def audit(flights: pd.DataFrame, folder: Path, table: pd.DataFrame) -> list[Check]:
    clean: pd.DataFrame = pd.read_pickle(folder / "clean.pickle")
    delays: pd.DataFrame = pd.read_pickle(folder / "delays.pickle")
    ledger = balances(*(folder / topic for topic in TRANSFER_TOPICS))
    return [*compare(flights, clean, delays, table), check_ledger(ledger)]


def check_ledger(snapshots: list[Balance]) -> Check:
    balanced = sum(not one.wrong for one in snapshots)
    transfers = snapshots[-1].transfers if snapshots else 0
    return Check(
        transfers > 0 and balanced == len(snapshots),
        f"the tables of debits and credits balance at {balanced} of {len(snapshots)} common snapshots, "
        f"the last with {transfers:,} transfers",
    )


def compare(
    flights: pd.DataFrame, clean: pd.DataFrame, topic: pd.DataFrame, table: pd.DataFrame
) -> list[Check]:
    """Check the cleaned flights (`clean`), and the weekly delays as read from their `topic` and from the `table`."""
    clean = clean[clean["id"] != END["id"]]
    expected = expected_clean(flights)
    found = {
        "flights": len(clean),
        "ids": int(clean["id"].sum()),
        "with airport": int(clean["airport"].notna().sum()),
        "with weather": int(clean["visib"].notna().sum()),
    }
    wanted_ids = set(flights.dropna(subset=["dep_delay", "arr_delay"])["id"])
    lost, doubled = len(wanted_ids - set(clean["id"])), len(clean) - clean["id"].nunique()
    wanted = _normalized(expected_delays(flights))
    return [
        Check(
            lost == 0 and doubled == 0,
            f"{lost} flights lost and {doubled} duplicated, of {len(wanted_ids):,}",
        ),
        Check(
            found == expected,
            f"{found['with airport']:,} flights have a known destination airport and {found['with weather']:,} have "
            f"weather data; pandas counts {expected['with airport']:,} and {expected['with weather']:,}",
        ),
        Check(
            _normalized(topic).equals(wanted),
            f"{len(topic):,} weekly rows in the topic, compared with {len(wanted):,} from pandas",
        ),
        Check(
            _normalized(table).equals(wanted),
            f"{len(table):,} weekly rows in the table (read by DuckDB), compared with {len(wanted):,} from pandas",
        ),
    ]


def _normalized(delays: pd.DataFrame) -> pd.DataFrame:
    """Sort the rows and unify the column types, which differ between pandas, JSON and DuckDB."""
    delays = delays.copy()
    if not pd.api.types.is_integer_dtype(delays["week"]):
        week = pd.to_datetime(delays["week"], utc=True)
        delays["week"] = week.astype("datetime64[ms, UTC]").astype("int64")
    numbers = ["week", "flights", "dep_delay", "arr_delay"]
    delays = delays.astype(dict.fromkeys(numbers, "int64")).astype({"carrier": "object", "origin": "object"})
    columns = ["week", "carrier", "origin", "flights", "dep_delay", "arr_delay"]
    return delays[columns].sort_values(columns, ignore_index=True)
