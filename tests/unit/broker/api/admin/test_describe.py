"""DescribeCluster, DescribeTopicPartitions and DescribeLogDirs."""

from __future__ import annotations

from typing import Any

import pytest

from broker.api.admin.describe_topic_partitions import MAX_PARTITIONS
from tests.support.sim.admin import delete_records, grow, send
from tests.support.sim.layout import replicas
from tests.support.sim.node import SimClient, SimNode
from tests.support.sim.producer import create_topic
from wire.apis import ApiKey
from wire.errors import ErrorCode

NOT_ASKED = -(1 << 31)


class TestCluster:
    @pytest.mark.parametrize("version", [0, 1, 2])
    def test_single_broker_is_the_only_broker_and_the_controller(self, version: int) -> None:
        world = SimNode(node_id=5)
        answer = world.client().ask(
            ApiKey.DESCRIBE_CLUSTER,
            version,
            include_cluster_authorized_operations=False,
            **({"endpoint_type": 1} if version >= 1 else {}),
        )
        assert answer.error_code is ErrorCode.none
        assert (answer.cluster_id, answer.controller_id) == (world.node.cluster_id, 5)
        assert [(one.broker_id, one.host, one.port) for one in answer.brokers] == [(5, "sim", 9092)]
        assert answer.cluster_authorized_operations == NOT_ASKED

    def test_all_operations_are_authorized(self) -> None:
        answer = (
            SimNode().client().ask(ApiKey.DESCRIBE_CLUSTER, 0, include_cluster_authorized_operations=True)
        )
        operations = {n for n in range(31) if answer.cluster_authorized_operations & 1 << n}
        assert operations == {5, 7, 8, 9, 10, 11, 12}

    def test_controller_endpoints_are_not_offered(self) -> None:
        answer = (
            SimNode()
            .client()
            .ask(ApiKey.DESCRIBE_CLUSTER, 1, include_cluster_authorized_operations=False, endpoint_type=2)
        )
        assert answer.error_code is ErrorCode.mismatched_endpoint_type
        assert answer.brokers == ()
        answer = (
            SimNode()
            .client()
            .ask(ApiKey.DESCRIBE_CLUSTER, 1, include_cluster_authorized_operations=False, endpoint_type=9)
        )
        assert answer.error_code is ErrorCode.unsupported_endpoint_type


