"""Looks up offsets of many partitions at their leaders (ListOffsets)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from broker.admin.client import AdminClient, Metadata, survey
from wire.apis import ApiKey
from wire.errors import ErrorCode

TopicPartition = tuple[str, int]

LATEST: Final = -1
EARLIEST: Final = -2
EARLIEST_LOCAL: Final = -4
EARLIEST_PENDING_UPLOAD: Final = -6


async def list_offsets(
    client: AdminClient,
    metadata: Metadata,
    partitions: Iterable[TopicPartition],
    timestamp: int = LATEST,
    *,
    read_committed: bool = False,
) -> dict[TopicPartition, int]:
    """Find one offset per partition, with one request per leader.

    Args:
        timestamp: A constant of this module, or milliseconds since the epoch. LATEST gives the high watermark, or
            with `read_committed` the last stable offset.

    Returns:
        The offsets; -1 if no record is as late as the timestamp. A partition is missing if it does not exist or its
        leader did not answer.
    """
    wanted = set(partitions)
    by_leader: dict[int, dict[str, list[int]]] = defaultdict(lambda: defaultdict(list))
    for name, topic in metadata.topics.items():
        for one in topic.partitions:
            if (name, one.partition_index) in wanted and one.leader_id in metadata.brokers:
                by_leader[one.leader_id][name].append(one.partition_index)

    async def ask(node_id: int, address: str) -> dict[TopicPartition, int]:
        topics = [
            {
                "name": name,
                "partitions": [{"partition_index": index, "timestamp": timestamp} for index in indexes],
            }
            for name, indexes in by_leader[node_id].items()
        ]
        response = await client.request(
            address, ApiKey.LIST_OFFSETS, replica_id=-1, isolation_level=int(read_committed), topics=topics
        )
        return {
            (topic.name, one.partition_index): one.offset
            for topic in response.topics
            for one in topic.partitions
            if one.error_code is ErrorCode.none
        }

    answers = await survey({node_id: metadata.brokers[node_id] for node_id in by_leader}, ask)
    return {partition: offset for answer in answers.values() for partition, offset in answer.items()}


def partitions_of(metadata: Metadata) -> list[TopicPartition]:
    """All partitions in a Metadata response."""
    return [
        (name, one.partition_index) for name, topic in metadata.topics.items() for one in topic.partitions
    ]
