"""One simulated broker or a simulated cluster, behind one interface, for tests that must pass on both."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from tests.simulation.cluster.harness.sim_ranges import SimRanges
from tests.support.sim.disk import SimDisk
from tests.support.sim.node import SimClient, SimNode
from tests.support.sim.producer import batches, fetch_one
from wire.apis import ApiKey
from wire.errors import ErrorCode
from wire.records.batch import parse_header

NODE_COUNTS = (1, 3)


class Deployment:
    """Brokers with the ids 0 to `size` - 1. `config` are fields of `BrokerConfig`."""

    def __init__(self, size: int, seed: int = 1, **config: Any) -> None:
        self.nodes = list(range(size))
        self.is_cluster = size > 1
        if self.is_cluster:
            self.cluster = SimRanges(seed, nodes=size, **config)
            self.cluster.run_until(
                lambda: len(self.cluster.controller().node.controller.node_views()) == size
            )
            self.cluster.advance(500)
        else:
            self.single = SimNode(seed=seed, node_id=0, **config)

    @property
    def controller(self) -> int:
        return self.cluster.controller().node_id if self.is_cluster else 0

    @property
    def scheduler(self) -> Any:
        return self.cluster.scheduler if self.is_cluster else self.single.scheduler

    def node(self, node: int) -> Any:
        return self.cluster.members[node] if self.is_cluster else self.single.member

    def disk(self, node: int) -> SimDisk:
        return self.cluster.disks[node] if self.is_cluster else self.single.disk

    def partitions(self, node: int, name: str = "t") -> list[Any]:
        return self.node(node).topics.get(name).partitions

    def client(self, node: int | None = None) -> SimClient:
        """A new connection to a node, by default to the controller."""
        if not self.is_cluster:
            return self.single.client()
        return self.cluster.client(self.controller if node is None else node)

    def leader(self, partition: int = 0, name: str = "t") -> SimClient:
        """A new connection to the leader of a partition."""
        return self.client(self.leaders(name)[partition] if self.is_cluster else 0)

    def coordinator(self, key: str) -> SimClient:
        """A new connection to the coordinator of a transactional id, sink or consumer group."""
        return self.client(self.cluster.coordinator_of(key).node_id if self.is_cluster else 0)

    def coordinate_on_controller(self, *keys: str) -> None:
        """Move the shards of these transactional ids and groups to the controller, so that `client()` serves them."""
        for key in keys if self.is_cluster else ():
            self.cluster.move_coordinator(key, self.controller)

    def advance(self, ms: float) -> None:
        (self.cluster if self.is_cluster else self.single.scheduler).advance(ms)

    def restart(self) -> None:
        """Cut the power of all nodes, and wait until they serve again."""
        if not self.is_cluster:
            self.single.cut_power()
            return
        for node in self.nodes:
            self.cluster.cut_power(node)
        self.cluster.heal()
        self.cluster.controller()
        self.advance(2_000)

    def restart_cleanly(self) -> None:
        """Stop and start one process at a time. The machines keep their page caches."""
        if not self.is_cluster:
            self.single.stop()
            self.single.kill()
            return
        for node in self.nodes:
            self.cluster.stop(node)
            self.cluster.run_until(lambda: not self.cluster.stopping)
            self.cluster.start(node, reboot=False)
            self.advance(2_000)

    def create_many(self, topics: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        """Send one CreateTopics request for results of `new_topic`, and return the responses by name."""
        answer = self.client().ask(
            ApiKey.CREATE_TOPICS, 7, topics=tuple(topics), timeout=30_000, validate_only=False
        )
        self.advance(100)
        return {topic.name: topic for topic in answer.topics}

    def create(self, name: str, partitions: int = 1, **options: Any) -> ErrorCode:
        return self.create_many([new_topic(name, partitions, **options)])[name].error_code

    def add_topic(self, name: str, partitions: int = 1, **settings: object) -> None:
        """Create a topic with a replica on every node, and wait until it has leaders. `settings` use `_` for dots."""
        texts = {key.replace("_", "."): str(value) for key, value in settings.items()}
        topic = new_topic(name, partitions, factor=len(self.nodes), settings=texts)
        response = self.client().ask(ApiKey.CREATE_TOPICS, 7, topics=[topic], timeout=30_000)
        assert response.topics[0].error_code is ErrorCode.none
        if self.is_cluster:
            self.cluster.whole()
            self.advance(100)

    def metadata(self, name: str, node: int | None = None, *, auto_create: bool = False) -> Any:
        answer = self.client(node).ask(
            ApiKey.METADATA,
            9,
            topics=({"name": name},),
            allow_auto_topic_creation=auto_create,
            include_cluster_authorized_operations=False,
            include_topic_authorized_operations=False,
        )
        return answer.topics[0]

    def replicas(self, name: str, node: int | None = None) -> list[list[int]]:
        return [list(partition.replica_nodes) for partition in self.metadata(name, node).partitions]

    def leaders(self, name: str) -> list[int]:
        return [partition.leader_id for partition in self.metadata(name).partitions]

    def produce(self, name: str, records: bytes, **fields: Any) -> Any:
        """Send a batch to the leader of partition 0, and return the partition's response."""
        client = self.leader(0, name)
        return produced(client.wait(send_produce(client, name, records, **fields)))

    def list_offset(self, name: str, timestamp: int, *, committed: bool = False) -> Any:
        """Return partition 0's part of a ListOffsets response."""
        client = self.leader(0, name)
        return listed(client.wait(send_list_offsets(client, name, timestamp, committed=committed)))

    def batches(self, name: str) -> list[bytes]:
        """All batches of partition 0, as a read_uncommitted consumer receives them."""
        client, found = self.leader(0, name), []
        while True:
            offset = parse_header(found[-1]).last_offset + 1 if found else 0
            partition = fetch_one(client, name, offset, committed=False)
            assert partition.error_code is ErrorCode.none
            if not partition.records:
                return found
            found += batches(partition.records)


def new_topic(
    name: str,
    partitions: int = 1,
    *,
    factor: int = -1,
    assignment: Sequence[Sequence[int]] = (),
    settings: Mapping[str, str] | None = None,
) -> dict[str, Any]:
    """One topic of a CreateTopics request."""
    return {
        "name": name,
        "num_partitions": -1 if assignment else partitions,
        "replication_factor": factor,
        "assignments": tuple(
            {"partition_index": index, "broker_ids": tuple(nodes)} for index, nodes in enumerate(assignment)
        ),
        "configs": tuple({"name": key, "value": value} for key, value in (settings or {}).items()),
    }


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
