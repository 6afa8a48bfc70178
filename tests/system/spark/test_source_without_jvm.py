"""The source's planning against real brokers: starting offsets, replays, and data loss."""

import json
import socket
import struct
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pyspark
import pytest

from pyspark_sealog.errors import DataLossError, OptionError, SealogError, UnknownTopicError
from tests.system.spark.harness.topics import FIRST_TIMESTAMP_MS, Topics, wait_until
from tests.system.spark.harness.without_jvm import QueryRun, batch_reader, read_numbers, rows, stream_reader
from wire.client.metadata import LATEST, TopicPartition


@pytest.fixture
def topic(admin: Topics) -> str:
    """A topic with the numbers 0 to 9 in partition 0, and an empty partition 1."""
    name = admin.create(2)
    admin.append_numbers(name, range(10))
    return name


def next_offset(reader: Any, start: Any) -> Any:
    return json.loads(json.dumps(reader.latestOffset(start, reader.getDefaultReadLimit())))


@pytest.mark.parametrize(
    ("starting", "first"),
    [
        ({}, 10),
        ({"minOffsetsPerTrigger": 5}, 10),
        ({"startingOffsets": "earliest"}, 0),
        ({"startingOffsets": '{"TOPIC": {"0": -1, "1": -2}}'}, 10),
        ({"startingOffsets": '{"TOPIC": {"0": 4, "1": -1}}', "maxOffsetsPerTrigger": 100}, 4),
        ({"startingTimestamp": FIRST_TIMESTAMP_MS + 12, "startingOffsetsByTimestampStrategy": "latest"}, 10),
    ],
)
def test_the_start_is_resolved_once_even_if_the_first_batch_is_replayed(
    starting: dict[str, object], first: int, admin: Topics, topic: str
) -> None:
    options = admin.options(
        subscribe=topic, **{k: str(v).replace("TOPIC", topic) for k, v in starting.items()}
    )
    reader = stream_reader(options)
    end = next_offset(reader, reader.initialOffset())
    assert next_offset(reader, end) == end, "without new records there is no new batch"
    admin.append_numbers(topic, range(10, 15))
    admin.append_numbers(topic, range(15, 20), partition=1)
    # After a restart Spark asks for the initial offset again. The checkpoint wins over changed options.
    restarted = stream_reader(admin.options(subscribe=topic, startingOffsets="latest"))
    for planner in (reader, restarted):
        assert read_numbers(planner, planner.partitions(planner.initialOffset(), end)) == [*range(first, 10)]
        following = next_offset(planner, end)
        assert following == {topic: {"0": 15, "1": 5}}
        assert read_numbers(planner, planner.partitions(end, following)) == [*range(10, 20)]
        planner.stop()


def test_a_stream_on_pyspark_4_1_is_not_told_where_a_batch_starts(
    admin: Topics, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pyspark, "__version__", "4.1.4")
    with pytest.raises(OptionError, match=r"maxOffsetsPerTrigger needs PySpark 4\.2"):
        stream_reader(admin.options(subscribe=topic, maxOffsetsPerTrigger=5))
    reader = stream_reader(admin.options(subscribe=topic, minOffsetsPerTrigger=2))
    first = reader.latestOffset()
    admin.append_numbers(topic, [10])
    assert reader.latestOffset() == first, "one record is below minOffsetsPerTrigger"
    admin.append_numbers(topic, [11])
    assert reader.partitions(reader.initialOffset(), first) == []
    assert read_numbers(reader, reader.partitions(first, reader.latestOffset())) == [10, 11]
    reader.stop()
    # The starting options matter only if Spark then plans from the initial offset.
    for starting in ("latest", json.dumps({topic: {"7": 0}})):
        restarted = stream_reader(admin.options(subscribe=topic, startingOffsets=starting))
        end = restarted.latestOffset()
        assert restarted.latestOffset() == end, "without new records there is no new batch"
        assert read_numbers(restarted, restarted.partitions(first, end)) == [10, 11]
        restarted.stop()
    with pytest.raises(OptionError, match=f"{topic}-7 is not subscribed.*with a new checkpoint"):
        restarted.partitions(restarted.initialOffset(), end)


def test_available_now_from_latest_tolerates_records_that_arrive_while_it_starts(
    admin: Topics, topic: str
) -> None:
    reader = stream_reader(admin.options(subscribe=topic))
    reader.prepareForTriggerAvailableNow()
    admin.append_numbers(topic, [10])
    end = next_offset(reader, reader.initialOffset())
    admin.append_numbers(topic, [11])
    assert reader.partitions(reader.initialOffset(), end) == []
    assert next_offset(reader, end) == end
    reader.stop()


