"""Transfers of frequent-flyer miles, which show that two tables never hold part of a transaction.

Each transfer is one transaction with a record in the topic `debits` and one in `credits`.
"""

from __future__ import annotations

import json
import random
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import deltalake
import duckdb
from confluent_kafka import KafkaException, Producer

from examples.pipeline.tables import TRANSFER_TOPICS
from pyspark_sealog.client.cluster import Cluster
from pyspark_sealog.client.settings import client_settings

_PARTITIONS: Final = 2
_TIMEOUT_S: Final = 30
_CANCELLED_SHARE: Final = 0.1


@contextmanager
def writing(bootstrap: str, topics: tuple[str, str] = TRANSFER_TOPICS, writers: int = 4) -> Iterator[None]:
    """Write overlapping transfers until the block ends. Some are cancelled, which aborts their transaction."""
    with Cluster(client_settings({"kafka.bootstrap.servers": bootstrap})) as cluster:
        for topic in topics:
            cluster.create_topic(topic, _PARTITIONS)
    stop = threading.Event()

    def write(number: int) -> None:
        settings = {
            "bootstrap.servers": bootstrap,
            "transactional.id": f"{topics[0]}-{number}",
            "log_level": 0,
        }
        while not stop.is_set():
            with suppress(KafkaException):  # The broker was killed. A new producer ends the open transaction.
                producer = Producer(settings)
                producer.init_transactions(_TIMEOUT_S)
                while not stop.is_set():
                    _transfer(producer, topics, stop)

    with ThreadPoolExecutor(writers) as threads:
        running = [threads.submit(write, number) for number in range(writers)]
        try:
            yield
        finally:
            stop.set()
        for writer in running:
            writer.result()


def _transfer(producer: Producer, topics: tuple[str, str], stop: threading.Event) -> None:
    name, cancelled = uuid.uuid4().hex, random.random() < _CANCELLED_SHARE
    value = json.dumps({"transfer": name, "miles": random.randint(1, 5_000), "cancelled": cancelled})
    producer.begin_transaction()
    for topic in topics:
        producer.produce(topic, value, name)
        stop.wait(random.uniform(0, 0.4))
    (producer.abort_transaction if cancelled else producer.commit_transaction)(_TIMEOUT_S)


class Balance(NamedTuple):
    """The two tables at one snapshot."""

    transfers: int
    wrong: int
    """The transfers that were cancelled, or do not have exactly one debit and one equal credit."""


def balances(debits: Path, credits: Path) -> list[Balance]:
    """Compare two Delta tables with DuckDB at each snapshot that both have, oldest first."""
    of_debits, of_credits = _versions(debits), _versions(credits)
    found = []
    with duckdb.connect() as connection:
        for snapshot in sorted(of_debits.keys() & of_credits.keys(), key=of_debits.__getitem__):
            for name, path, versions in (("debits", debits, of_debits), ("credits", credits, of_credits)):
                table = deltalake.DeltaTable(path, version=versions[snapshot])
                connection.register(name, table.to_pyarrow_table(engine="datafusion"))
            found.append(balance(connection))
    return found


def balance(connection: duckdb.DuckDBPyConnection) -> Balance:
    """Compare the relations `debits` and `credits`."""
    query = """
        SELECT count(*), count(*) FILTER (wrong) FROM (
            SELECT count(*) != 2 OR sum(miles) != 0 OR bool_or(cancelled) AS wrong
            FROM (SELECT transfer, -miles AS miles, cancelled FROM debits
                  UNION ALL SELECT transfer, miles, cancelled FROM credits)
            GROUP BY transfer
        )
    """
    return Balance(*connection.sql(query).fetchall()[0])


def _versions(path: Path) -> dict[str, int]:
    """Return a table's version for each snapshot, as a reader without Spark or sealog finds it."""
    return {
        snapshot: commit["version"]
        for commit in deltalake.DeltaTable(path).history()
        if "userMetadata" in commit and (snapshot := json.loads(commit["userMetadata"])["sealog"]["snapshot"])
    }
