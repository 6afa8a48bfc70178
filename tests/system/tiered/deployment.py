"""Broker processes that use MinIO, and stock clients that write and read a tiered topic."""

from __future__ import annotations

import json
import sys
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple, Self

from click.testing import CliRunner
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from bench.systems.admin_clients import ClusterClient
from bench.systems.cluster import Cluster, SealogCluster
from bench.systems.minio import MinioProcess
from bench.systems.sealog import SealogProcess
from broker.cli.main import main
from storage.tiered.manifest import Manifest
from storage.tiered.reader import list_topics
from storage.tiered.urls import open_store
from tests.system.tiered.gate import Gate
from wire import errors

TIMEOUT_S = 120.0
PARTITIONS = 3
SEGMENT_BYTES = 64 << 10
VALUE_BYTES = 2_000
FIRST_TIMESTAMP_MS = 1_700_000_000_000
SETTINGS = {
    "remote.storage.enable": "true",
    "retention.ms": "-1",
    "segment.bytes": str(SEGMENT_BYTES),
    "local.retention.bytes": str(SEGMENT_BYTES),
}


class Row(NamedTuple):
    """A record. Its value is `number`, padded, and its timestamp is `FIRST_TIMESTAMP_MS + number`."""

    partition: int
    offset: int
    number: int


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.1)


