"""Finds the batches that a look-up by time has to search. `wire.records.search` then finds the record in a batch.

A segment's index holds the running maximum of the timestamps, so a search normally reads one run of batches. It scans
further only if the record that the index points at lies below the log start offset. The searches are generators that
yield None after every stretch of such a scan, so that the caller can let other requests run.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Generator, Iterator
from typing import Final

from storage.log.partition import PartitionLog
from storage.log.reader import EXTENT_BYTES, SMALLEST_EXTENT_BYTES, StoredBatch, walk
from storage.segment.segment_file import PartitionIndex

STRETCH_BATCHES: Final = 1_000
"""A scan yields None after this many batches, or after `EXTENT_BYTES`."""


def at_or_after(
    log: PartitionLog, timestamp_ms: int, limit_offset: int, cached_only: bool = False
) -> Iterator[StoredBatch | None]:
    """Yield the batches from the log start to `limit_offset` whose max timestamp is at least `timestamp_ms`."""
    for index in _indexes(log, limit_offset):
        if index.max_timestamp < timestamp_ms:
            continue
        index.segment.load(index, cached_only=cached_only)
        start = max(index.bases[bisect_left(index.timestamps, timestamp_ms)], log.log_start_offset)
        for batch in _scan(
            log, start, min(limit_offset, index.end_offset), SMALLEST_EXTENT_BYTES, cached_only
        ):
            if batch is None or batch.max_timestamp >= timestamp_ms:
                yield batch


def with_max_timestamp(
    log: PartitionLog, limit_offset: int, cached_only: bool = False
) -> Iterator[StoredBatch | None]:
    """Yield at most two batches. One of them holds the first record with the largest timestamp."""
    start = log.log_start_offset
    first = next(walk(log, start, limit_offset, 0, cached_only=cached_only), None)
    if first is not None and first.base_offset < start:
        # The max timestamp in this batch's header may belong to a record below the log start.
        yield first
        start = first.last_offset + 1
    best: StoredBatch | None = None
    for index in sorted(_indexes(log, limit_offset), key=lambda index: -index.max_timestamp):
        if best is not None and (index.max_timestamp, -index.start_offset) < _rank(best):
            break
        best = _later(best, (yield from _latest_in(log, index, start, limit_offset, cached_only)))
        yield None
    if best is not None:
        yield best


def _indexes(log: PartitionLog, limit_offset: int) -> Iterator[PartitionIndex]:
    assert limit_offset <= log.high_watermark, "a look-up may not pass the high watermark"
    for index in log.indexes:
        if index.start_offset >= limit_offset:
            return
        if index.end_offset > log.log_start_offset:
            yield index


def _scan(
    log: PartitionLog, start: int, limit: int, hint_bytes: int, cached_only: bool
) -> Iterator[StoredBatch | None]:
    """Like `walk`, with a None after each stretch."""
    if start >= limit:
        return
    count = size = 0
    for batch in walk(log, start, limit, hint_bytes, cached_only=cached_only):
        yield batch
        count += 1
        size += len(batch.data)
        if count >= STRETCH_BATCHES or size >= EXTENT_BYTES:
            count = size = 0
            yield None


def _latest_in(
    log: PartitionLog, index: PartitionIndex, start: int, limit_offset: int, cached_only: bool
) -> Generator[None, None, StoredBatch | None]:
    """Return the first batch with the largest timestamp in one segment, from `start` on."""
    start = max(start, index.start_offset)
    limit = min(limit_offset, index.end_offset)
    if start >= limit:
        return None
    index.segment.load(index, cached_only=cached_only)
    bases, timestamps = index.bases, index.timestamps
    # The index describes the runs that lie wholly below the limit. The run that the limit cuts is scanned.
    whole = len(bases) if limit == index.end_offset else bisect_right(bases, limit - 1) - 1
    cut_start = max(start, bases[whole]) if whole < len(bases) else limit
    best: StoredBatch | None = None
    if whole > 0:
        largest = timestamps[whole - 1]
        run = bisect_left(timestamps, largest)
        run_end = bases[run + 1] if run + 1 < len(bases) else limit
        best = yield from _latest(log, max(start, bases[run]), run_end, SMALLEST_EXTENT_BYTES, cached_only)
        if best is None or best.max_timestamp < largest:
            return (yield from _latest(log, start, limit, EXTENT_BYTES, cached_only))
    return _later(best, (yield from _latest(log, cut_start, limit, SMALLEST_EXTENT_BYTES, cached_only)))


def _latest(
    log: PartitionLog, start: int, limit: int, hint_bytes: int, cached_only: bool
) -> Generator[None, None, StoredBatch | None]:
    best: StoredBatch | None = None
    for batch in _scan(log, start, limit, hint_bytes, cached_only):
        if batch is None:
            yield None
        best = _later(best, batch)
    return best


def _later(best: StoredBatch | None, other: StoredBatch | None) -> StoredBatch | None:
    if best is None or (other is not None and _rank(other) > _rank(best)):
        return other
    return best


def _rank(batch: StoredBatch) -> tuple[int, int]:
    """Of equal timestamps, the first in the log ranks highest, as in Kafka."""
    return batch.max_timestamp, -batch.base_offset
