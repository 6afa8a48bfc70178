"""Partitions, and what a Metadata response says about them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from wire.addresses import join_address
from wire.errors import ErrorCode, KafkaError

EARLIEST: Final = -2
"""Stands for the log start offset, in ListOffsets and in the Kafka connector's options."""
LATEST: Final = -1
"""Stands for the end offset: the last stable offset under read_committed, otherwise the high watermark."""
EARLIEST_LOCAL: Final = -4
"""In ListOffsets, stands for the first offset on the leader's disk (KIP-405)."""
LATEST_TIERED: Final = -5
"""In ListOffsets, stands for the last offset in the object store, or -1 if there is none (KIP-1005)."""
EARLIEST_PENDING_UPLOAD: Final = -6
"""In ListOffsets, stands for the first offset that is not in the object store yet (KIP-1023)."""


class TopicPartition(NamedTuple):
    """One partition of a topic."""

    topic: str
    partition: int

    def __str__(self) -> str:
        return f"{self.topic}-{self.partition}"


class UnknownPartition(KafkaError):
    """The cluster's metadata lacks a topic or partition. Unlike the same code from a leader, it is not retried."""


def by_topic(
    entries: Mapping[TopicPartition, Mapping[str, Any]],
) -> list[dict[str, Any]]:
    """Nest each partition's fields under its topic, as ListOffsets, OffsetCommit and DeleteRecords expect them."""
    topics: dict[str, list[dict[str, Any]]] = {}
    for (topic, index), fields in entries.items():
        topics.setdefault(topic, []).append({"partition_index": index, **fields})
    return [{"name": name, "partitions": partitions} for name, partitions in topics.items()]


def address_of(broker: Any) -> str:
    """HOST:PORT of a broker in a Metadata or FindCoordinator response."""
    return join_address(broker.host, broker.port)


class Metadata:
    """A Metadata response, indexed.

    Attributes:
        brokers: The address of each node.
        controller: The controller's node id, or -1.
        topics: Kafka's topic entries by name, including those with an error.
        leaders: The leader's node id for every partition. It is not in `brokers` if there is no leader.
    """

    def __init__(self, response: Any) -> None:
        self.brokers: dict[int, str] = {one.node_id: address_of(one) for one in response.brokers}
        self.controller: int = response.controller_id
        self.topics: dict[str, Any] = {one.name: one for one in response.topics}
        self.leaders: dict[TopicPartition, int] = {
            TopicPartition(topic.name, one.partition_index): one.leader_id
            for topic in response.topics
            for one in topic.partitions
        }

    def partitions(self, topic: str) -> list[Any]:
        """The topic's partition entries, by index.

        Raises:
            UnknownPartition: The topic does not exist.
            KafkaError: The caller may not describe it.
        """
        entry = self.topics[topic]
        if entry.error_code is ErrorCode.unknown_topic_or_partition:
            raise UnknownPartition(entry.error_code, f"topic {topic!r} does not exist")
        if entry.error_code is not ErrorCode.none:
            raise KafkaError(entry.error_code, f"cannot describe topic {topic!r}")
        return sorted(entry.partitions, key=lambda one: one.partition_index)

    def require(self, topic: str, partition: int) -> TopicPartition:
        """Return the partition if it exists. Raises like `partitions`."""
        part = TopicPartition(topic, partition)
        if part not in self.leaders:
            self.partitions(topic)
            raise UnknownPartition(ErrorCode.unknown_topic_or_partition, f"partition {part} does not exist")
        return part

    def leader(self, topic: str, partition: int) -> str:
        """The address of a partition's leader. Raises like `partitions`, or KafkaError(LEADER_NOT_AVAILABLE)."""
        address = self.brokers.get(self.leaders[self.require(topic, partition)])
        if address is None:
            raise KafkaError(ErrorCode.leader_not_available, f"partition {topic}-{partition} has no leader")
        return address
