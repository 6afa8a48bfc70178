"""Reads tables without Spark, and writes and reads topics with a stock client, to check the table job."""

import uuid
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import deltalake
import duckdb
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition
from pyiceberg.table import StaticTable

from tests.system.spark.harness.jars import TABLE_FORMAT

TIMEOUT_S = 120


def read_table(path: Path, columns: str) -> list[tuple[Any, ...]]:
    """Return the SQL expressions `columns` for all rows, ordered by partition and offset."""
    if TABLE_FORMAT == "delta":
        rows = deltalake.DeltaTable(path).to_pyarrow_table(engine="datafusion")
    else:
        rows = _iceberg(path).scan().to_arrow()
    with duckdb.connect() as connection:
        return (
            connection.from_arrow(rows)
            .query("t", f"SELECT {columns} FROM t ORDER BY _kafka_partition, _kafka_offset")
            .fetchall()
        )


def count_files(path: Path) -> int:
    if TABLE_FORMAT == "delta":
        return len(deltalake.DeltaTable(path).file_uris())
    return len(list(_iceberg(path).scan().plan_files()))


def _iceberg(path: Path) -> StaticTable:
    newest = max(
        path.glob("metadata/v*.metadata.json"), key=lambda file: int(file.name[1:].partition(".")[0])
    )
    return StaticTable.from_metadata(str(newest))


def transact(
    bootstrap: str,
    topic: str,
    records: Iterable[tuple[int, bytes | None, bytes | None]],
    *,
    commit: bool = True,
) -> None:
    """Write (partition, key, value) records in one transaction."""
    producer = begin(bootstrap, topic, records)
    (producer.commit_transaction if commit else producer.abort_transaction)(TIMEOUT_S)


def begin(bootstrap: str, topic: str, records: Iterable[tuple[int, bytes | None, bytes | None]]) -> Producer:
    """Like `transact`, but leave the transaction open."""
    settings = {"transactional.id": uuid.uuid4().hex, "transaction.timeout.ms": 600_000}
    producer = Producer({"bootstrap.servers": bootstrap, **settings})
    producer.init_transactions(TIMEOUT_S)
    producer.list_topics(topic, TIMEOUT_S)
    producer.begin_transaction()
    for partition, key, value in records:
        producer.produce(topic, value, key, partition)
    assert producer.flush(TIMEOUT_S) == 0
    return producer


def consume(bootstrap: str, topic: str, partitions: int) -> list[tuple[Any, ...]]:
    """Return (partition, offset, timestamp in ms, key, value) as a read_committed consumer sees them, sorted."""
    settings = {"group.id": "unused", "isolation.level": "read_committed", "enable.partition.eof": True}
    consumer = Consumer({"bootstrap.servers": bootstrap, "enable.auto.commit": False, **settings})
    try:
        consumer.assign([TopicPartition(topic, index, OFFSET_BEGINNING) for index in range(partitions)])
        records, ended = [], set()
        while len(ended) < partitions:
            message = consumer.poll(TIMEOUT_S)
            assert message is not None
            if (error := message.error()) is None:
                place = message.partition(), message.offset(), message.timestamp()[1]
                records.append((*place, message.key(), message.value()))
            else:
                assert error.code() == KafkaError._PARTITION_EOF, error
                ended.add(message.partition())
        return sorted(records)
    finally:
        consumer.close()


RECORD_COLUMNS = "_kafka_partition, _kafka_offset, epoch_ms(_kafka_timestamp), _kafka_key, value"
"""The columns of a table of binary records that correspond to the result of `consume`."""
