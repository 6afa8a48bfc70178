"""Consumer groups: list with lag, describe, move committed offsets, delete."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Any

from msgspec import Struct

from broker.admin.offsets import list_offsets
from broker.admin.survey import ask_coordinators
from broker.groups.consumer.embedded import MalformedProtocol, read_assignment
from wire.apis import ApiKey
from wire.client.metadata import TopicPartition
from wire.client.routing import Client, check
from wire.errors import ErrorCode, KafkaError


class GroupSummary(Struct, frozen=True, kw_only=True):
    """One consumer group in a listing.

    `lag` sums the partitions whose leaders answered. `type` is "classic" or "consumer" (KIP-848).
    """

    name: str
    state: str
    type: str
    members: int
    topics: list[str]
    lag: int


class Member(Struct, frozen=True, kw_only=True):
    """A member and its assigned partitions."""

    member_id: str
    client_id: str
    host: str
    partitions: list[TopicPartition]


class PartitionLag(Struct, frozen=True, kw_only=True):
    """A group's progress in one partition. A field is None if nothing is committed or the leader did not answer."""

    topic: str
    partition: int
    committed_offset: int | None
    last_stable_offset: int | None
    high_watermark: int | None
    lag: int | None
    """High watermark minus committed offset, as in `kafka-consumer-groups.sh`."""
    blocked: bool
    """The group has read up to the last stable offset, and an open transaction holds back the rest."""
    client_id: str | None


class GroupDetail(Struct, frozen=True, kw_only=True):
    """A group with its members and its lag per partition."""

    summary: GroupSummary
    members: list[Member]
    partitions: list[PartitionLag]


class _Group(Struct):
    name: str
    state: str
    type: str
    members: list[Member]
    offsets: dict[TopicPartition, int]


async def list_groups(client: Client) -> list[GroupSummary]:
    """Summarize every group that the caller may describe, sorted by name."""

    async def of_node(_: int, address: str) -> list[_Group]:
        response = await client.request(address, ApiKey.LIST_GROUPS)
        check(response.error_code)
        return await _describe(client, address, [one.group_id for one in response.groups], skip_denied=True)

    async def attempt() -> list[GroupSummary]:
        answers = await ask_coordinators(client, of_node)
        groups = {group.name: group for answer in answers for group in answer}
        return [one.summary for one in await _with_lag(client, [groups[name] for name in sorted(groups)])]

    return await client.retrying(attempt)


async def describe_group(client: Client, name: str) -> GroupDetail:
    """Describe one group. Raises KafkaError(GROUP_ID_NOT_FOUND) if it has neither members nor offsets."""

    async def attempt() -> GroupDetail:
        groups = await _describe(client, await client.coordinator(name), [name])
        if not groups:
            raise KafkaError(ErrorCode.group_id_not_found, f"consumer group {name!r} does not exist")
        return (await _with_lag(client, groups))[0]

    return await client.retrying(attempt)


async def _describe(
    client: Client, coordinator: str, names: list[str], *, skip_denied: bool = False
) -> list[_Group]:
    """Groups that do not exist are left out. With `skip_denied`, so are those that the caller may not describe."""
    if not names:
        return []
    groups: dict[str, _Group] = {}
    classic = []
    # As in Kafka's own admin client: groups that the KIP-848 API does not know are classic groups.
    for one in (await client.request(coordinator, ApiKey.CONSUMER_GROUP_DESCRIBE, group_ids=names)).groups:
        if one.error_code is ErrorCode.group_id_not_found:
            classic.append(one.group_id)
        elif not (skip_denied and one.error_code is ErrorCode.group_authorization_failed):
            check(one.error_code, one.error_message)
            members = [_member(member, _assigned(member)) for member in one.members]
            groups[one.group_id] = _Group(one.group_id, one.group_state, "consumer", members, {})
    for one in (await client.request(coordinator, ApiKey.DESCRIBE_GROUPS, groups=classic)).groups:
        check(one.error_code)
        if one.group_state != "Dead":
            members = [
                _member(member, _assigned_classic(one.protocol_type, member)) for member in one.members
            ]
            groups[one.group_id] = _Group(one.group_id, one.group_state, "classic", members, {})
    if not groups:
        return []
    wanted = [{"group_id": name, "topics": None} for name in groups]
    for one in (await client.request(coordinator, ApiKey.OFFSET_FETCH, groups=wanted)).groups:
        check(one.error_code)
        groups[one.group_id].offsets = {
            TopicPartition(topic.name, partition.partition_index): partition.committed_offset
            for topic in one.topics
            for partition in topic.partitions
            if partition.committed_offset >= 0
        }
    return list(groups.values())


