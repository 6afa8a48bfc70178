"""Creates, fills and reads topics without Spark, to set up and check the connector's tests."""

import time
import uuid
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

from confluent_kafka.admin import AdminClient, NewPartitions

from bench.systems.admin_clients import LayoutClient
from broker.admin.topics import delete_topic
from pyspark_sealog.client.cluster import Cluster
from pyspark_sealog.client.settings import client_settings
from tests.support.broker_process import BrokerProcess
from wire.apis import ApiKey
from wire.client import blocking
from wire.client.metadata import TopicPartition
from wire.errors import ErrorCode, KafkaError
from wire.records.batch import parse_header
from wire.records.encoding import Record, build_batch, iterate_records

FIRST_TIMESTAMP_MS = 1_700_000_000_000


def wait_until(what: str, condition: Callable[[], bool], timeout_s: float = 120.0) -> None:
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline, f"timed out after {timeout_s} s waiting until {what}"
        time.sleep(0.05)


def seal(server: BrokerProcess, topic: str, partitions: int = 1) -> Path:
    """Seal the active segments, wait for their `.settled` files, and return the topic's directory."""
    with LayoutClient(server.address) as client:
        for partition in range(partitions):
            client.seal(topic, partition)
    (directory,) = server.range_directories(topic)
    wait_until(
        "every sealed segment has its .settled file",
        lambda: len(list(directory.glob("*.settled"))) == len(list(directory.glob("*.seg"))) - 1 > 0,
    )
    return directory


class Topics(Cluster):
    """A client of the broker or cluster under test."""

    def __init__(self, address: str, **options: str) -> None:
        self._options = {"kafka.bootstrap.servers": address} | options
        super().__init__(client_settings(self._options))

    def options(self, **more: object) -> dict[str, str]:
        """Return the options of a source or sink that connects like this client."""
        return self._options | {name: str(value) for name, value in more.items()}

    def create(self, partitions: int = 1, prefix: str = "topic", **configs: str) -> str:
        """Create a topic with a unique name, which is returned. Records never expire, however old they look."""
        name = f"{prefix}-{uuid.uuid4().hex[:12]}"
        self.create_topic(name, partitions, {"retention.ms": "-1"} | configs)
        return name

    def add_partitions(self, topic: str, total: int) -> None:
        admin = AdminClient({"bootstrap.servers": self.settings.servers_text})
        admin.create_partitions([NewPartitions(topic, total)])[topic].result(self.settings.api_timeout_s)

    def delete(self, topic: str) -> None:
        blocking.run(delete_topic(self.client, topic))

    def delete_records(self, part: TopicPartition, offset: int) -> None:
        """Advance the partition's log start offset to `offset` (DeleteRecords)."""
        topics = [{"name": part.topic, "partitions": [{"partition_index": part.partition, "offset": offset}]}]

        async def delete() -> None:
            response = await self.client.request(
                await self.client.leader(part), ApiKey.DELETE_RECORDS, topics=topics, timeout=30_000
            )
            error = response.topics[0].partitions[0].error_code
            if error is not ErrorCode.none:
                raise KafkaError(error, f"deleting the records of {part} below offset {offset}")

        self.retry(f"deleting records of {part}", delete)

    def append(
        self, topic: str, records: Iterable[Record], partition: int = 0, *, compression: int = 0
    ) -> None:
        """Produce one batch outside a transaction."""
        data = [{"index": partition, "records": build_batch(records, compression=compression)}]

        async def produce() -> None:
            leader = await self.client.leader(TopicPartition(topic, partition))
            response = await self.client.request(
                leader,
                ApiKey.PRODUCE,
                acks=-1,
                timeout=30_000,
                topic_data=[{"name": topic, "partition_data": data}],
            )
            _check(response.responses[0].partition_responses[0])

        self.retry("producing", produce)

    def append_numbers(self, topic: str, numbers: Sequence[int], partition: int = 0) -> None:
        """Produce one record per number, with the number as key and value."""
        self.append(
            topic, [Record(b"%d" % n, b"%d" % n, (), FIRST_TIMESTAMP_MS + n) for n in numbers], partition
        )

    def snapshot(self, topic: str) -> list[Record]:
        """Return all committed records, with one Fetch per leader. On a single broker that is one instant."""
        partitions = self.describe_topics([topic])[topic].partitions

        async def fetch() -> list[Record]:
            by_leader: dict[str, list[dict[str, int]]] = {}
            for index in range(partitions):
                entry = {"partition": index, "fetch_offset": 0, "partition_max_bytes": 1 << 26}
                by_leader.setdefault(await self.client.leader(TopicPartition(topic, index)), []).append(entry)
            records: list[Record] = []
            for leader, entries in by_leader.items():
                response = await self.client.request(
                    leader,
                    ApiKey.FETCH,
                    replica_id=-1,
                    max_wait=0,
                    min_bytes=0,
                    max_bytes=1 << 27,
                    isolation_level=1,
                    topics=[{"topic": topic, "partitions": entries}],
                )
                for result in response.responses[0].partitions:
                    _check(result)
                    records += _data_records(bytes(result.records or b""))
            return records

        return self.retry("fetching", fetch)

    def numbers(self, topic: str) -> list[int]:
        """Return the committed values as sorted numbers."""
        return sorted(int(record.value or 0) for record in self.snapshot(topic))

    def await_numbers(self, topic: str, expected: Iterable[int]) -> None:
        """Check the committed values. In a cluster, a commit reaches the partitions shortly after its response."""
        wanted = sorted(expected)
        wait_until(f"{topic} has {len(wanted)} records", lambda: len(self.numbers(topic)) >= len(wanted))
        assert self.numbers(topic) == wanted


def _check(result: Any) -> None:
    if result.error_code is not ErrorCode.none:
        raise KafkaError(result.error_code)


def _data_records(data: bytes) -> list[Record]:
    records: list[Record] = []
    while data:
        header = parse_header(data)
        if not header.is_control:
            records += iterate_records(data[: header.size_bytes])
        data = data[header.size_bytes :]
    return records
