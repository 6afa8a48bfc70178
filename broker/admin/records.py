"""Reads and searches records together with the outcome of their transactions, and writes plain records."""

from __future__ import annotations

import random
import time
from collections.abc import Sequence
from functools import partial
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from broker.admin.offsets import list_offsets
from broker.admin.scan import (
    EVERYTHING,
    MAX_PAGE_BYTES,
    Filter,
    Message,
    Outcome,
    Scan,
    Scanned,
    Scanner,
    size_of,
)
from wire.admin.inspection import DescribePartition, PartitionState
from wire.apis import ApiKey
from wire.client.metadata import EARLIEST, TopicPartition
from wire.client.routing import Client, check
from wire.errors import ErrorCode, KafkaError
from wire.records.encoding import Record, build_batch
from wire.records.partitioner import partition_for_key

FETCH_BYTES: Final = 1 << 20
FETCH_WAIT_MS: Final = 5_000
"""The records exist, so a Fetch waits only while they come from the object store."""


class Page(Struct, frozen=True, kw_only=True):
    """The matching records of one partition from `start_offset` up to `next_offset`, where the next page starts."""

    log_start_offset: int
    last_stable_offset: int
    high_watermark: int
    start_offset: int
    next_offset: int
    messages: list[Message]
    undecoded: int
    """As in `Scanned`, like `decode_error`."""
    decode_error: str | None


class Span(Struct):
    """The offsets start <= offset < end of a partition."""

    partition: int
    start: int
    end: int


class Spans(Struct, frozen=True):
    """What a search has to read. `unavailable` lists the partitions whose leaders did not answer."""

    spans: list[Span]
    unavailable: list[int]


class Newest(Struct, frozen=True):
    """The last records of each partition, oldest first. `omitted` counts the partitions that did not fit."""

    messages: list[Message]
    unavailable: list[int]
    omitted: int


async def partition_state(
    client: Client, leader: str, topic: str, partition: int, start: int = 0, end: int = 0
) -> PartitionState:
    """Ask a leader for a partition's offsets, its undecided transactions, and those aborted in [start, end)."""
    request = DescribePartition(topic=topic, partition=partition, start=start, end=end)
    state: PartitionState = (await client.private_request(leader, ApiKey.SEALOG_INSPECT, request)).partition
    return state


async def find_spans(
    client: Client, topic: str, partition: int | None = None, since_ms: int | None = None
) -> Spans:
    """Find the offsets that a search has to read, in all partitions or one. Empty spans are left out.

    No time limits the end, because timestamps need not increase with the offset.
    """
    metadata = await client.existing(topic)
    parts = sorted(metadata.leaders) if partition is None else [metadata.require(topic, partition)]
    ends = await list_offsets(client, metadata, parts)
    starts = await list_offsets(client, metadata, ends, EARLIEST if since_ms is None else since_ms)
    return Spans(
        [Span(at.partition, starts[at], ends[at]) for at in sorted(starts) if 0 <= starts[at] < ends[at]],
        [at.partition for at in parts if at not in starts],
    )


