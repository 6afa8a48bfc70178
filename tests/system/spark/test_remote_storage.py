"""The source's option `remoteStorage` on a directory store. tests/system/tiered/ tests it against MinIO."""

import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace
from pyspark.sql import SparkSession

from bench.systems.admin_clients import LayoutClient
from pyspark_sealog.client.cluster import Cluster
from pyspark_sealog.errors import DataLossError, OptionError, SealogError, UnknownTopicError
from storage.tiered import commits
from storage.tiered.manifest import Manifest
from storage.tiered.reader import RemoteLog, list_topics
from storage.tiered.store import DirectoryStore
from tests.support.broker_process import BrokerProcess
from tests.system.spark.harness.topics import Topics, wait_until
from tests.system.spark.harness.without_jvm import batch_reader, read_numbers, stream_reader
from tests.system.spark.tables.readers import TIMEOUT_S, begin, transact
from wire.client.metadata import LATEST_TIERED, TopicPartition


def manifest_in(bucket: Path, topic: str) -> Manifest | None:
    return next(iter(list_topics(DirectoryStore(bucket), topic.__eq__)), None)


@pytest.fixture
def topic(broker: BrokerProcess, topics: Topics) -> str:
    """A topic with the numbers 0 to 29 in three remote segments, and 30 to 34 on the broker."""
    name = topics.create(**{"remote.storage.enable": "true"})
    for first in (0, 10, 20):
        topics.append_numbers(name, range(first, first + 10))
        with LayoutClient(broker.address) as client:
            client.seal(name, 0)
    topics.append_numbers(name, range(30, 35))
    part = TopicPartition(name, 0)

    def is_uploaded() -> bool:
        manifest = manifest_in(broker.data / "remote", name)
        is_published = manifest is not None and manifest.partitions[0].end == 30
        return is_published and topics.list_offsets({part: LATEST_TIERED})[part] == 29

    wait_until("three segments are uploaded", is_uploaded)
    return name


@pytest.fixture
def bucket(broker: BrokerProcess, topic: str, tmp_path: Path) -> Path:
    """A copy of the topic's objects, which no broker changes."""
    manifest = manifest_in(broker.data / "remote", topic)
    segments = f"{manifest.directory}segments"
    shutil.copytree(broker.data / "remote" / segments, tmp_path / segments)
    store = DirectoryStore(tmp_path)
    commits.publish(store, manifest.directory, commits.stage(store, manifest, "0"))
    return tmp_path


def read(options: dict[str, str]) -> list[int]:
    reader = batch_reader(options)
    return read_numbers(reader, reader.partitions())


def test_spark_reads_the_store_and_the_broker_as_one_log(
    spark: SparkSession, topics: Topics, topic: str, bucket: Path
) -> None:
    def offsets(options: dict[str, str]) -> list[tuple[int, int]]:
        return [
            (row.offset, int(row.value))
            for row in spark.read.format("sealog").options(**options).load().collect()
        ]

    store = {"subscribe": topic, "remoteStorage": bucket.as_uri()}
    assert offsets(topics.options(**store)) == [(number, number) for number in range(35)]
    assert offsets(store) == [(number, number) for number in range(30)]


def test_deleted_records_are_not_read_from_a_store_that_still_has_them(
    topics: Topics, topic: str, bucket: Path
) -> None:
    following = batch_reader(topics.options(subscribe=topic, remoteStorage=bucket))
    snapshot = batch_reader(topics.options(subscribe=topic, remoteStorage=bucket, endingOffsets="snapshot"))
    plans = following.partitions(), snapshot.partitions()
    topics.delete_records(TopicPartition(topic, 0), 14)
    assert read_numbers(following, plans[0]) == [*range(14, 35)]
    with pytest.raises(DataLossError, match="offsets 0 to 13 were deleted"):
        read_numbers(snapshot, plans[1])