class TestTopicPartitions:
    @staticmethod
    def ask(
        client: SimClient, *names: str, limit: int = 2_000, cursor: tuple[str, int] | None = None
    ) -> tuple[dict[str, list[int]], tuple[str, int] | None, Any]:
        """Return (partitions by topic, next cursor, the full response)."""
        answer = client.ask(
            ApiKey.DESCRIBE_TOPIC_PARTITIONS,
            0,
            topics=tuple({"name": name} for name in names),
            response_partition_limit=limit,
            cursor={"topic_name": cursor[0], "partition_index": cursor[1]} if cursor else None,
        )
        after = answer.next_cursor
        return (
            {topic.name: [one.partition_index for one in topic.partitions] for topic in answer.topics},
            (after.topic_name, after.partition_index) if after is not None else None,
            answer,
        )

    def client(self) -> SimClient:
        client = SimNode().client()
        for name, count in (("b", 3), ("a", 2), ("c", 4)):
            create_topic(client, name, count)
        return client

    def test_all_topics_are_sorted_by_name(self) -> None:
        found, after, answer = self.ask(self.client())
        assert list(found.items()) == [("a", [0, 1]), ("b", [0, 1, 2]), ("c", [0, 1, 2, 3])]
        assert after is None
        partition = answer.topics[0].partitions[0]
        assert (partition.leader_id, partition.replica_nodes, partition.isr_nodes) == (1, (1,), (1,))
        assert partition.leader_epoch == 1
        assert partition.eligible_leader_replicas == partition.last_known_elr == ()

    def test_named_topics_including_an_unknown_one(self) -> None:
        found, _, answer = self.ask(self.client(), "c", "x", "a")
        assert list(found) == ["a", "c", "x"]
        assert [topic.error_code for topic in answer.topics] == [
            ErrorCode.none,
            ErrorCode.none,
            ErrorCode.unknown_topic_or_partition,
        ]

    @pytest.mark.parametrize("limit", [1, 2, 3, 4, 5, 8, 9])
    def test_pages_of_any_size_cover_all_partitions(self, limit: int) -> None:
        client = self.client()
        whole: dict[str, list[int]] = {}
        cursor = None
        pages = 0
        while True:
            found, cursor, _ = self.ask(client, limit=limit, cursor=cursor)
            pages += 1
            assert sum(map(len, found.values())) <= limit
            for name, indexes in found.items():
                whole.setdefault(name, []).extend(indexes)
            if cursor is None:
                break
        assert whole == {"a": [0, 1], "b": [0, 1, 2], "c": [0, 1, 2, 3]}
        assert pages == -(-9 // limit)

    def test_partition_limit_is_clamped_between_one_and_the_broker_limit(self) -> None:
        client = self.client()
        assert self.ask(client, limit=0)[0] == {"a": [0]}
        create_topic(client, "wide", MAX_PARTITIONS + 1)
        found, after, _ = self.ask(client, "wide", limit=1 << 30)
        assert (len(found["wide"]), after) == (MAX_PARTITIONS, ("wide", MAX_PARTITIONS))

    def test_invalid_cursor(self) -> None:
        client = self.client()
        for cursor in (("b", -1), ("b", 0)):
            names = ("a",) if cursor[1] == 0 else ("a", "b")
            _, _, answer = self.ask(client, *names, cursor=cursor)
            assert {topic.error_code for topic in answer.topics} == {ErrorCode.invalid_request}

    def test_cursor_at_a_deleted_topic_continues_with_the_next_topic(self) -> None:
        found, _, _ = self.ask(self.client(), cursor=("aa", 7))
        assert list(found) == ["b", "c"]

    def test_added_partitions_are_listed(self) -> None:
        client = self.client()
        grow(client, "a", 4)
        assert self.ask(client, "a")[0] == {"a": [0, 1, 2, 3]}


class TestLogDirs:
    @staticmethod
    def sizes(client: SimClient, topics: Any = None, version: int = 4) -> dict[tuple[str, int], int]:
        answer = client.ask(ApiKey.DESCRIBE_LOG_DIRS, version, topics=topics)
        (folder,) = answer.results
        assert folder.error_code is ErrorCode.none
        return {
            (topic.name, one.partition_index): one.partition_size
            for topic in folder.topics
            for one in topic.partitions
        }

    @pytest.mark.parametrize("version", [1, 2, 3, 4])
    def test_sizes_grow_with_writes(self, version: int) -> None:
        world = SimNode(data="/somewhere")
        client = world.client()
        create_topic(client, "t", 2)
        create_topic(client, "u")
        assert self.sizes(client, version=version) == {("t", 0): 0, ("t", 1): 0, ("u", 0): 0}
        send(client, "t", {1: [bytes(1_000)]})
        sizes = self.sizes(client, version=version)
        assert sizes["t", 0] == sizes["u", 0] == 0
        assert 1_000 < sizes["t", 1] < 1_200
        wanted = ({"topic": "t", "partitions": (1, 9)}, {"topic": "absent", "partitions": (0,)})
        assert self.sizes(client, wanted, version) == {("t", 1): sizes["t", 1]}
        answer = client.ask(ApiKey.DESCRIBE_LOG_DIRS, version, topics=None)
        assert answer.results[0].log_dir == "/somewhere"

    def test_sizes_cover_all_segments_after_a_restart(self) -> None:
        world = SimNode(segment_bytes=1 << 16)
        client = world.client()
        create_topic(client, "t", 2)
        for _ in range(20):
            send(client, "t", {0: [bytes(9_000)]})
            world.scheduler.advance(50)
        assert len(replicas(world)[0].segments) > 2
        before = self.sizes(client)
        assert 180_000 < before["t", 0] < 185_000
        for ending in ("kill", "cut_power", "restart"):
            getattr(world, ending)()
            assert self.sizes(world.client()) == before, ending
        delete_records(world.client(), "t", {0: 3})
        assert self.sizes(world.client()) == before, "the size is unchanged until the segment is deleted"
