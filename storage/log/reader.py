"""Reads whole batches from one partition's log without copying them.

A read starts with the batch that contains the requested offset, or with the next batch if the offset is in a gap,
and returns nothing at or above the limit. Every entry's CRC is checked, so a damaged header or another partition's
bytes are never served. A replica also checks the batch's own CRC when it serves data that this process has not
written or scanned, because it can repair damage. Otherwise that check is left to the client.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from crc32c import crc32c
from msgspec import Struct
from msgspec.structs import astuple

from storage.io.disk import ColdRead, Span
from storage.log.partition import PartitionLog
from storage.segment.format import ENTRY_AND_BATCH, ENTRY_HEADER_BYTES, ENTRY_MAGIC, GUARDED_BYTES, CorruptLog
from storage.segment.index import OffsetIndex
from wire.errors import ErrorCode, KafkaError
from wire.records.batch import BATCH_HEADER_SIZE, TRANSACTIONAL_BIT

Skip = Callable[[int, int], bool]
"""(producer id, base offset) of a transactional batch -> whether to hide it from the reader."""

EXTENT_BYTES: Final = 1 << 20
SMALLEST_EXTENT_BYTES: Final = 32 << 10
MAX_READ_BATCHES: Final = 5_000
"""One read visits no more batches than this, skipped ones included: small batches cost by number, not by size."""
NEAR_BYTES: Final = 16 << 10
"""Read-ahead merges runs that are at most this far apart, because reading the gap is cheaper than another request."""
LOAD_AHEAD_BYTES: Final = 256 << 10
"""A cold read loads this much more than it expects to need, because it may have to skip aborted batches."""
_CRC_END: Final = 21
"""The position after the CRC in a record batch. The CRC covers everything from there on."""
_HEAD_BYTES: Final = ENTRY_AND_BATCH.size
_unpack_head: Final = ENTRY_AND_BATCH.unpack_from
_unpack_step: Final = struct.Struct(">8xI20xq15xi").unpack_from
"""Unpacks an entry's batch size, base offset and last offset delta."""


class StoredBatchMeta(NamedTuple):
    """The metadata of a stored batch. `size` is the batch's size in bytes as sent to clients."""

    base_offset: int
    last_offset: int
    attributes: int
    producer_id: int
    producer_epoch: int
    txn_seq: int
    term: int
    max_timestamp: int
    size: int

    @property
    def is_transactional(self) -> bool:
        return self.attributes & TRANSACTIONAL_BIT != 0


class StoredBatch(Struct, frozen=True):
    """A stored batch. `data` is a view of the complete record batch as sent to clients."""

    base_offset: int
    last_offset: int
    attributes: int
    producer_id: int
    producer_epoch: int
    txn_seq: int
    term: int
    max_timestamp: int
    data: memoryview

    @property
    def is_transactional(self) -> bool:
        return self.attributes & TRANSACTIONAL_BIT != 0

    @property
    def meta(self) -> StoredBatchMeta:
        *fields, data = astuple(self)
        return StoredBatchMeta._make((*fields, len(data)))


class ReadResult(Struct, frozen=True):
    """The batches of a read in offset order, with their total size in `bytes`.

    `last_skipped` is set only if the read ended on skipped batches, because it reached the limit or the skip
    budget. `reached_limit` means that nothing more lies below the limit.
    """

    batches: list[StoredBatch]
    last_skipped: StoredBatchMeta | None
    bytes: int
    reached_limit: bool


def read(
    log: PartitionLog,
    offset: int,
    *,
    limit_offset: int,
    max_bytes: int,
    at_least_one: bool,
    skip: Skip | None,
    skip_scan_bytes: int,
    cached_only: bool = False,
) -> ReadResult:
    """Read batches of one partition. `RangeReader.read` describes the arguments."""
    # Data at or above the high watermark may still be queued in memory and could be lost in a crash.
    assert limit_offset <= log.high_watermark, "a read may not pass the high watermark"
    if not log.log_start_offset <= offset <= log.end_offset:
        raise KafkaError(
            ErrorCode.offset_out_of_range,
            f"offset {offset} is outside {log.log_start_offset}..{log.end_offset}",
        )
    batches: list[StoredBatch] = []
    total = 0
    skipped = 0
    last_skipped: StoredBatch | None = None
    found = walk(log, offset, limit_offset, max_bytes, verify_old=True, cached_only=cached_only)
    for visited, batch in enumerate(found, 1):
        size = len(batch.data)
        # Compaction leaves batches without records. kafka-go and kafkajs cannot get past one, so none is returned.
        if size == BATCH_HEADER_SIZE or (
            skip is not None
            and batch.attributes & TRANSACTIONAL_BIT
            and skip(batch.producer_id, batch.base_offset)
        ):
            last_skipped = batch
            skipped += size
            if skipped >= skip_scan_bytes or visited >= MAX_READ_BATCHES:
                return ReadResult(batches, batch.meta, total, batch.last_offset + 1 >= limit_offset)
            continue
        if total + size > max_bytes and (batches or not at_least_one):
            return ReadResult(batches, None, total, False)
        last_skipped = None
        batches.append(batch)
        total += size
        if total >= max_bytes or visited >= MAX_READ_BATCHES:
            # The result is full. The next read handles whatever follows.
            return ReadResult(batches, None, total, batch.last_offset + 1 >= limit_offset)
    return ReadResult(batches, last_skipped.meta if last_skipped is not None else None, total, True)


