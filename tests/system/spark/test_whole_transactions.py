"""`wholeTransactions=true`: no batch holds part of a transaction, and none waits for an open one."""

import json
from collections import Counter
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from pyspark.sql import SparkSession

from examples.pipeline import transfers
from pyspark_sealog.client.cluster import Cluster
from pyspark_sealog.errors import OptionError
from tests.system.spark.harness.topics import Topics, wait_until
from tests.system.spark.harness.without_jvm import batch_reader, read_numbers, stream_reader
from tests.system.spark.session import run_to_end
from tests.system.spark.tables.readers import TIMEOUT_S, begin, transact
from wire.client.metadata import TopicPartition


class Stream:
    """Runs micro-batches as Spark does, and restarts the query before each."""

    def __init__(self, options: dict[str, str]) -> None:
        self.options = options
        self.offset = stream_reader(options).initialOffset()

    def next_values(self) -> list[Any]:
        reader, start = stream_reader(self.options), self.offset
        self.offset = json.loads(json.dumps(reader.latestOffset(start, reader.getDefaultReadLimit())))
        batches = [batch for task in reader.partitions(start, self.offset) for batch in reader.read(task)]
        reader.stop()
        return [json.loads(value) for batch in batches for value in batch["value"].to_pylist()]


def numbers(*values: int) -> list[tuple[int, None, bytes]]:
    """Even numbers go to partition 0, and odd ones to partition 1."""
    return [(value % 2, None, b"%d" % value) for value in values]


def test_a_transaction_is_read_whole_although_an_open_one_precedes_it(admin: Topics) -> None:
    bootstrap, topic = admin.settings.servers_text, admin.create(2)
    slow, doomed = begin(bootstrap, topic, numbers(0)), begin(bootstrap, topic, numbers(100))
    transact(bootstrap, topic, numbers(102, 103), commit=False)
    transact(bootstrap, topic, numbers(2, 3))
    admin.append_numbers(topic, [4])
    options = admin.options(subscribe=topic, wholeTransactions=True)
    by_offsets, whole = batch_reader(admin.options(subscribe=topic)), batch_reader(options)
    assert read_numbers(by_offsets, by_offsets.partitions()) == [3]
    tasks = whole.partitions()
    stream, from_now = Stream(options | {"startingOffsets": "earliest"}), Stream(options)
    assert (sorted(stream.next_values()), from_now.next_values()) == ([2, 3, 4], [])
    with pytest.raises(OptionError, match="keep that option"):
        stream_reader(admin.options(subscribe=topic)).partitions(stream.offset, stream.offset)

    slow.produce(topic, b"1", partition=1)
    slow.commit_transaction(TIMEOUT_S)
    assert sorted(stream.next_values()) == sorted(from_now.next_values()) == [0, 1]
    doomed.abort_transaction(TIMEOUT_S)
    assert stream.next_values() == []
    assert read_numbers(whole, tasks) == [2, 3, 4]


def test_no_batch_is_torn_under_16_overlapping_writers(admin: Topics) -> None:
    names = admin.create(2), admin.create(2)
    stream = Stream(
        admin.options(subscribe=",".join(names), wholeTransactions=True, startingOffsets="earliest")
    )
    read: list[str] = []

    def read_batch() -> bool:
        batch = [value["transfer"] for value in stream.next_values()]
        assert set(Counter(batch).values()) <= {2}
        read.extend(batch)
        return bool(batch) and f"$excluded:{names[0]}" in stream.offset

    with transfers.writing(admin.settings.servers_text, names, writers=16):
        for _ in range(10):
            wait_until("a batch has ended among open transactions", read_batch)
    read_batch()
    assert sorted(read) == sorted(record.key.decode() for name in names for record in admin.snapshot(name))


def test_retention_after_the_snapshot_is_no_loss_for_a_read_from_the_log_start(topics: Topics) -> None:
    topic = topics.create()
    topics.append_numbers(topic, range(3))
    reader = batch_reader(topics.options(subscribe=topic, wholeTransactions=True))
    tasks = reader.partitions()
    topics.delete_records(TopicPartition(topic, 0), 1)
    assert read_numbers(reader, tasks) == [1, 2]


def test_a_rate_limit_marks_the_batches_that_end_between_snapshots(topics: Topics) -> None:
    topic = topics.create()
    transact(topics.settings.servers_text, topic, numbers(0, 2, 4))
    stream = Stream(
        topics.options(
            subscribe=topic, wholeTransactions=True, startingOffsets="earliest", maxOffsetsPerTrigger=2
        )
    )
    assert (stream.next_values(), "$partial" in stream.offset) == ([0, 2], True)
    assert (stream.next_values(), stream.offset) == ([4], {topic: {"0": 3}})


@pytest.mark.parametrize(("whole", "expected"), [(True, 2), (False, 0)])
def test_a_snapshot_is_taken_only_on_request_and_after_a_change(
    whole: bool, expected: int, topics: Topics
) -> None:
    topic = topics.create()
    reader = stream_reader(topics.options(subscribe=topic, wholeTransactions=whole))
    offset = reader.initialOffset()
    with patch.object(Cluster, "take_snapshot", autospec=True, side_effect=Cluster.take_snapshot) as taken:
        for poll in range(6):
            if poll == 3:
                topics.append_numbers(topic, [1])
            offset = reader.latestOffset(offset, reader.getDefaultReadLimit())
    reader.stop()
    assert (taken.call_count, offset) == (expected, {topic: {"0": 1}})


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"remoteStorage": "file:///bucket"}, "the object store alone can hold part of a transaction"),
        ({"kafka.bootstrap.servers": "h:1", "kafka.isolation.level": "read_uncommitted"}, "conflicts with"),
        ({"kafka.bootstrap.servers": "h:1", "endingTimestamp": "1"}, "ends at a snapshot"),
    ],
)
def test_options_that_would_tear_transactions_are_refused(options: dict[str, str], message: str) -> None:
    with pytest.raises(OptionError, match=message):
        batch_reader(options | {"subscribe": "t", "wholeTransactions": "true"})


@pytest.mark.soak
def test_sparks_checkpoint_remembers_a_skipped_transaction(
    spark: SparkSession, topics: Topics, tmp_path: Path
) -> None:
    bootstrap, topic = topics.settings.servers_text, topics.create(2)
    options = topics.options(subscribe=topic, wholeTransactions=True, startingOffsets="earliest")
    batches = []
    writer = (
        spark.readStream.format("sealog")
        .options(**options)
        .load()
        .writeStream.foreachBatch(
            lambda frame, _: batches.append(sorted(int(row.value) for row in frame.collect()))
        )
        .option("checkpointLocation", str(tmp_path))
        .trigger(availableNow=True)
    )
    slow = begin(bootstrap, topic, numbers(0))
    transact(bootstrap, topic, numbers(2, 3))
    run_to_end(writer.start)
    slow.commit_transaction(TIMEOUT_S)
    run_to_end(writer.start)
    assert batches == [[2, 3], [0]]