def test_the_store_is_not_read_beyond_the_uploads_that_the_brokers_know_of(
    topics: Topics, topic: str, bucket: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    list_offsets = Cluster.list_offsets

    def two_segments_uploaded(self: Cluster, wanted: dict[TopicPartition, int]) -> dict[TopicPartition, int]:
        return list_offsets(self, wanted) | {
            part: 19 for part, kind in wanted.items() if kind == LATEST_TIERED
        }

    monkeypatch.setattr(Cluster, "list_offsets", two_segments_uploaded)
    (third,) = bucket.rglob("*-0-20-*.log")
    third.write_bytes(b"written by another cluster")
    assert read(topics.options(subscribe=topic, remoteStorage=bucket)) == [*range(35)]


@pytest.mark.parametrize("fail_on_data_loss", [True, False])
def test_retention_that_overtakes_a_task_is_data_loss(
    fail_on_data_loss: bool, topic: str, bucket: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, before = DirectoryStore(bucket), manifest_in(bucket, topic)
    get = DirectoryStore.get

    def expire_before_the_second_segment(self: DirectoryStore, key: str, *args: int) -> bytes:
        if "-0-10-" in key and key.endswith(".log"):
            monkeypatch.undo()
            after = replace(commits.with_starts(before, [(0, 20)]), version=before.version + 1)
            commits.sweep(RemoteLog(store, after), commits.stage(store, after, "0"))
        return get(self, key, *args)

    monkeypatch.setattr(DirectoryStore, "get", expire_before_the_second_segment)
    options = {"subscribe": topic, "remoteStorage": str(bucket), "failOnDataLoss": str(fail_on_data_loss)}
    if fail_on_data_loss:
        with pytest.raises(DataLossError, match="offsets 10 to 19 were deleted"):
            read(options)
    else:
        assert read(options) == [*range(10), *range(20, 30)]


def test_a_damaged_or_missing_object_is_an_error(topic: str, bucket: Path) -> None:
    options = {"subscribe": topic, "remoteStorage": str(bucket), "failOnDataLoss": "false"}
    (path,) = bucket.rglob("*-0-10-*.log")
    path.write_bytes(path.read_bytes()[:-1] + b"\xff")
    with pytest.raises(SealogError, match=f"{path.name} does not match its checksum"):
        read(options)
    path.unlink()
    with pytest.raises(SealogError, match=f"the manifest lists is missing: .*{path.name}"):
        read(options)


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"remoteStorage": "ftp://host/x"}, OptionError, "option remoteStorage: .* is not a directory or"),
        ({"remoteStorage": " "}, OptionError, "remoteStorage is empty"),
        ({"remoteStorage": "s3://bucket", "remoteStorage.colour": "red"}, OptionError, "colour"),
        (
            {"remoteStorage.region": "x", "kafka.bootstrap.servers": "h:1"},
            OptionError,
            "needs the option remoteStorage",
        ),
        ({"remoteStorage": "/no/such/store"}, UnknownTopicError, "topic t does not exist at /no/such/store"),
    ],
)
def test_invalid_options_are_explained(options: dict[str, str], error: type[Exception], message: str) -> None:
    with pytest.raises(error, match=message):
        read({"subscribe": "t", **options})


def test_a_snapshot_applies_to_records_that_are_uploaded_after_it(
    broker: BrokerProcess, topics: Topics, topic: str
) -> None:
    transact(broker.address, topic, [(0, None, b"100")], commit=False)
    slow = begin(broker.address, topic, [(0, None, b"36")])
    transact(broker.address, topic, [(0, None, b"35")])
    store = {"remoteStorage": broker.data / "remote", "startingOffsets": "earliest"}
    reader = stream_reader(topics.options(subscribe=topic, wholeTransactions=True, **store))
    end = reader.latestOffset(reader.initialOffset(), reader.getDefaultReadLimit())
    slow.commit_transaction(TIMEOUT_S)
    with LayoutClient(broker.address) as client:
        client.seal(topic, 0)
    wait_until("the upload", lambda: manifest_in(broker.data / "remote", topic).partitions[0].end == 38)
    assert read_numbers(reader, reader.partitions(reader.initialOffset(), end)) == [*range(36)]
    assert read_numbers(reader, reader.partitions(end, {topic: {"0": 38}})) == [36]
    reader.stop()