class TopicReader:
    """Reads a topic, including aborted and undecided records. Joins no group and commits no offset."""

    def __init__(self, client: Client, scanner: Scanner, topic: str) -> None:
        self._client = client
        self._scanner = scanner
        self._topic = topic

    async def page(
        self,
        partition: int,
        offset: int | None,
        limit: int,
        end: int | None = None,
        wanted: Filter = EVERYTHING,
    ) -> Page:
        """Read up to `limit` records. With a filter, the page covers one Fetch and may be empty.

        Args:
            offset: Where to start; it is moved into the partition's range. None reads the last `limit` offsets.
            end: Stop before this offset, instead of the high watermark.
        """
        return await self._client.retrying(partial(self._page, partition, offset, limit, end, wanted))

    async def _page(
        self, partition: int, offset: int | None, limit: int, end: int | None, wanted: Filter
    ) -> Page:
        client, topic = self._client, self._topic
        leader = await client.leader(TopicPartition(topic, partition))
        state = await partition_state(client, leader, topic, partition)
        end = state.high_watermark if end is None else min(end, state.high_watermark)
        start = position = min(max(end - limit if offset is None else offset, state.log_start_offset), end)
        found: list[Message] = []
        scanned = Scanned(messages=[], next_offset=start)
        while position < end and len(found) < limit and sum(map(size_of, found)) < MAX_PAGE_BYTES:
            batches = await _fetch(client, leader, topic, partition, position)
            scanned = await self._scanner.scan(
                Scan(
                    partition=partition,
                    batches=batches,
                    start=position,
                    end=end,
                    limit=limit - len(found),
                    filter=wanted,
                )
            )
            if scanned.next_offset == position:
                raise KafkaError(
                    ErrorCode.offset_not_available,
                    f"the leader of {topic}-{partition} returns no data at offset {position}",
                )
            found += scanned.messages
            position = scanned.next_offset
            if wanted != EVERYTHING:
                break
        if any(one.outcome != "plain" for one in found):
            # Outcomes are read after the records, so that every transaction in the page is known to this answer.
            state = await partition_state(
                client, leader, topic, partition, found[0].offset, found[-1].offset + 1
            )
        return Page(
            log_start_offset=state.log_start_offset,
            last_stable_offset=state.last_stable_offset,
            high_watermark=state.high_watermark,
            start_offset=start,
            next_offset=position,
            messages=[
                replace(one, outcome=_outcome(one, state))
                for one in found
                if one.offset >= state.log_start_offset
            ],
            undecoded=scanned.undecoded,
            decode_error=scanned.decode_error,
        )

    async def newest(self, limit: int) -> Newest:
        """Read up to `limit` records, an equal share from the end of each partition that has any."""
        found = await find_spans(self._client, self._topic)
        messages: list[Message] = []
        omitted = len(found.spans)
        for span in found.spans[:limit]:
            if sum(map(size_of, messages)) < MAX_PAGE_BYTES:
                messages += (
                    await self.page(span.partition, None, max(limit // len(found.spans), 1))
                ).messages
                omitted -= 1
        return Newest(sorted(messages, key=lambda one: one.timestamp_ms), found.unavailable, omitted)


async def _fetch(client: Client, leader: str, topic: str, partition: int, offset: int) -> bytes:
    wanted = {"partition": partition, "fetch_offset": offset, "partition_max_bytes": FETCH_BYTES}
    response = await client.request(
        leader,
        ApiKey.FETCH,
        max_wait=FETCH_WAIT_MS,
        min_bytes=1,
        max_bytes=FETCH_BYTES,
        topics=[{"topic": topic, "partitions": [wanted]}],
    )
    check(response.error_code)
    (result,) = response.responses[0].partitions
    check(result.error_code, f"cannot read {topic}-{partition} at offset {offset}")
    return bytes(result.records or b"")


def _outcome(message: Message, state: PartitionState) -> Outcome:
    if message.outcome == "plain":
        return "plain"
    producer_id, offset = message.producer_id, message.offset
    if any(one == producer_id and first <= offset <= last for one, first, last in state.aborted):
        return "aborted"
    if any(one.producer_id == producer_id and one.first_offset <= offset for one in state.undecided):
        return "undecided"
    return "committed"


async def produce(client: Client, topic: str, partition: int, records: Sequence[Record]) -> int:
    """Write one batch with acks=all, and return its first offset.

    The write is not idempotent, so it is never repeated.
    """
    data = [{"name": topic, "partition_data": [{"index": partition, "records": build_batch(records)}]}]

    async def find_leader() -> str:
        # The one attempt must not go to a leader that was cached long ago.
        return (await client.metadata([topic])).leader(topic, partition)

    leader = await client.retrying(find_leader)
    response = await client.request(leader, ApiKey.PRODUCE, acks=-1, timeout=10_000, topic_data=data)
    (result,) = response.responses[0].partition_responses
    check(result.error_code, result.error_message or f"cannot write to {topic}-{partition}")
    return int(result.base_offset)


async def produce_one(client: Client, topic: str, partition: int | None, record: Record) -> tuple[int, int]:
    """Write a record with the current time, and return its partition and offset.

    Without `partition`, the key chooses it as in Kafka's Java client.
    """
    if partition is None:
        count = len((await client.existing(topic)).partitions(topic))
        partition = random.randrange(count) if record.key is None else partition_for_key(record.key, count)
    stamped = record._replace(timestamp=time.time_ns() // 1_000_000)
    return partition, await produce(client, topic, partition, [stamped])
