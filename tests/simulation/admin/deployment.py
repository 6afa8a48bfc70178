"""One simulated broker or a simulated cluster, behind the same interface."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from tests.simulation.cluster.harness.sim_ranges import SimRanges
from tests.support.sim.node import SimClient, SimNode
from tests.support.sim.producer import produce_fields
from wire.apis import ApiKey
from wire.errors import ErrorCode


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

    def client(self, node: int | None = None) -> SimClient:
        """A new connection to a node, by default to the controller."""
        if not self.is_cluster:
            return self.single.client()
        return self.cluster.client(self.controller if node is None else node)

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

    def produce(self, name: str, records: bytes, *, acks: int = -1) -> Any:
        """Send a batch to the leader of partition 0, and return the partition's response."""
        fields = produce_fields(name, {0: records}, acks=acks)
        answer = self.client(self.leaders(name)[0]).ask(ApiKey.PRODUCE, 9, **fields)
        return answer.responses[0].partition_responses[0]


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