class Deployment:
    """A single broker or a cluster, whose requests to MinIO pass through `gate`.

    Args:
        url: The object store. The default is a new prefix.
    """

    def __init__(
        self,
        folder: Path,
        nodes: int,
        minio: MinioProcess,
        url: str = "",
        settings: dict[str, object] | None = None,
    ) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.minio = minio
        self.url = url or minio.url(uuid.uuid4().hex)
        self.store = open_store(self.url, minio.client_options)
        self.gate = Gate(minio.port)
        env = minio.client_env | {"AWS_ENDPOINT_URL": self.gate.endpoint}
        settings = {
            "remote_storage.url": self.url,
            "remote_storage.interval_ms": 100,
            "retention_check_interval_ms": 1_000,
            "remote_storage.deletion_grace_ms": 0,
            **(settings or {}),
        }
        self.cluster = (
            Cluster({1: SealogProcess(folder / "node-1", env=env, settings=settings)})
            if nodes == 1
            else SealogCluster(folder, nodes, env=env, settings=settings | {"election_timeout_ms": 3_000})
        )
        self.address = self.cluster.address
        self._client_settings = {
            "bootstrap.servers": self.address,
            "log_level": 0,
            "reconnect.backoff.max.ms": 200,
        }

    def __enter__(self) -> Self:
        self.gate.__enter__()
        with ExitStack() as failed:
            failed.push(self)
            self.start()
            failed.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self.cluster.__exit__(None, None, None)
        self.gate.__exit__()
        for node in self.cluster.nodes.values():
            log = node.log_tail(1 << 30)
            print(f"-- {node}\n{log[-3000:]}")  # pytest shows it if the test fails.
            assert "Traceback (most recent call last)" not in log, log[log.index("Traceback") :][:3000]

    def kill(self) -> None:
        """Kill all nodes with SIGKILL."""
        for node in self.cluster.nodes.values():
            node.sigkill()

    def start(self) -> None:
        """Start the nodes that are down, and wait until all of them reach a controller."""
        stopped = [node for node in self.cluster.nodes.values() if node.process is None]
        for node in stopped:
            node.launch()
        for node in stopped:
            node.wait_until_ready()
        nodes = self.cluster.nodes.values()
        wait_until(
            "all nodes reach a controller", lambda: all(_reaches_controller(node.address) for node in nodes)
        )

    @contextmanager
    def admin(self) -> Iterator[AdminClient]:
        """The block keeps the client alive, because its futures fail once it is collected."""
        client = AdminClient(self._client_settings)
        yield client

    def create(self, topic: str, **settings: str) -> None:
        """Create a tiered topic. Settings are written with `_` for dots."""
        config = SETTINGS | {name.replace("_", "."): value for name, value in settings.items()}
        with self.admin() as admin:
            admin.create_topics([NewTopic(topic, PARTITIONS, config=config)])[topic].result(TIMEOUT_S)

    def leader(self, topic: str, partition: int) -> int:
        """Return the key in `cluster.nodes` of the partition's leader."""
        leaders: list[int] = []

        def is_known() -> bool:
            with self.admin() as admin:
                leaders.append(admin.list_topics(topic, TIMEOUT_S).topics[topic].partitions[partition].leader)
            return leaders[-1] >= 0

        wait_until("the partition has a leader", is_known)
        return leaders[-1] if len(self.cluster.nodes) > 1 else 1

    def write(self, topic: str, numbers: range, *, size: int = 30) -> tuple[list[Row], list[Row]]:
        """Write transactions of `size` records, abort every third, and return the sorted committed and aborted rows."""
        producer = Producer(self._client_settings | {"transactional.id": f"writer-{topic}"})
        producer.init_transactions(TIMEOUT_S)
        committed: list[Row] = []
        aborted: list[Row] = []
        for count, first in enumerate(numbers[::size], 1):
            is_aborted = count % 3 == 0
            producer.begin_transaction()
            rows = _send(producer, topic, range(first, min(first + size, numbers.stop)))
            (producer.abort_transaction if is_aborted else producer.commit_transaction)(TIMEOUT_S)
            (aborted if is_aborted else committed).extend(rows)
        return sorted(committed), sorted(aborted)

    def consume(self, topic: str, *, committed: bool = True, start: int = 0) -> list[Row]:
        """Read all partitions from offset `start` to their ends with librdkafka. A deleted offset is an error."""
        settings = {
            "group.id": "unused",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "auto.offset.reset": "error",
            "check.crcs": True,
            "fetch.wait.max.ms": 50,
            "isolation.level": "read_committed" if committed else "read_uncommitted",
        }
        consumer = Consumer(self._client_settings | settings)
        rows: dict[int, list[Row]] = {partition: [] for partition in range(PARTITIONS)}
        try:
            consumer.assign([TopicPartition(topic, partition, start) for partition in rows])
            unfinished, deadline = set(rows), time.monotonic() + TIMEOUT_S
            while unfinished:
                assert time.monotonic() < deadline, f"partitions {unfinished} did not reach their ends"
                if (message := consumer.poll(0.1)) is None:
                    continue
                if (error := message.error()) is None:
                    number = int(message.value())
                    assert message.timestamp()[1] == FIRST_TIMESTAMP_MS + number
                    rows[message.partition()].append(Row(message.partition(), message.offset(), number))
                elif error.code() == KafkaError._PARTITION_EOF:
                    unfinished.discard(message.partition())
                else:
                    raise KafkaException(error)
        finally:
            consumer.close()
        return [row for of_partition in rows.values() for row in of_partition]

    def manifest(self, topic: str) -> Manifest | None:
        return next(iter(list_topics(self.store, topic.__eq__)), None)

    def uploaded_ends(self, topic: str) -> list[int]:
        manifest = self.manifest(topic)
        return [state.end for state in manifest.partitions] if manifest else [0] * PARTITIONS

    def upload_all(self, topic: str, rows: Iterable[Row]) -> None:
        """Seal the active segments, and wait until the store has all offsets of `rows`."""
        self.sealog("seal", topic)
        wanted = ends_of(rows)
        wait_until(f"offsets {wanted} are uploaded", lambda: self.uploaded_ends(topic) == wanted)

    def command(self, *args: str) -> list[str]:
        return [sys.executable, "-m", "broker", *args, "--bootstrap-server", self.address]

    def sealog(self, *args: str) -> str:
        """Run a `sealog` command in this process. It must succeed. Returns its output."""
        result = CliRunner().invoke(main, [*args, "--bootstrap-server", self.address], catch_exceptions=False)
        assert result.exit_code == 0, result.output
        return result.stdout

    def restore(self, *args: str) -> dict[str, Any]:
        """Run `sealog restore`, and return its report for each topic."""
        report = json.loads(self.sealog("restore", "--yes", "--json", *args))
        return {one["topic"]: one for one in report["topics"]}


def ends_of(rows: Iterable[Row]) -> list[int]:
    """Return the offset after the last row of each partition."""
    ends = [0] * PARTITIONS
    for row in rows:
        ends[row.partition] = max(ends[row.partition], row.offset + 1)
    return ends


def _reaches_controller(address: str) -> bool:
    try:
        with ClusterClient(address, timeout_s=10) as client:
            client.status()
    except (OSError, errors.KafkaError):
        return False
    return True


def _send(producer: Producer, topic: str, numbers: range) -> list[Row]:
    results = []
    for number in numbers:
        producer.produce(
            topic,
            (b"%d" % number).rjust(VALUE_BYTES),
            partition=number % PARTITIONS,
            timestamp=FIRST_TIMESTAMP_MS + number,
            on_delivery=lambda error, message: results.append((error, message)),
        )
    assert producer.flush(TIMEOUT_S) == 0
    assert [error for error, _ in results] == [None] * len(numbers)
    return [Row(message.partition(), message.offset(), int(message.value())) for _, message in results]
