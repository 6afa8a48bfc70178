"""Looks up offsets of many partitions for reports, which must not fail because one leader is down."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from broker.admin.survey import survey
from wire.client.metadata import LATEST, Metadata, TopicPartition
from wire.client.routing import Client
from wire.errors import ErrorCode


async def list_offsets(
    client: Client,
    metadata: Metadata,
    partitions: Iterable[tuple[str, int]],
    timestamp: int = LATEST,
    *,
    read_committed: bool = False,
) -> dict[TopicPartition, int]:
    """Find one offset per partition, with one request per leader.

    Args:
        timestamp: A constant such as LATEST, or milliseconds since the epoch. LATEST gives the high watermark, or
            with `read_committed` the last stable offset.

    Returns:
        The offsets; -1 if no record is as late as the timestamp. A partition is missing if it does not exist or its
        leader did not answer.
    """
    by_leader: dict[int, dict[TopicPartition, int]] = defaultdict(dict)
    for part in map(TopicPartition._make, partitions):
        if metadata.leaders.get(part) in metadata.brokers:
            by_leader[metadata.leaders[part]][part] = timestamp

    async def ask(node_id: int, address: str) -> dict[TopicPartition, int]:
        results = await client.list_offsets_at(address, by_leader[node_id], read_committed)
        return {part: one.offset for part, one in results.items() if one.error_code is ErrorCode.none}

    answers = await survey({node_id: metadata.brokers[node_id] for node_id in by_leader}, ask)
    return {partition: offset for answer in answers.values() for partition, offset in answer.items()}
