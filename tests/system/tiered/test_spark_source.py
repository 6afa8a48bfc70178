"""The Spark source reads history from MinIO and the tail from the brokers. Only the soak test starts a JVM."""

import json
import os
import pickle
import signal
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from bench.systems.minio import MinioProcess
from pyspark_sealog.client.cluster import Cluster
from pyspark_sealog.client.settings import client_settings
from pyspark_sealog.errors import OptionError, SealogError
from storage.tiered.reader import READ_BYTES
from tests.support.toolchains import require_program
from tests.system.spark.harness.without_jvm import batch_reader, stream_reader
from tests.system.spark.session import spark_environment
from tests.system.tiered.conftest import History
from tests.system.tiered.deployment import (
    FIRST_TIMESTAMP_MS,
    PARTITIONS,
    VALUE_BYTES,
    Deployment,
    Row,
    ends_of,
    wait_until,
)
from tests.system.tiered.gate import Gate
from wire.apis import ApiKey
from wire.client import Connection
from wire.client.metadata import LATEST, LATEST_TIERED, TopicPartition

COPY_TO_PARQUET = """
import json, pathlib, sys
from tests.system.spark.session import make_session, run_to_end
folder, options = pathlib.Path(sys.argv[1]), json.loads(sys.argv[2])
spark = make_session("local[2]", folder / "warehouse")
writer = spark.readStream.format("sealog").options(**options).load().writeStream.trigger(availableNow=True)
run_to_end(lambda: writer.start(str(folder / "table"), "parquet", checkpointLocation=str(folder / "checkpoint")))
rows = spark.read.parquet(str(folder / "table")).collect()
(folder / "rows.json").write_text(json.dumps([(row.partition, row.offset, int(row.value)) for row in rows]))
"""


@pytest.fixture
def gate(minio: MinioProcess) -> Iterator[Gate]:
    """Sees only Spark's requests."""
    with Gate(minio.port) as gate:
        yield gate


@pytest.fixture
def options(tiered_history: History, minio: MinioProcess, gate: Gate) -> dict[str, str]:
    brokers = {"kafka.bootstrap.servers": tiered_history.deployment.address}
    with Cluster(client_settings(brokers)) as cluster:
        ends = ends_of(tiered_history.committed)
        parts = [TopicPartition(tiered_history.topic, index) for index in range(len(ends))]

        def offsets(kind: int) -> list[int]:
            return [offset for _, offset in sorted(cluster.list_offsets(dict.fromkeys(parts, kind)).items())]

        last_uploaded = [end - 1 for end in tiered_history.uploaded_ends]
        wait_until(
            "the leaders are up to date",
            lambda: (offsets(LATEST), offsets(LATEST_TIERED)) == (ends, last_uploaded),
        )
    store = minio.client_options | {"endpoint": gate.endpoint}
    return {
        **brokers,
        "subscribe": tiered_history.topic,
        "remoteStorage": tiered_history.deployment.url,
        **{f"remoteStorage.{name}": value for name, value in store.items()},
    }


@pytest.fixture
def fetches(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, int]]:
    """The partition and offset of each Fetch request."""
    found = []
    send = Connection.send

    def recording(self: Connection, key: ApiKey, version: int, /, **fields: Any) -> int:
        if key is ApiKey.FETCH:
            (wanted,) = fields["topics"][0]["partitions"]
            found.append((wanted["partition"], wanted["fetch_offset"]))
        return send(self, key, version, **fields)

    monkeypatch.setattr(Connection, "send", recording)
    return found


def run_tasks(reader: Any, partitions: Iterable[Any]) -> list[Row]:
    reader, partitions = pickle.loads(pickle.dumps((reader, partitions)))
    return [
        Row(row["partition"], row["offset"], int(row["value"]))
        for partition in partitions
        for batch in reader.read(partition)
        for row in batch.select(["partition", "offset", "value"]).to_pylist()
    ]


def read(options: dict[str, str]) -> list[Row]:
    reader = batch_reader(options)
    return run_tasks(reader, reader.partitions())


def downloads(gate: Gate) -> int:
    return sum(".log" in line for line in gate.requests)


@pytest.mark.parametrize("tasks", [1, 7])
def test_a_batch_query_fetches_only_the_tail_from_the_brokers(
    tasks: int, tiered_history: History, options: dict[str, str], fetches: list[tuple[int, int]]
) -> None:
    assert read(options | {"minPartitions": str(tasks)}) == tiered_history.committed
    assert set(enumerate(tiered_history.uploaded_ends)) <= set(fetches)
    assert all(offset >= tiered_history.uploaded_ends[partition] for partition, offset in fetches)


def test_read_uncommitted_includes_the_aborted_history(
    tiered_history: History, options: dict[str, str]
) -> None:
    rows = read(options | {"kafka.isolation.level": "read_uncommitted"})
    assert rows == sorted(tiered_history.committed + tiered_history.aborted)


def test_a_stream_crosses_from_the_store_to_the_brokers(
    tiered_history: History, options: dict[str, str], fetches: list[tuple[int, int]]
) -> None:
    reader = stream_reader(options | {"startingOffsets": "earliest", "maxOffsetsPerTrigger": "400"})
    rows, start = [], reader.initialOffset()
    while (end := reader.latestOffset(start, reader.getDefaultReadLimit())) != start:
        rows += run_tasks(reader, reader.partitions(start, end))
        start = end
    reader.stop()
    assert sorted(rows) == tiered_history.committed
    assert all(offset >= tiered_history.uploaded_ends[partition] for partition, offset in fetches)


