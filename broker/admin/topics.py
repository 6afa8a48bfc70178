"""Topics: list, describe, alter and delete; and their segments: describe, split, merge and seal."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from broker.admin.offsets import list_offsets
from broker.admin.survey import survey
from broker.admin.transactions import find_stuck
from wire.admin import layouts
from wire.apis import ApiKey
from wire.client.metadata import EARLIEST, EARLIEST_LOCAL, EARLIEST_PENDING_UPLOAD, Metadata, TopicPartition
from wire.client.routing import BROKER_TIMEOUT_MS, CHANGE_TIMEOUT_S, Client, check
from wire.errors import ErrorCode

GROUP_RESOURCE: Final = 32
_TOPIC_RESOURCE: Final = 2
_SET_ON_TOPIC: Final = 1
"""ConfigSource DYNAMIC_TOPIC_CONFIG."""
_SET, _DELETE = 0, 1


class PartitionInfo(Struct, frozen=True, kw_only=True):
    """One partition. `leader` is -1 if there is none; offsets and size are None if the leader did not answer."""

    partition: int
    leader: int
    replicas: tuple[int, ...]
    in_sync: tuple[int, ...]
    log_start_offset: int | None
    last_stable_offset: int | None
    high_watermark: int | None
    size_bytes: int | None
    """On the leader's disk."""
    stuck: bool | None
    """Whether a stuck transaction holds back its records. None if records are held back for an unknown time."""
    local_start_offset: int | None = None
    """Earlier offsets are only in tiered storage. None unless `describe_topic` describes a tiered topic."""
    uploaded_offset: int | None = None
    """Earlier offsets are in tiered storage. None like `local_start_offset`."""


class TopicSummary(Struct, frozen=True, kw_only=True):
    """Totals over the partitions whose leaders answered."""

    name: str
    partitions: int
    replication_factor: int
    offsets: int
    """High watermark minus log start. This counts aborted records and the gaps that compaction leaves."""
    unstable_offsets: int
    """High watermark minus last stable offset: what read_committed consumers cannot see yet."""
    size_bytes: int | None
    """None unless the size of every partition is known."""
    stuck: bool | None
    """As in `PartitionInfo`, for the worst partition."""
    leaderless: int
    """Partitions without a leader that answers."""
    under_replicated: int


class Setting(Struct, frozen=True, kw_only=True):
    """A topic setting. `is_default` is False if it was set on the topic."""

    name: str
    value: str | None
    is_default: bool
    documentation: str


class TopicDetail(Struct, frozen=True, kw_only=True):
    """A topic with its partitions. `settings` is empty if the caller may not describe them."""

    summary: TopicSummary
    partitions: list[PartitionInfo]
    settings: list[Setting]


async def list_topics(client: Client) -> list[TopicSummary]:
    """Summarize every topic that the caller may describe, sorted by name."""
    metadata = await client.retrying(client.metadata)
    found = await _partition_infos(client, metadata)
    return [_summarize(name, found[name]) for name in sorted(found)]


async def describe_topic(client: Client, topic: str) -> TopicDetail:
    """Describe one topic. Raises KafkaError(UNKNOWN_TOPIC_OR_PARTITION) if it does not exist."""
    metadata = await client.existing(topic)
    partitions = await _with_tiering(
        client, metadata, topic, (await _partition_infos(client, metadata))[topic]
    )
    resource = {"resource_type": _TOPIC_RESOURCE, "resource_name": topic, "configuration_keys": None}
    response = await client.retrying(
        lambda: client.request(
            None, ApiKey.DESCRIBE_CONFIGS, resources=[resource], include_documentation=True
        )
    )
    (result,) = response.results
    if result.error_code is not ErrorCode.topic_authorization_failed:
        check(result.error_code, result.error_message)
    settings = [
        Setting(
            name=one.name,
            value=one.value,
            is_default=one.config_source != _SET_ON_TOPIC,
            documentation=one.documentation or "",
        )
        for one in result.configs
    ]
    settings.sort(key=lambda one: (one.is_default, one.name))
    return TopicDetail(summary=_summarize(topic, partitions), partitions=partitions, settings=settings)


async def _with_tiering(
    client: Client, metadata: Metadata, topic: str, partitions: list[PartitionInfo]
) -> list[PartitionInfo]:
    pending = await list_offsets(client, metadata, metadata.leaders, EARLIEST_PENDING_UPLOAD)
    uploaded = {at: offset for at, offset in pending.items() if offset >= 0}
    local = await list_offsets(client, metadata, uploaded, EARLIEST_LOCAL)
    return [
        replace(
            one,
            local_start_offset=local.get(TopicPartition(topic, one.partition)),
            uploaded_offset=uploaded.get(TopicPartition(topic, one.partition)),
        )
        for one in partitions
    ]