def expect(log: PartitionLog, offset: int, *, limit_offset: int, size_bytes: int) -> None:
    """See `RangeReader.expect`."""
    if not log.log_start_offset <= offset < limit_offset:
        return
    index = log.indexes[log.chain_position(offset)]
    segment = index.segment
    try:
        segment.load(index, cached_only=True)
    except ColdRead:
        return  # The read itself loads the index.
    file = segment.file()
    for position, size in _spans(
        index, max(0, bisect_right(index.bases, offset) - 1), limit_offset, size_bytes
    ):
        file.will_read(size, position)


def _spans(index: OffsetIndex, run: int, limit_offset: int, size_bytes: int) -> Iterator[Span]:
    """Yield the parts of the segment that hold about `size_bytes` of the partition's runs, from `run` on."""
    bases, positions, sizes = index.bases, index.positions, index.sizes
    while size_bytes > 0 and run < len(bases) and bases[run] < limit_offset:
        start, end = positions[run], positions[run] + sizes[run]
        run += 1
        while run < len(bases) and 0 <= positions[run] - end <= NEAR_BYTES and end - start < size_bytes:
            end = positions[run] + sizes[run]
            run += 1
        yield start, end - start
        size_bytes -= end - start


def walk(
    log: PartitionLog,
    offset: int,
    limit_offset: int,
    hint_bytes: int,
    *,
    verify_old: bool = False,
    cached_only: bool = False,
) -> Iterator[StoredBatch]:
    """Yield the batches from the one that contains `offset` up to the last that ends below `limit_offset`.

    Args:
        hint_bytes: About how much the caller will consume. It sizes the disk reads.
        verify_old: Whether to also check the batch CRCs of a replica's old data.
        cached_only: Whether to raise `ColdRead` instead of waiting for the device.

    Raises:
        KafkaError: KAFKA_STORAGE_ERROR with the file and position of a damaged entry.
        OSError: Reading failed.
    """
    partition = log.partition
    for number in range(log.chain_position(offset), len(log.indexes)):
        index = log.indexes[number]
        if index.start_offset >= limit_offset:
            return
        segment = index.segment
        segment.load(index, cached_only=cached_only)
        salt = segment.salt
        verify_below = 0
        if verify_old and segment.numbering is not None:
            verify_below = segment.end if segment.state == "SEALED" else segment.scanned_from
        bases, positions, sizes = index.bases, index.positions, index.sizes
        run = max(0, bisect_right(bases, offset) - 1)
        while run < len(bases) and bases[run] < limit_offset:
            # Read as many adjacent runs at once as the caller is expected to consume.
            run_number = run
            position, size = positions[run], sizes[run]
            run += 1
            wanted = min(max(hint_bytes, SMALLEST_EXTENT_BYTES), EXTENT_BYTES)
            while (
                run < len(bases)
                and positions[run] == position + size
                and size + sizes[run] <= wanted
                and bases[run] < limit_offset
            ):
                size += sizes[run]
                run += 1
            hint_bytes -= size
            file = segment.file()
            try:
                data = memoryview((file.pread_cached if cached_only else file.pread)(size, position))
            except ColdRead as cold:
                cold.spans += _spans(index, run, limit_offset, max(hint_bytes, 0) + LOAD_AHEAD_BYTES)
                raise
            available = len(data)
            at = 0
            if bases[run_number] < offset:
                # Skip to the requested batch by length alone. Skipped entries are not served, so no CRC is needed.
                while available - at >= _HEAD_BYTES:
                    length, base_offset, last_offset_delta = _unpack_step(data, at)
                    if base_offset + last_offset_delta >= offset:
                        break
                    at += ENTRY_HEADER_BYTES + length
                if at > size:
                    raise _damaged(segment.path, position)
            while at < size:
                if available - at < _HEAD_BYTES:
                    raise _damaged(segment.path, position + at)
                # fmt: off
                (
                    crc, magic, length, owner, term, txn_seq,
                    base_offset, attributes, last_offset_delta, max_timestamp, producer_id, producer_epoch,
                ) = _unpack_head(data, at)
                # fmt: on
                start = at + ENTRY_HEADER_BYTES
                end = start + length
                if (
                    crc != crc32c(data[at + 4 : at + GUARDED_BYTES], salt ^ (position + at))
                    or magic != ENTRY_MAGIC
                    or owner != partition
                    or end > available
                    or (position < verify_below and not _crc_holds(data[start:end]))
                ):
                    raise _damaged(segment.path, position + at)
                at = end
                last_offset = base_offset + last_offset_delta
                if last_offset < offset:
                    continue
                if last_offset >= limit_offset:
                    return
                yield StoredBatch(
                    base_offset,
                    last_offset,
                    attributes,
                    producer_id,
                    producer_epoch,
                    txn_seq,
                    term,
                    max_timestamp,
                    data[start:end],
                )
                if last_offset + 1 == limit_offset:
                    # Stop here: a failed log can end in the middle of a run, with the rest unwritten.
                    return


def batch_at(log: PartitionLog, offset: int) -> StoredBatchMeta | None:
    """See `RangeReader.batch_at`."""
    if offset < 0:
        return None
    for batch in walk(log, offset, log.high_watermark, 0):
        return batch.meta if batch.base_offset <= offset else None
    return None


def _crc_holds(batch: memoryview) -> bool:
    return bool(crc32c(batch[_CRC_END:]) == int.from_bytes(batch[_CRC_END - 4 : _CRC_END], "big"))


def _damaged(path: str, position: int) -> KafkaError:
    corrupt = CorruptLog(path, position, "the entry is damaged")
    error = KafkaError(ErrorCode.kafka_storage_error, str(corrupt))
    error.__cause__ = corrupt
    return error
