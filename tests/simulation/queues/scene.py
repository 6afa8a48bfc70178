"""The share group "q" on partition 0 of the topic "t", with scripted consumers and transactions."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from broker.config.group_settings import AUTO_OFFSET_RESET, COPY_RECORDS, DEAD_LETTER_TOPIC, LOCK_DURATION
from tests.support.raw.share import Delivery, ack_list, deliveries, group_settings, share_topics
from tests.support.sim.deployment import Deployment
from tests.support.sim.node import batch
from tests.support.sim.producer import Producer, read_all
from tests.support.sim.transactions import Caller
from wire.apis import ApiKey
from wire.errors import ErrorCode

OK = ErrorCode.none
LOCK_MS = 3_000


class Scene:
    """In a cluster, the group's shard and the partition start with different leaders."""

    def __init__(self, brokers: Deployment) -> None:
        self.brokers = brokers
        self.advance = brokers.advance
        if brokers.node(0).topics.get("t") is None:
            brokers.add_topic("t", 2)
        self.topic_id = brokers.node(0).topics.get("t").id
        if brokers.is_cluster:
            brokers.cluster.move_coordinator("q", (brokers.leaders("t")[0] + 1) % 3)
        self.configure({AUTO_OFFSET_RESET: "earliest", LOCK_DURATION: LOCK_MS})

    def configure(self, settings: Mapping[str, object]) -> None:
        response = self.brokers.client().ask(
            ApiKey.INCREMENTAL_ALTER_CONFIGS, 1, **group_settings("q", settings)
        )
        assert response.responses[0].error_code is OK, response
        self.advance(100)

    def add_dead_letters(self, **settings: object) -> None:
        self.brokers.add_topic("dlq.t", errors_deadletterqueue_group_enable="true", **settings)
        self.configure({DEAD_LETTER_TOPIC: "dlq.t", COPY_RECORDS: "true"})

    def put(self, *sizes: int) -> None:
        """Append a batch of each size."""
        for size in sizes:
            values = [b"job %d" % number for number in range(size)]
            assert (
                self.brokers.produce(
                    "t", batch(*values, timestamp=self.brokers.scheduler.now_ms())
                ).error_code
                is OK
            )

    def ask(self, key: ApiKey, version: int, /, **fields: Any) -> Any:
        return self.brokers.coordinator("q").ask(key, version, **fields)

    def progress(self) -> tuple[int, int]:
        """Return the start offset and the lag."""
        groups = [{"group_id": "q", "topics": [{"topic_name": "t", "partitions": [0]}]}]
        one = (
            self.ask(ApiKey.DESCRIBE_SHARE_GROUP_OFFSETS, 1, groups=groups).groups[0].topics[0].partitions[0]
        )
        return one.start_offset, one.lag

    def reset(self, offset: int) -> ErrorCode:
        topics = [{"topic_name": "t", "partitions": [{"partition_index": 0, "start_offset": offset}]}]
        response = self.ask(ApiKey.ALTER_SHARE_GROUP_OFFSETS, 0, group_id="q", topics=topics)
        return response.error_code or response.responses[0].partitions[0].error_code

    def committed(self, topic: str = "t", partition: int = 1) -> list[bytes]:
        return read_all(self.brokers.leader(partition, topic), topic, partition)[0]


class Consumer:
    """A member with a connection to the partition's leader."""

    def __init__(self, scene: Scene, name: str = "a") -> None:
        self.scene, self.name = scene, name
        assert self.heartbeat(0).error_code is OK
        self.client, self.epoch = scene.brokers.leader(), 0

    def heartbeat(self, epoch: int) -> Any:
        fields = {"member_id": self.name, "member_epoch": epoch, "subscribed_topic_names": ["t"]}
        return self.scene.ask(ApiKey.SHARE_GROUP_HEARTBEAT, 1, group_id="q", **fields)

    def send(self, key: ApiKey, acknowledgements: Mapping[int, int], **fields: Any) -> int:
        topics = share_topics(self.scene.topic_id, acknowledgements)
        session = {
            "group_id": "q",
            "member_id": self.name,
            "share_session_epoch": self.epoch,
            "topics": topics,
        }
        self.epoch += 1
        return self.client.send(key, 2, **session | fields)

    def start_fetch(self, max_records: int = 500, **fields: Any) -> int:
        return self.send(ApiKey.SHARE_FETCH, {}, **{"max_records": max_records, "max_wait": 200} | fields)

    def received(self, number: int) -> list[Delivery]:
        response = self.client.wait(number)
        partitions = [one for topic in response.responses for one in topic.partitions]
        assert not any(one.error_code for one in (response, *partitions)), response
        return [delivery for one in partitions for delivery in deliveries(one)]

    def fetch(self, max_records: int = 500, **fields: Any) -> dict[int, int]:
        """Return the delivery count by acquired offset."""
        return {one.offset: one.attempt for one in self.received(self.start_fetch(max_records, **fields))}

    def acknowledge(self, acknowledgements: Mapping[int, int], **fields: Any) -> ErrorCode:
        response = self.client.wait(self.send(ApiKey.SHARE_ACKNOWLEDGE, acknowledgements, **fields))
        return response.error_code or response.responses[0].partitions[0].error_code

    def close(self) -> None:
        assert self.acknowledge({}, share_session_epoch=-1) is OK
        assert self.heartbeat(-1).error_code is OK


class Worker:
    """A transactional producer that finds the right node for each request. Its results go to partition 1."""

    def __init__(self, scene: Scene, name: str = "x", **options: Any) -> None:
        self.brokers = scene.brokers
        self.producer = Producer(self.brokers.coordinator(name), name, **options)
        assert self.producer.init() is OK

    def write(self, *values: bytes, partition: int = 1) -> None:
        if not self._at_coordinator().v2:
            assert self.producer.add("t", [partition]) is OK
        self.producer.client = self.brokers.leader(partition)
        assert self.producer.send("t", {partition: list(values)}, add=False) == {partition: OK}

    def acknowledge(self, *offsets: int) -> ErrorCode:
        return self.send_offset(*ack_list(offsets))

    def send_offset(self, offset: int, metadata: str) -> ErrorCode:
        caller = Caller.of(self._at_coordinator())
        if not self.producer.v2:
            assert caller.add_offsets(3, "q") is OK
        caller = caller.but(client=self.brokers.coordinator("q"))
        return caller.commit_offset(5 if self.producer.v2 else 3, offset, group="q", metadata=metadata)

    def end(self, *, commit: bool = True) -> ErrorCode:
        return self._at_coordinator().end(commit)

    def _at_coordinator(self) -> Producer:
        self.producer.client = self.brokers.coordinator(self.producer.name)
        return self.producer
