"""Consumer groups: list with lag, describe, delete."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import Any

from msgspec import Struct

from broker.admin.offsets import list_offsets
from broker.admin.survey import ask_coordinators
from broker.admin.transactions import find_stuck
from broker.groups.consumer.embedded import MalformedProtocol, read_assignment
from wire.apis import ApiKey
from wire.client.metadata import EARLIEST, TopicPartition
from wire.client.routing import Client, check
from wire.errors import ErrorCode, KafkaError


class GroupSummary(Struct, frozen=True, kw_only=True):
    """One consumer group in a listing.

    `type` is "classic" or "consumer" (KIP-848).
    """

    name: str
    state: str
    type: str
    members: int
    topics: list[str]
    lag: int
    lag_is_complete: bool
    """If False, `lag` is a lower bound: a leader did not answer, or it is not known which topics the group reads."""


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
    """High watermark minus committed offset, or minus the log start offset if nothing is committed."""
    blocked: bool
    """The group has read up to the last stable offset, and an open transaction holds back the rest."""
    stuck: bool
    """It is blocked, and that transaction is not known to be younger than `transaction_stuck_ms`."""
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
        response = await client.request(address, ApiKey.LIST_GROUPS, types_filter=["classic", "consumer"])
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
    for name, offsets in (await fetch_offsets(client, coordinator, groups)).items():
        groups[name].offsets = offsets
    return list(groups.values())


async def fetch_offsets(
    client: Client, coordinator: str, names: Collection[str]
) -> dict[str, dict[TopicPartition, int]]:
    """Ask a coordinator for its groups' committed offsets in the topics that the caller may describe (OffsetFetch)."""
    found = {}
    wanted = [{"group_id": name, "topics": None} for name in names]
    for one in (await client.request(coordinator, ApiKey.OFFSET_FETCH, groups=wanted)).groups:
        check(one.error_code, f"cannot read the offsets of group {one.group_id!r}")
        found[one.group_id] = {
            TopicPartition(topic.name, partition.partition_index): partition.committed_offset
            for topic in one.topics
            for partition in topic.partitions
            if partition.committed_offset >= 0
        }
    return found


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


def lag_between(position: int | None, high_watermark: int | None) -> int | None:
    """The lag of one partition, or None if it is unknown."""
    return None if position is None or high_watermark is None else max(high_watermark - position, 0)


async def _with_lag(client: Client, groups: Collection[_Group]) -> list[GroupDetail]:
    owners = {
        group.name: {at: member.client_id for member in group.members for at in member.partitions}
        for group in groups
    }
    read_by = {group.name: {*group.offsets, *owners[group.name]} for group in groups}
    metadata = await client.metadata({at.topic for parts in read_by.values() for at in parts})
    # All partitions of a group's topics count. Otherwise its lag would fall when a member that never committed leaves.
    for parts in read_by.values():
        for topic in {at.topic for at in parts}:
            parts.update(
                TopicPartition(topic, one.partition_index) for one in metadata.topics[topic].partitions
            )
    uncommitted = {at for group in groups for at in read_by[group.name] - group.offsets.keys()}
    starts, stable, ends = await asyncio.gather(
        list_offsets(client, metadata, uncommitted, EARLIEST),
        list_offsets(client, metadata, metadata.leaders, read_committed=True),
        list_offsets(client, metadata, metadata.leaders),
    )
    stuck = await find_stuck(
        client, metadata, {at: one for at, one in stable.items() if one < ends.get(at, 0)}
    )

    def lag_of(group: _Group, at: TopicPartition) -> PartitionLag:
        committed, limit, end = group.offsets.get(at), stable.get(at), ends.get(at)
        position = starts.get(at) if committed is None else committed
        lag = lag_between(position, end)
        blocked = bool(lag) and position == limit
        return PartitionLag(
            topic=at[0],
            partition=at[1],
            committed_offset=committed,
            last_stable_offset=limit,
            high_watermark=end,
            lag=lag,
            blocked=blocked,
            stuck=blocked and stuck.get(at, False) is not False,
            client_id=owners[group.name].get(at),
        )

    details = []
    for group in groups:
        partitions = [lag_of(group, at) for at in sorted(read_by[group.name])]
        summary = GroupSummary(
            name=group.name,
            state=group.state,
            type=group.type,
            members=len(group.members),
            topics=sorted({one.topic for one in partitions}),
            lag=sum(one.lag or 0 for one in partitions),
            # During a rebalance, the members' assignments may not name all of their topics.
            lag_is_complete=bool(partitions)
            and group.state in ("Stable", "Empty")
            and all(one.lag is not None for one in partitions),
        )
        details.append(GroupDetail(summary=summary, members=group.members, partitions=partitions))
    return details


async def delete_group(client: Client, name: str) -> None:
    """Delete an empty group and its offsets (DeleteGroups)."""

    async def attempt() -> None:
        response = await client.request(
            await client.coordinator(name), ApiKey.DELETE_GROUPS, groups_names=[name]
        )
        code = response.results[0].error_code
        hint = ": stop its consumers first" if code is ErrorCode.non_empty_group else ""
        check(code, f"cannot delete consumer group {name!r}{hint}")

    await client.retrying(attempt)
