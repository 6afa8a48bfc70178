"""Reads records together with the outcome of their transactions, and writes plain records."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final, Literal

from msgspec import Struct

from wire.admin.inspection import DescribePartition, PartitionState
from wire.apis import ApiKey
from wire.client.routing import Client, check
from wire.records.batch import BATCH_HEADER_SIZE, BatchHeader, parse_header
from wire.records.encoding import Record, build_batch, iterate_records

FETCH_BYTES: Final = 1 << 20
MAX_PAGE_BYTES: Final = 8 << 20
"""A page ends early once its keys and values are this large."""
MAX_DECOMPRESSED_BYTES: Final = 64 << 20

Outcome = Literal["plain", "committed", "aborted", "undecided"]


class Message(Struct, frozen=True, kw_only=True):
    """A record. `outcome` is "plain" if it was written outside a transaction."""

    offset: int
    timestamp_ms: int
    key: bytes | None
    value: bytes | None
    headers: Sequence[tuple[str, bytes | None]]
    producer_id: int
    outcome: Outcome


class Page(Struct, frozen=True, kw_only=True):
    """Consecutive records of one partition. The next page starts at `next_offset`."""

    log_start_offset: int
    last_stable_offset: int
    high_watermark: int
    start_offset: int
    next_offset: int
    messages: list[Message]


async def partition_state(
    client: Client, leader: str, topic: str, partition: int, start: int = 0, end: int = 0
) -> PartitionState:
    """Ask a leader for a partition's offsets, its undecided transactions, and those aborted in [start, end)."""
    request = DescribePartition(topic=topic, partition=partition, start=start, end=end)
    state: PartitionState = (await client.private_request(leader, ApiKey.SEALOG_INSPECT, request)).partition
    return state


async def read_page(client: Client, topic: str, partition: int, offset: int | None, limit: int) -> Page:
    """Read up to `limit` records, including aborted and undecided ones. Joins no group and commits no offset.

    Args:
        offset: Where to start; it is moved into the partition's range. None reads the last `limit` offsets.
    """
    return await client.retrying(partial(_read_page, client, topic, partition, offset, limit))


async def _read_page(client: Client, topic: str, partition: int, offset: int | None, limit: int) -> Page:
    leader = (await client.metadata([topic])).leader(topic, partition)
    state = await partition_state(client, leader, topic, partition)
    end = state.high_watermark
    start = position = min(max(end - limit if offset is None else offset, state.log_start_offset), end)
    found: list[tuple[BatchHeader, Record]] = []
    size = 0
    while position < end and len(found) < limit and size < MAX_PAGE_BYTES:
        data = await _fetch(client, leader, topic, partition, position)
        # Decompression can take long, and the caller may be a broker's event loop.
        records, after = await asyncio.to_thread(_decode, data, position, limit - len(found))
        if after == position:
            break
        found += records
        size += sum(_size(record) for _, record in records)
        position = after
    # Outcomes are read after the records, so that every transaction in the page is known to this answer.
    state = await partition_state(client, leader, topic, partition, start, position)
    return Page(
        log_start_offset=state.log_start_offset,
        last_stable_offset=state.last_stable_offset,
        high_watermark=state.high_watermark,
        start_offset=start,
        next_offset=position,
        messages=[
            Message(
                offset=record.offset,
                timestamp_ms=record.timestamp,
                key=record.key,
                value=record.value,
                headers=record.headers,
                producer_id=header.producer_id,
                outcome=_outcome(header, state),
            )
            for header, record in found
            if record.offset >= state.log_start_offset
        ],
    )


async def _fetch(client: Client, leader: str, topic: str, partition: int, offset: int) -> bytes:
    wanted = {"partition": partition, "fetch_offset": offset, "partition_max_bytes": FETCH_BYTES}
    response = await client.request(
        leader, ApiKey.FETCH, max_bytes=FETCH_BYTES, topics=[{"topic": topic, "partitions": [wanted]}]
    )
    check(response.error_code)
    (result,) = response.responses[0].partitions
    check(result.error_code, f"cannot read {topic}-{partition} at offset {offset}")
    return bytes(result.records or b"")


def _batches(data: bytes) -> Iterator[tuple[BatchHeader, memoryview]]:
    view = memoryview(data)
    while len(view) >= BATCH_HEADER_SIZE and (header := parse_header(view)).size_bytes <= len(view):
        yield header, view[: header.size_bytes]
        view = view[header.size_bytes :]


def _decode(data: bytes, position: int, limit: int) -> tuple[list[tuple[BatchHeader, Record]], int]:
    """Returns up to `limit` records from `position` on, and the offset at which to continue."""
    found: list[tuple[BatchHeader, Record]] = []
    size = 0
    for header, batch in _batches(data):
        for record in () if header.is_control else iterate_records(batch, max_bytes=MAX_DECOMPRESSED_BYTES):
            if record.offset >= position:
                found.append((header, record))
                size += _size(record)
                if len(found) == limit or size >= MAX_PAGE_BYTES:
                    return found, record.offset + 1
        position = max(position, header.last_offset + 1)
    return found, position


def _size(record: Record) -> int:
    headers = sum(len(name) + len(value or b"") + 64 for name, value in record.headers)
    return len(record.key or b"") + len(record.value or b"") + headers


def _outcome(header: BatchHeader, state: PartitionState) -> Outcome:
    if not header.is_transactional:
        return "plain"
    producer_id, offset = header.producer_id, header.base_offset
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
        return (await client.metadata([topic])).leader(topic, partition)

    leader = await client.retrying(find_leader)
    response = await client.request(leader, ApiKey.PRODUCE, acks=-1, timeout=10_000, topic_data=data)
    (result,) = response.responses[0].partition_responses
    check(result.error_code, result.error_message)
    return int(result.base_offset)
