"""A simulated single broker or three-node cluster behind one interface, for tests that must pass on both."""

from __future__ import annotations

from typing import Any

from tests.simulation.cluster.harness.sim_ranges import SimRanges
from tests.support.sim.node import SimClient, SimNode
from wire.apis import ApiKey
from wire.errors import ErrorCode
from wire.records.batch import parse_header

NODE_COUNTS = (1, 3)


class SimDeployment:
    """The helpers without a `client` argument talk to the leader of partition 0."""

    def __init__(self, nodes: int, **config: Any) -> None:
        config.setdefault("segment_bytes", 1 << 30)
        self.world = SimNode(**config) if nodes == 1 else SimRanges(1, nodes=nodes, **config)
        self.scheduler = self.world.scheduler

    def create_topic(self, name: str, partitions: int = 1, **settings: object) -> None:
        """Settings are written with `_` for dots."""
        if isinstance(self.world, SimRanges):
            assert self.world.create_topic(name, partitions, **settings).error_code is ErrorCode.none
            self.world.whole()
            self.scheduler.advance(100)
            return
        configs = [{"name": key.replace("_", "."), "value": str(value)} for key, value in settings.items()]
        topic = {"name": name, "num_partitions": partitions, "replication_factor": 1, "configs": configs}
        response = self.controller().ask(ApiKey.CREATE_TOPICS, 7, topics=[topic], timeout=30_000)
        assert response.topics[0].error_code is ErrorCode.none

    def coordinator(self, key: str) -> SimClient:
        """A new connection to the coordinator of a transactional id, sink or consumer group."""
        if isinstance(self.world, SimRanges):
            return self.world.client(self.world.coordinator_of(key).node_id)
        return self.world.client()

    def controller(self) -> SimClient:
        """A new connection to the controller."""
        if isinstance(self.world, SimRanges):
            return self.world.client(self.world.controller().node_id)
        return self.world.client()

    def leader(self, topic: str, partition: int = 0) -> SimClient:
        """A new connection to the leader of a partition."""
        if isinstance(self.world, SimRanges):
            return self.world.client(self.world.leader(topic, partition)[0])
        return self.world.client()

    def response(self, client: SimClient, request: int) -> Any:
        """Run until the request that `client.send` returned has its response."""
        self.scheduler.run_until(lambda: request in client.answers or client.closed, max_ms=60_000)
        return client.answers[request]

    def produce(self, topic: str, records: bytes, **fields: Any) -> Any:
        """Return the partition's part of the response."""
        client = self.leader(topic)
        return produced(self.response(client, send_produce(client, topic, records, **fields)))

    def list_offset(self, topic: str, timestamp: int, *, committed: bool = False) -> Any:
        """Return the partition's part of the response."""
        client = self.leader(topic)
        return listed(self.response(client, send_list_offsets(client, topic, timestamp, committed=committed)))

    def batches(self, topic: str) -> list[bytes]:
        """All batches of partition 0, as a read_uncommitted consumer receives them."""
        client = self.leader(topic)
        found: list[bytes] = []
        while True:
            offset = parse_header(found[-1]).last_offset + 1 if found else 0
            wanted = {"partition": 0, "fetch_offset": offset, "partition_max_bytes": 1 << 20}
            response = client.ask(ApiKey.FETCH, 11, topics=[{"topic": topic, "partitions": [wanted]}])
            (partition,) = response.responses[0].partitions
            assert partition.error_code is ErrorCode.none
            data = partition.records
            if not data:
                return found
            while data:
                size = parse_header(data).size_bytes
                found.append(data[:size])
                data = data[size:]


def send_produce(client: SimClient, topic: str, records: bytes, *, version: int = 12, **fields: Any) -> int:
    data = [{"name": topic, "partition_data": [{"index": 0, "records": records}]}]
    return client.send(
        ApiKey.PRODUCE, version, **{"acks": -1, "timeout": 30_000, "topic_data": data, **fields}
    )


def produced(response: Any) -> Any:
    return response.responses[0].partition_responses[0]


def send_list_offsets(client: SimClient, topic: str, timestamp: int, *, committed: bool = False) -> int:
    topics = [{"name": topic, "partitions": [{"partition_index": 0, "timestamp": timestamp}]}]
    return client.send(ApiKey.LIST_OFFSETS, 7, replica_id=-1, isolation_level=int(committed), topics=topics)


def listed(response: Any) -> Any:
    return response.topics[0].partitions[0]