@pytest.mark.parametrize("tasks", [1, 5])
def test_a_planned_batch_read_follows_the_log_unless_it_is_a_snapshot(
    tasks: int, admin: Topics, topic: str
) -> None:
    following = batch_reader(admin.options(subscribe=topic, minPartitions=tasks))
    snapshot = batch_reader(admin.options(subscribe=topic, minPartitions=tasks, endingOffsets="snapshot"))
    following_plan, snapshot_plan = following.partitions(), snapshot.partitions()
    admin.append_numbers(topic, [10])
    admin.append_numbers(topic, [11], partition=1)
    assert read_numbers(following, following_plan) == [*range(12)]
    assert read_numbers(snapshot, snapshot_plan) == [*range(10)]
    admin.delete_records(TopicPartition(topic, 0), 5)
    assert read_numbers(following, following_plan) == [*range(5, 12)]
    with pytest.raises(DataLossError, match="offsets 0 to 4 were deleted"):
        read_numbers(snapshot, snapshot_plan)


@pytest.mark.parametrize(
    ("start", "end", "message", "remaining"),
    [
        ({"0": 1}, {"0": 10}, "offsets 1 to 3 were deleted", range(4, 10)),
        ({"0": 1}, {"0": 3}, "offsets 1 to 2 were deleted", range(0)),
        ({"0": 5}, {"0": 20}, "ends at offset 10, before 20", range(5, 10)),
        ({"0": 9}, {"0": 5}, "start offset 9 is after end offset 5", range(0)),
        ({"0": 5, "1": 0}, {"0": 10}, "-1 no longer exists", range(5, 10)),
        ({"0": 5}, {"0": 10, "7": 9}, "-7 no longer exists", range(5, 10)),
    ],
)
def test_missing_offsets_fail_a_stream_unless_data_loss_is_allowed(
    start: dict[str, int], end: dict[str, int], message: str, remaining: range, admin: Topics, topic: str
) -> None:
    admin.delete_records(TopicPartition(topic, 0), 4)
    strict, lenient = (
        stream_reader(admin.options(subscribe=topic, failOnDataLoss=flag)) for flag in (True, False)
    )
    with pytest.raises(DataLossError, match=message):
        strict.partitions({topic: start}, {topic: end})
    assert read_numbers(lenient, lenient.partitions({topic: start}, {topic: end})) == [*remaining]
    strict.stop()
    lenient.stop()


def test_a_deleted_topic_fails_a_stream_unless_data_loss_is_allowed(admin: Topics, topic: str) -> None:
    other = admin.create()
    options = admin.options(subscribe=f"{topic},{other}", startingOffsets="earliest")
    strict, lenient = stream_reader(options), stream_reader(options | {"failOnDataLoss": "false"})
    first = next_offset(strict, strict.initialOffset())
    planned = strict.partitions(strict.initialOffset(), first)
    admin.delete(topic)
    admin.append_numbers(other, [42])
    with pytest.raises(DataLossError, match="no longer exists"):
        strict.partitions(first, next_offset(strict, first))
    with pytest.raises(DataLossError, match="does not exist"):
        read_numbers(strict, planned)
    assert read_numbers(lenient, [*planned, *lenient.partitions(first, next_offset(lenient, first))]) == [42]
    strict.stop()
    lenient.stop()


@pytest.mark.parametrize(("isolation", "end"), [("read_committed", 10), ("read_uncommitted", 12)])
def test_a_range_that_ends_in_an_aborted_transaction_is_read_to_its_end(
    isolation: str, end: int, admin: Topics, topic: str
) -> None:
    run = QueryRun(admin.options(topic=topic), "q")
    run.abort(run.run_tasks(0, [rows([10, 11], partition=0)]))
    part = TopicPartition(topic, 0)
    wait_until("the abort has reached the partition", lambda: admin.list_offsets({part: LATEST})[part] >= 12)
    reader = batch_reader(admin.options(subscribe=topic, **{"kafka.isolation.level": isolation}))
    assert read_numbers(reader, reader.partitions()) == [*range(end)]


def test_options_must_match_the_existing_partitions(admin: Topics, topic: str) -> None:
    with pytest.raises(OptionError, match=f"{topic}-1 is missing; {topic}-5 is not subscribed"):
        batch_reader(
            admin.options(subscribe=topic, startingOffsets=json.dumps({topic: {"0": 0, "5": 0}}))
        ).partitions()
    with pytest.raises(UnknownTopicError, match=f"partition {topic}-2 does not exist"):
        batch_reader(admin.options(assign=json.dumps({topic: [0, 2]}))).partitions()


def test_an_unreachable_broker_is_named_in_the_error() -> None:
    options = {
        "kafka.bootstrap.servers": "127.0.0.1:1",
        "kafka.default.api.timeout.ms": "100",
        "subscribe": "t",
    }
    with pytest.raises(SealogError, match=r"127\.0\.0\.1:1: .*refused"):
        batch_reader(options).partitions()


def test_a_broker_that_is_not_sealog_is_refused() -> None:
    def answer_api_versions(listener: socket.socket) -> None:
        connection, _ = listener.accept()
        with connection:
            correlation_id = connection.recv(1_000)[8:12]
            body = correlation_id + struct.pack(">hihhh", 0, 1, 18, 0, 3)
            connection.sendall(struct.pack(">i", len(body)) + body)

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        pool.submit(answer_api_versions, listener)
        options = {"kafka.bootstrap.servers": f"127.0.0.1:{listener.getsockname()[1]}", "subscribe": "t"}
        with pytest.raises(SealogError, match="is not sealog: use format"):
            batch_reader(options).partitions()