async def _partition_infos(client: Client, metadata: Metadata) -> dict[str, list[PartitionInfo]]:
    everything = metadata.leaders
    starts, stable, sizes = await asyncio.gather(
        list_offsets(client, metadata, everything, EARLIEST),
        list_offsets(client, metadata, everything, read_committed=True),
        _sizes(client, metadata),
    )
    # Read last, so that it is never below the last stable offset shown beside it.
    ends = await list_offsets(client, metadata, stable)
    stuck = await find_stuck(
        client, metadata, {at: stable[at] for at, end in ends.items() if stable[at] < end}
    )

    def info(name: str, one: Any) -> PartitionInfo:
        at = TopicPartition(name, one.partition_index)
        return PartitionInfo(
            partition=one.partition_index,
            leader=one.leader_id,
            replicas=one.replica_nodes,
            in_sync=one.isr_nodes,
            log_start_offset=starts.get(at),
            last_stable_offset=stable.get(at),
            high_watermark=ends.get(at),
            size_bytes=sizes.get(one.leader_id, {}).get(at),
            stuck=stuck.get(at, False),
        )

    return {
        name: [info(name, one) for one in metadata.partitions(name)]
        for name, topic in metadata.topics.items()
        if topic.error_code is ErrorCode.none
    }


async def _sizes(client: Client, metadata: Metadata) -> dict[int, dict[TopicPartition, int]]:
    topics = [
        {"topic": name, "partitions": [one.partition_index for one in topic.partitions]}
        for name, topic in metadata.topics.items()
    ]

    async def ask(_: int, address: str) -> dict[TopicPartition, int]:
        response = await client.request(address, ApiKey.DESCRIBE_LOG_DIRS, topics=topics)
        return {
            TopicPartition(topic.name, one.partition_index): one.partition_size
            for directory in response.results
            for topic in directory.topics
            for one in topic.partitions
        }

    return await survey(metadata.brokers, ask)


def _summarize(name: str, partitions: list[PartitionInfo]) -> TopicSummary:
    def distance(low: int | None, high: int | None) -> int:
        return max(high - low, 0) if low is not None and high is not None else 0

    sizes, stuck = [one.size_bytes for one in partitions], {one.stuck for one in partitions}
    return TopicSummary(
        name=name,
        partitions=len(partitions),
        replication_factor=max((len(one.replicas) for one in partitions), default=0),
        offsets=sum(distance(one.log_start_offset, one.high_watermark) for one in partitions),
        unstable_offsets=sum(distance(one.last_stable_offset, one.high_watermark) for one in partitions),
        size_bytes=None if None in sizes else sum(filter(None, sizes)),
        stuck=True in stuck or (None if None in stuck else False),
        leaderless=sum(one.high_watermark is None for one in partitions),
        under_replicated=sum(one.leader >= 0 and len(one.in_sync) < len(one.replicas) for one in partitions),
    )


async def delete_topic(client: Client, topic: str) -> None:
    """Delete a topic and its records (DeleteTopics)."""
    response = await client.request(
        None,
        ApiKey.DELETE_TOPICS,
        timeout_s=CHANGE_TIMEOUT_S,
        topic_names=[topic],
        timeout=BROKER_TIMEOUT_MS,
    )
    check(response.responses[0].error_code, response.responses[0].error_message)


async def alter_settings(
    client: Client, target: str, changes: Mapping[str, str | None], kind: int = _TOPIC_RESOURCE
) -> None:
    """Set the settings of a topic or a group; a value of None restores the default (IncrementalAlterConfigs)."""
    configs = [
        {"name": name, "config_operation": _DELETE if value is None else _SET, "value": value}
        for name, value in changes.items()
    ]
    resource = {"resource_type": kind, "resource_name": target, "configs": configs}
    response = await client.request(None, ApiKey.INCREMENTAL_ALTER_CONFIGS, resources=[resource])
    check(response.responses[0].error_code, response.responses[0].error_message)


async def add_partitions(client: Client, topic: str, total: int) -> None:
    """Grow a topic to `total` partitions (CreatePartitions)."""
    entry = {"name": topic, "count": total, "assignments": None}
    response = await client.request(
        None, ApiKey.CREATE_PARTITIONS, timeout_s=CHANGE_TIMEOUT_S, topics=[entry], timeout=BROKER_TIMEOUT_MS
    )
    check(response.results[0].error_code, response.results[0].error_message)


async def layout(client: Client, request: layouts.Request) -> layouts.Response:
    """Describe or change a topic's ranges and segments (SealogLayout). Each of these is safe to repeat."""
    response: layouts.Response = await client.ask_controller(ApiKey.SEALOG_LAYOUT, request)
    return response