def test_the_tail_is_read_without_the_store(
    tiered_history: History, options: dict[str, str], gate: Gate
) -> None:
    ends = tiered_history.uploaded_ends
    rows = read(options | {"startingOffsets": json.dumps({tiered_history.topic: dict(enumerate(ends))})})
    assert rows == [row for row in tiered_history.committed if row.offset >= ends[row.partition]]
    assert gate.requests == []


def test_the_history_is_read_without_a_broker(tiered_history: History, options: dict[str, str]) -> None:
    del options["kafka.bootstrap.servers"], options["subscribe"]
    uploaded = [
        row for row in tiered_history.committed if row.offset < tiered_history.uploaded_ends[row.partition]
    ]
    assert read(options | {"subscribePattern": "ord.*"}) == uploaded


@pytest.mark.parametrize("brokers", [True, False], ids=["with brokers", "store only"])
def test_segments_are_skipped_by_partition_offset_and_time(
    brokers: bool, tiered_history: History, options: dict[str, str], gate: Gate
) -> None:
    topic, committed = tiered_history.topic, tiered_history.committed
    if not brokers:
        del options["kafka.bootstrap.servers"]
    times = {
        "startingTimestamp": str(FIRST_TIMESTAMP_MS + 640),
        "endingTimestamp": str(FIRST_TIMESTAMP_MS + 680),
    }
    assert read(options | times) == [row for row in committed if 640 <= row.number < 680]
    assert 3 <= downloads(gate) <= 18, "at most four segments and two look-ups for each partition"
    gate.requests.clear()
    del options["subscribe"]
    offsets = {
        "assign": json.dumps({topic: [1]}),
        "startingOffsets": json.dumps({topic: {1: 211}}),
        "endingOffsets": json.dumps({topic: {1: 212}}),
    }
    assert read(options | offsets) == [Row(1, 211, 634)]
    assert downloads(gate) == 1


def test_a_task_continues_after_the_store_was_killed(
    tiered_history: History, options: dict[str, str], gate: Gate, minio: MinioProcess
) -> None:
    gate.hold(
        r"/segments/\d+-0-[1-9]\d\d-.*\.log"
    )  # Offset 100 or later, so the task has already returned rows.
    with ThreadPoolExecutor(1) as thread:
        try:
            rows = thread.submit(read, options | {"kafka.default.api.timeout.ms": "240000"})
            gate.wait_until_reached()
            minio.sigkill()
        finally:
            gate.release()
        minio.start()
        assert rows.result() == tiered_history.committed


def test_a_segment_of_several_upload_parts_and_download_chunks(minio: MinioProcess, tmp_path: Path) -> None:
    with Deployment(tmp_path, 1, minio) as deployment:
        deployment.create("large", segment_bytes=str(1 << 30))
        committed, aborted = deployment.write("large", range(15_000), size=4_800)
        assert len(committed + aborted) * VALUE_BYTES > PARTITIONS * READ_BYTES
        deployment.gate.hold(r"^PUT .*partNumber=2")
        deployment.sealog("seal", "large")
        deployment.gate.wait_until_reached()
        minio.sigkill()
        deployment.gate.release()
        minio.start()
        deployment.upload_all("large", committed + aborted)
        store = {f"remoteStorage.{name}": value for name, value in minio.client_options.items()}
        options = {"subscribe": "large", "remoteStorage": deployment.url, **store}
        assert read(options) == committed
        assert read(options | {"kafka.isolation.level": "read_uncommitted"}) == sorted(committed + aborted)
        deployment.sealog("topic", "delete", "large", "--yes")
        wait_until("the topic's objects are deleted", lambda: not list(deployment.store.keys("topics/")))


@pytest.mark.soak
@pytest.mark.parametrize("tiered_history", [1], indirect=True)
def test_a_query_that_is_killed_while_it_reads_the_store_writes_each_row_once(
    tiered_history: History, options: dict[str, str], gate: Gate, tmp_path: Path
) -> None:
    require_program("java", "Spark cannot be tested")
    options |= {"startingOffsets": "earliest", "maxOffsetsPerTrigger": "600"}
    command = [sys.executable, "-c", COPY_TO_PARQUET, str(tmp_path), json.dumps(options)]

    def run(wait: Callable[[subprocess.Popen[bytes]], object]) -> object:
        with subprocess.Popen(command, env=spark_environment(), start_new_session=True) as driver:
            try:
                return wait(driver)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(driver.pid, signal.SIGKILL)

    gate.hold(r"/segments/\d+-0-[23]\d\d-.*\.log")  # In the second micro-batch.
    run(lambda _: gate.wait_until_reached())
    gate.release()
    assert (tmp_path / "checkpoint" / "commits" / "0").exists()
    assert run(lambda driver: driver.wait(300)) == 0
    rows = json.loads((tmp_path / "rows.json").read_text())
    assert sorted(map(Row._make, rows)) == tiered_history.committed


def test_a_wrong_store_is_an_error(options: dict[str, str]) -> None:
    with pytest.raises(OptionError, match=r"has nothing under topics/orders-.*remote_storage\.url"):
        read(options | {"remoteStorage": options["remoteStorage"] + "-other"})
    del options["kafka.bootstrap.servers"]
    with pytest.raises(SealogError, match="did not succeed within 1 s"):
        read(options | {"remoteStorage.secret_access_key": "wrong", "kafka.default.api.timeout.ms": "1000"})
