"""Moves a consumer group's committed offsets, or a topic's log start offsets.

Each change is planned first. The operator sees the plan, and exactly its offsets are then applied.
"""

from __future__ import annotations

import re
import time
from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import Annotated, Final

from msgspec import Meta, Struct

from broker.admin.groups import describe_group, fetch_offsets
from broker.admin.records import TopicReader
from broker.admin.scan import Message, Scanner
from wire.admin.inspection import Offset
from wire.admin.layouts import Name
from wire.apis import ApiKey
from wire.client.metadata import EARLIEST, LATEST, TopicPartition, by_topic
from wire.client.routing import BROKER_TIMEOUT_MS, CHANGE_TIMEOUT_S, Client, check
from wire.errors import ErrorCode, KafkaError

SKIP_PAGE_RECORDS: Final = 500
_UNITS_S: Final = {"s": 1, "m": 60, "h": 3_600, "d": 86_400}
_NUMBER: Final = re.compile(r"[+-]?[0-9]{1,19}")


class Move(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One partition's part of a plan. `current` is None if the group has no committed offset there."""

    topic: Name
    partition: Annotated[int, Meta(ge=0, lt=1 << 31)]
    current: Offset | None
    offset: Offset
    remaining: int = 0
    """The offsets from `offset` to the high watermark."""

    @property
    def at(self) -> TopicPartition:
        return TopicPartition(self.topic, self.partition)


class Skip(Struct, frozen=True):
    """A plan to move a group past `record`. `also_skipped` counts the unprocessed offsets before the record."""

    move: Move
    record: Message
    also_skipped: int


def parse_time(text: str) -> int:
    """Turn an ISO 8601 time, or an age such as "15m", into milliseconds since the epoch. Raises ValueError."""
    if age := re.fullmatch(r"([0-9]{1,9})([smhd])", text):
        seconds = time.time() - int(age[1]) * _UNITS_S[age[2]]
    else:
        seconds = datetime.fromisoformat(text).timestamp()
    return max(round(seconds * 1000), 0)


async def plan_seek(
    client: Client, group: str, target: str, topics: Sequence[str] = (), partitions: Sequence[int] = ()
) -> list[Move]:
    """Plan new committed offsets for a group.

    Args:
        target: "start", "end" (the last stable offset), an offset, "+N" or "-N" for a shift, or a time as for
            `parse_time`. A shift stops at the ends of the log.
        topics: By default the group's. With topics, the group need not exist yet.
        partitions: Of each topic; by default all.

    Raises:
        KafkaError: INVALID_REQUEST for a malformed target, or OFFSET_OUT_OF_RANGE for an offset beyond the end.
    """
    topics = topics or (await describe_group(client, group)).summary.topics
    if not topics:
        raise KafkaError(ErrorCode.invalid_request, f"group {group!r} has no offsets; name a topic")
    return await plan_moves(client, topics, partitions, target, await _committed(client, group))


async def plan_moves(
    client: Client,
    topics: Sequence[str],
    partitions: Sequence[int],
    target: str,
    current: Mapping[TopicPartition, int],
) -> list[Move]:
    """Like `plan_seek`, for a group of any type whose positions are `current`."""
    return await _plan(client, await _select(client, topics, partitions), target, current)


def check_unmoved(group: str, moves: Sequence[Move], current: Mapping[TopicPartition, int]) -> None:
    """Raise KafkaError(NON_EMPTY_GROUP) if a group's positions have changed since `moves` were planned."""
    for one in moves:
        if current.get(one.at) not in (one.current, one.offset):
            raise KafkaError(
                ErrorCode.non_empty_group,
                f"group {group!r} has moved in {one.at} since the preview; stop the consumers and try again",
            )


async def plan_skip(
    client: Client, scanner: Scanner, group: str, at: TopicPartition, offset: int | None = None
) -> Skip:
    """Plan to move a group past the record at `offset`, or by default past the next one that it would receive.

    The committed offset need not be that of the next record: compaction and aborted transactions leave gaps.

    Raises:
        KafkaError: OFFSET_OUT_OF_RANGE if there is no such record, or if the group has passed it.
    """
    await describe_group(client, group)  # A misspelled name must not create a group.
    current = (await _committed(client, group)).get(at)
    reader = TopicReader(client, scanner, at.topic)
    position, record = current or 0, None
    if offset is not None and offset < position:
        raise KafkaError(
            ErrorCode.offset_out_of_range,
            f"group {group!r} has passed offset {offset} of {at}: it is at {current}",
        )
    while record is None:
        page = await reader.page(at.partition, position, SKIP_PAGE_RECORDS)
        record = next((one for one in page.messages if one.outcome != "aborted"), None)
        position = page.next_offset
        if record is None and position >= page.high_watermark:
            raise KafkaError(
                ErrorCode.offset_out_of_range, f"group {group!r} has no record left to read in {at}"
            )
    next_offset = record.offset
    if offset is not None:
        page = await reader.page(at.partition, offset, 1, offset + 1)
        if not page.messages:
            raise KafkaError(ErrorCode.offset_out_of_range, f"{at} has no record at offset {offset}")
        record = page.messages[0]
    move = _move(at, current, record.offset + 1, page.high_watermark)
    return Skip(move, record, max(record.offset - next_offset, 0))


async def move_group(client: Client, group: str, moves: Sequence[Move]) -> None:
    """Commit the planned offsets (OffsetCommit).

    Raises:
        KafkaError: NON_EMPTY_GROUP if the group has members, or has committed other offsets since the plan.
    """
    check_unmoved(group, moves, await _committed(client, group))
    topics = by_topic({one.at: {"committed_offset": one.offset} for one in moves})

    async def attempt() -> None:
        response = await client.request(
            await client.coordinator(group), ApiKey.OFFSET_COMMIT, group_id=group, topics=topics
        )
        codes = {
            TopicPartition(topic.name, one.partition_index): one.error_code
            for topic in response.topics
            for one in topic.partitions
        }
        if ErrorCode.unknown_member_id in codes.values():
            raise KafkaError(ErrorCode.non_empty_group, f"stop the consumers of group {group!r} first")
        moved = sum(code is ErrorCode.none for code in codes.values())
        for at, code in codes.items():
            check(code, f"cannot move group {group!r} in {at}; {moved} of {len(codes)} offset(s) were moved")

    await client.retrying(attempt)


async def plan_deletion(
    client: Client, topic: str, target: str, partitions: Sequence[int] = ()
) -> list[Move]:
    """Plan to delete the records before `target`, which is as for `plan_seek`. `Move.current` is the log start."""
    return await _plan(client, await _select(client, [topic], partitions), target, None)


async def delete_records(client: Client, offsets: Mapping[TopicPartition, int]) -> None:
    """Raise the log start offsets (DeleteRecords, KIP-107). A failure leaves earlier partitions changed."""

    async def attempt() -> None:
        leaders = await client.leaders(offsets)
        for address in set(leaders.values()):
            topics = by_topic(
                {at: {"offset": offset} for at, offset in offsets.items() if leaders[at] == address}
            )
            response = await client.request(
                address,
                ApiKey.DELETE_RECORDS,
                timeout_s=CHANGE_TIMEOUT_S,
                topics=topics,
                timeout=BROKER_TIMEOUT_MS,
            )
            for topic in response.topics:
                for one in topic.partitions:
                    hint = (
                        ": its cleanup.policy lacks delete"
                        if one.error_code is ErrorCode.policy_violation
                        else ""
                    )
                    check(
                        one.error_code, f"cannot delete records of {topic.name}-{one.partition_index}{hint}"
                    )

    await client.retrying(attempt)


async def _select(client: Client, topics: Sequence[str], partitions: Sequence[int]) -> list[TopicPartition]:
    metadata = await client.existing(*topics)
    return sorted(
        {metadata.require(topic, index) for topic in topics for index in partitions} or metadata.leaders
    )


async def _committed(client: Client, group: str) -> dict[TopicPartition, int]:
    async def attempt() -> dict[TopicPartition, int]:
        return (await fetch_offsets(client, await client.coordinator(group), [group]))[group]

    return await client.retrying(attempt)


async def _plan(
    client: Client, parts: Sequence[TopicPartition], target: str, current: Mapping[TopicPartition, int] | None
) -> list[Move]:
    """`current` defaults to the log start offsets."""

    async def look_up(timestamp: int, *, read_committed: bool = True) -> dict[TopicPartition, int]:
        wanted = dict.fromkeys(parts, timestamp)
        return await client.retrying(partial(client.list_offsets, wanted, read_committed=read_committed))

    # The end is read before a time is looked up, so a record that arrives in between is not passed over.
    starts, stable, ends = (
        await look_up(EARLIEST),
        await look_up(LATEST),
        await look_up(LATEST, read_committed=False),
    )
    current = starts if current is None else current
    if target in ("start", "end"):
        offsets = starts if target == "start" else stable
    elif not _NUMBER.fullmatch(target):
        try:
            timestamp = parse_time(target)
        except ValueError:
            raise KafkaError(
                ErrorCode.invalid_request,
                f"{target!r} is not start, end, an offset, +N, -N, an ISO 8601 time or an age such as 15m",
            ) from None
        offsets = {
            at: offset if offset >= 0 else stable[at] for at, offset in (await look_up(timestamp)).items()
        }
    elif target[0] in "+-":
        offsets = {at: min(current.get(at, starts[at]) + int(target), ends[at]) for at in parts}
    else:
        offsets = dict.fromkeys(parts, int(target))
        for at in parts:
            # Stopping at the end would let a typing error skip or delete everything.
            if offsets[at] > ends[at]:
                raise KafkaError(
                    ErrorCode.offset_out_of_range, f"{at} ends at offset {ends[at]}, before {target}"
                )
    return [_move(at, current.get(at), max(offsets[at], starts[at]), ends[at]) for at in parts]


def _move(at: TopicPartition, current: int | None, offset: int, end: int) -> Move:
    return Move(
        topic=at.topic, partition=at.partition, current=current, offset=offset, remaining=max(end - offset, 0)
    )