def _member(member: Any, partitions: list[TopicPartition]) -> Member:
    return Member(
        member_id=member.member_id,
        client_id=member.client_id,
        host=member.client_host.removeprefix("/"),
        partitions=sorted(partitions),
    )


def _assigned(member: Any) -> list[TopicPartition]:
    return [
        TopicPartition(one.topic_name, index)
        for one in member.assignment.topic_partitions
        for index in one.partitions
    ]


def _assigned_classic(protocol_type: str, member: Any) -> list[TopicPartition]:
    if protocol_type != "consumer":
        return []
    try:
        by_topic, _ = read_assignment(bytes(member.member_assignment))
    except MalformedProtocol:
        return []  # The bytes are the clients' own business, and are empty during a rebalance.
    return [TopicPartition(topic, index) for topic, indexes in by_topic.items() for index in indexes]


async def _with_lag(client: Client, groups: Collection[_Group]) -> list[GroupDetail]:
    owners = {
        group.name: {at: member.client_id for member in group.members for at in member.partitions}
        for group in groups
    }
    everything = {at for group in groups for at in (*group.offsets, *owners[group.name])}
    metadata = await client.metadata({topic for topic, _ in everything})
    stable, ends = await asyncio.gather(
        list_offsets(client, metadata, everything, read_committed=True),
        list_offsets(client, metadata, everything),
    )

    def lag_of(group: _Group, at: TopicPartition) -> PartitionLag:
        committed, limit, end = group.offsets.get(at), stable.get(at), ends.get(at)
        lag = max(end - committed, 0) if committed is not None and end is not None else None
        return PartitionLag(
            topic=at[0],
            partition=at[1],
            committed_offset=committed,
            last_stable_offset=limit,
            high_watermark=end,
            lag=lag,
            blocked=bool(lag) and committed == limit,
            client_id=owners[group.name].get(at),
        )

    details = []
    for group in groups:
        partitions = [lag_of(group, at) for at in sorted({*group.offsets, *owners[group.name]})]
        summary = GroupSummary(
            name=group.name,
            state=group.state,
            type=group.type,
            members=len(group.members),
            topics=sorted({one.topic for one in partitions}),
            lag=sum(one.lag or 0 for one in partitions),
        )
        details.append(GroupDetail(summary=summary, members=group.members, partitions=partitions))
    return details


async def commit_offsets(client: Client, name: str, offsets: Mapping[TopicPartition, int]) -> None:
    """Set a group's committed offsets. Raises KafkaError(NON_EMPTY_GROUP) while the group has members."""
    by_topic = defaultdict(list)
    for (topic, index), offset in offsets.items():
        by_topic[topic].append({"partition_index": index, "committed_offset": offset})
    topics = [{"name": topic, "partitions": partitions} for topic, partitions in by_topic.items()]

    async def attempt() -> None:
        response = await client.request(
            await client.coordinator(name), ApiKey.OFFSET_COMMIT, group_id=name, topics=topics
        )
        for code in (one.error_code for topic in response.topics for one in topic.partitions):
            if code is ErrorCode.unknown_member_id:
                raise KafkaError(ErrorCode.non_empty_group, f"stop the consumers of group {name!r} first")
            check(code)

    await client.retrying(attempt)


async def delete_group(client: Client, name: str) -> None:
    """Delete an empty group and its offsets (DeleteGroups)."""

    async def attempt() -> None:
        response = await client.request(
            await client.coordinator(name), ApiKey.DELETE_GROUPS, groups_names=[name]
        )
        check(response.results[0].error_code, f"cannot delete consumer group {name!r}")

    await client.retrying(attempt)
