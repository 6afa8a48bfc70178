"""Queues, which are share groups: create, list, describe, configure and reset."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from broker.admin.groups import list_groups
from broker.admin.seek import Move, check_unmoved, plan_moves
from broker.admin.survey import ask_coordinators
from broker.admin.topics import GROUP_RESOURCE, alter_settings
from broker.config.group_settings import AUTO_OFFSET_RESET, COPY_RECORDS, DEAD_LETTER_TOPIC, EXACTLY_ONCE
from broker.config.topic_settings import DEAD_LETTERS_ENABLE
from wire.admin.inspection import DescribeQueues, QueueStatus
from wire.apis import ApiKey
from wire.client.metadata import TopicPartition, by_topic
from wire.client.routing import Client, check
from wire.errors import ErrorCode, KafkaError


async def queues_at(client: Client, address: str | None, name: str | None = None) -> Sequence[QueueStatus]:
    """Ask one node about one or all of the share groups that it coordinates."""
    response = await client.private_request(address, ApiKey.SEALOG_INSPECT, DescribeQueues(name=name))
    return tuple(response.queues)


async def list_queues(client: Client) -> list[QueueStatus]:
    """Return every share group that the caller may describe, sorted by name."""
    answers = await client.retrying(
        lambda: ask_coordinators(client, lambda _, address: queues_at(client, address))
    )
    found = {one.name: one for answer in answers for one in answer}
    return [found[name] for name in sorted(found)]


async def describe_queue(client: Client, name: str) -> QueueStatus:
    """Raises KafkaError(GROUP_ID_NOT_FOUND) unless `name` is a share group."""
    found = await _find(client, name)
    if not found:
        raise KafkaError(ErrorCode.group_id_not_found, f"queue {name!r} does not exist")
    return found[0]


async def create_queue(
    client: Client,
    name: str,
    topics: Sequence[str],
    start: str = "start",
    settings: Mapping[str, str] | None = None,
) -> None:
    """Create a share group, and its dead-letter topic if `settings` names one that does not exist.

    Unless `settings` say otherwise, the group is exactly-once (Q7), copies records into its dead letters, and reads
    partitions that are added later from their start.

    Args:
        start: A target as for `plan_seek`.

    Raises:
        KafkaError: INVALID_REQUEST if a share group or a consumer group has the name.
    """
    if await _find(client, name):
        raise KafkaError(ErrorCode.invalid_request, f"queue {name!r} already exists")
    if any(one.name == name for one in await list_groups(client)):
        raise KafkaError(ErrorCode.invalid_request, f"{name!r} is a consumer group, not a share group")
    moves = await plan_moves(client, topics, (), start, {})
    settings = {EXACTLY_ONCE: "true", AUTO_OFFSET_RESET: "earliest", COPY_RECORDS: "true", **(settings or {})}
    # The group comes last, so that a failure never leaves it with Kafka's defaults.
    await alter_settings(client, name, settings, GROUP_RESOURCE)
    if letters := settings.get(DEAD_LETTER_TOPIC):
        try:
            await client.create_topic(letters, 1, settings={DEAD_LETTERS_ENABLE.name: "true"})
        except KafkaError as error:
            if error.code is not ErrorCode.topic_already_exists:
                raise
    await _set_starts(client, name, moves)


async def plan_reset(
    client: Client, name: str, target: str, topics: Sequence[str] = (), partitions: Sequence[int] = ()
) -> list[Move]:
    """Plan new start offsets. The arguments are those of `plan_seek`."""
    starts = await _starts(client, name)
    topics = topics or sorted({at.topic for at in starts})
    if not topics:
        raise KafkaError(ErrorCode.invalid_request, f"queue {name!r} has read nothing yet; name a topic")
    return await plan_moves(client, topics, partitions, target, starts)


async def reset_queue(client: Client, name: str, moves: Sequence[Move]) -> None:
    """Set the planned start offsets. All records from there on are delivered, even if they were acknowledged.

    Raises:
        KafkaError: NON_EMPTY_GROUP if the group has members or open transactions, or has moved since the plan.
    """
    check_unmoved(name, moves, await _starts(client, name))
    await _set_starts(client, name, moves)


async def _find(client: Client, name: str) -> Sequence[QueueStatus]:
    async def attempt() -> Sequence[QueueStatus]:
        return await queues_at(client, await client.coordinator(name), name)

    return await client.retrying(attempt)


async def _starts(client: Client, name: str) -> dict[TopicPartition, int]:
    partitions = (await describe_queue(client, name)).partitions
    return {TopicPartition(one.topic, one.partition): one.start_offset for one in partitions}


async def _set_starts(client: Client, name: str, moves: Sequence[Move]) -> None:
    named = by_topic({one.at: {"start_offset": one.offset} for one in moves})
    topics = [{"topic_name": one["name"], "partitions": one["partitions"]} for one in named]

    async def attempt() -> None:
        response = await client.request(
            await client.coordinator(name), ApiKey.ALTER_SHARE_GROUP_OFFSETS, group_id=name, topics=topics
        )
        for result in (response, *(one for topic in response.responses for one in topic.partitions)):
            check(result.error_code, result.error_message)

    await client.retrying(attempt)
