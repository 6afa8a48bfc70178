# cython: boundscheck=True, wraparound=False
"""Reads whole batches from one partition's log without copying them.

A read starts with the batch that contains the requested offset, or with the next batch if the offset is in a gap,
and returns nothing at or above the limit. Every entry's CRC is checked, so a damaged header or another partition's
bytes are never served. A replica also checks the batch's own CRC when it serves data that this process has not
written or scanned, because it can repair damage. Otherwise that check is left to the client.

This module is compiled where a C compiler exists (`wire.native`).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

import cython
from crc32c import crc32c
from msgspec import Struct
from msgspec.structs import astuple

from storage.io.disk import ColdRead, Span
from storage.log.partition import PartitionLog
from storage.segment.format import ENTRY_HEADER_BYTES, ENTRY_MAGIC, GUARDED_BYTES, CorruptLog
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
GAP_BYTES: Final = 512
"""One system call reads runs that are at most this far apart, as they are around the control entries of a
transaction. The batches that are returned keep the gaps in memory, so this is much less than `NEAR_BYTES`."""
LOAD_AHEAD_BYTES: Final = 256 << 10
"""A cold read loads this much more than it expects to need, because it may have to skip aborted batches."""
_CRC_END: Final = 21
"""The position after the CRC in a record batch. The CRC covers everything from there on."""
_ENTRY_BYTES = cython.declare(cython.longlong, ENTRY_HEADER_BYTES)
_GUARDED_BYTES = cython.declare(cython.longlong, GUARDED_BYTES)
_GAP_BYTES = cython.declare(cython.longlong, GAP_BYTES)
_MAGIC = cython.declare(cython.ulonglong, ENTRY_MAGIC)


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


class StoredBatch(Struct, frozen=True, gc=False):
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
    skipped_bytes: int


def read(
    log: PartitionLog,
    offset: cython.longlong,
    *,
    limit_offset: cython.longlong,
    max_bytes: cython.longlong,
    at_least_one: cython.bint,
    skip: Skip | None,
    skip_scan_bytes: cython.longlong,
    cached_only: cython.bint = False,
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
    total: cython.longlong = 0
    skipped: cython.longlong = 0
    visited: cython.longlong = 0
    max_visited: cython.longlong = MAX_READ_BATCHES
    empty_size: cython.longlong = BATCH_HEADER_SIZE
    last_skipped: StoredBatch | None = None
    cursor: _Cursor = _Cursor(log, offset, limit_offset, max_bytes, True, cached_only)
    while (batch := cursor.next()) is not None:
        visited += 1
        size: cython.longlong = cursor.batch_bytes
        # Compaction leaves batches without records. kafka-go and kafkajs cannot get past one, so none is returned.
        if size == empty_size or (
            skip is not None
            and batch.attributes & TRANSACTIONAL_BIT
            and skip(batch.producer_id, batch.base_offset)
        ):
            last_skipped = batch
            skipped += size
            if skipped >= skip_scan_bytes or visited >= max_visited:
                return ReadResult(batches, batch.meta, total, batch.last_offset + 1 >= limit_offset, skipped)
            continue
        if total + size > max_bytes and (batches or not at_least_one):
            return ReadResult(batches, None, total, False, skipped)
        last_skipped = None
        batches.append(batch)
        total += size
        if total >= max_bytes or visited >= max_visited:
            # The result is full. The next read handles whatever follows.
            return ReadResult(batches, None, total, batch.last_offset + 1 >= limit_offset, skipped)
    return ReadResult(batches, last_skipped.meta if last_skipped is not None else None, total, True, skipped)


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
    verify_old: cython.bint = False,
    cached_only: cython.bint = False,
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
    cursor: _Cursor = _Cursor(log, offset, limit_offset, hint_bytes, verify_old, cached_only)
    while (batch := cursor.next()) is not None:
        yield batch


@cython.final
@cython.cclass
class _Cursor:
    """The state of a `walk`: a segment, an *extent* of nearby runs that was read from it, a run and an entry in that.

    Positions within an entry follow `storage.segment.format.ENTRY`, and from byte 32 the header of a record batch.
    """

    batch_bytes: cython.longlong  # of the batch that `next` has returned

    _indexes: Any
    _partition: cython.ulonglong
    _offset: cython.longlong
    _limit_offset: cython.longlong
    _hint_bytes: cython.longlong
    _verify_old: cython.bint
    _cached_only: cython.bint
    _is_done: cython.bint

    _next_segment: cython.Py_ssize_t
    _segments: cython.Py_ssize_t
    _index: Any
    _bases: Any  # The index may be unloaded between two batches, so the cursor holds its arrays.
    _positions: Any
    _sizes: Any
    _salt: cython.longlong
    _verify_below: cython.longlong
    _next_run: cython.Py_ssize_t
    _first_unread_run: cython.Py_ssize_t

    _source: Any
    _view: Any
    _data: cython.const[cython.uchar][::1]
    _position: cython.longlong  # of the extent in the file
    _size: cython.longlong
    _available: cython.longlong  # less than `_size` if the file ends early
    _at: cython.longlong  # the position of the entry in the extent
    _run_end: cython.longlong

    def __init__(
        self,
        log: PartitionLog,
        offset: cython.longlong,
        limit_offset: cython.longlong,
        hint_bytes: cython.longlong,
        verify_old: cython.bint,
        cached_only: cython.bint,
    ) -> None:
        self._indexes = log.indexes
        self._partition = log.partition
        self._offset = offset
        self._limit_offset = limit_offset
        self._hint_bytes = hint_bytes
        self._verify_old = verify_old
        self._cached_only = cached_only
        self._is_done = False
        self._next_segment = log.chain_position(offset)
        self._segments = len(self._indexes)
        self._bases = ()
        self._next_run = self._first_unread_run = self._at = self._run_end = 0

    @cython.cfunc
    def next(self) -> Any:
        """Return the next `StoredBatch`, or None at the limit or the end of the log."""
        while not self._is_done:
            if self._at < self._run_end:
                batch = self._take_entry()
                if batch is not None:
                    return batch
            elif self._next_run < self._first_unread_run:
                self._enter_run()
            elif self._has_run(self._next_run):
                self._read_extent()
            else:
                self._is_done = not self._enter_segment()
        return None

    @cython.cfunc
    def _has_run(self, run: cython.Py_ssize_t) -> cython.bint:
        if run >= len(self._bases):
            return False
        base_offset: cython.longlong = self._bases[run]
        return base_offset < self._limit_offset

    @cython.cfunc
    def _enter_segment(self) -> cython.bint:
        """Look up the first run to read in the next segment. Returns False if there is no segment below the limit."""
        if self._next_segment >= self._segments:
            return False
        index = self._index = self._indexes[self._next_segment]
        self._next_segment += 1
        if index.start_offset >= self._limit_offset:
            return False
        segment = index.segment
        segment.load(index, cached_only=self._cached_only)
        self._salt = segment.salt
        self._verify_below = 0
        if self._verify_old and segment.numbering is not None:
            self._verify_below = segment.end if segment.state == "SEALED" else segment.scanned_from
        self._bases, self._positions, self._sizes = index.bases, index.positions, index.sizes
        after: cython.Py_ssize_t = bisect_right(self._bases, self._offset)
        self._next_run = self._first_unread_run = max(0, after - 1)
        return True

    @cython.cfunc
    def _read_extent(self) -> cython.int:
        """Read as many nearby runs at once as the caller is expected to consume."""
        first: cython.Py_ssize_t = self._next_run
        position: cython.longlong = self._positions[first]
        size: cython.longlong = self._sizes[first]
        wanted: cython.longlong = min(max(self._hint_bytes, SMALLEST_EXTENT_BYTES), EXTENT_BYTES)
        useful: cython.longlong = size
        run: cython.Py_ssize_t = first + 1
        while self._has_run(run):
            run_position: cython.longlong = self._positions[run]
            run_size: cython.longlong = self._sizes[run]
            gap: cython.longlong = run_position - position - size
            if not 0 <= gap <= _GAP_BYTES or size + gap + run_size > wanted:
                break
            size += gap + run_size
            useful += run_size
            run += 1
        self._hint_bytes -= useful
        file = self._index.segment.file()
        try:
            data = file.pread_cached(size, position) if self._cached_only else file.pread(size, position)
        except ColdRead as cold:
            ahead_bytes = max(self._hint_bytes, 0) + LOAD_AHEAD_BYTES
            cold.spans += _spans(self._index, run, self._limit_offset, ahead_bytes)
            raise
        self._source, self._view, self._data = data, memoryview(data), data
        self._first_unread_run, self._position, self._size, self._available = run, position, size, len(data)
        self._enter_run()
        if self._bases[first] < self._offset:
            self._skip_to_offset()
        return 0

    @cython.cfunc
    def _enter_run(self) -> cython.int:
        position: cython.longlong = self._positions[self._next_run]
        size: cython.longlong = self._sizes[self._next_run]
        self._at = position - self._position
        self._run_end = min(self._at + size, self._size)  # The last run may have grown since it was read.
        self._next_run += 1
        return 0

    @cython.cfunc
    def _skip_to_offset(self) -> cython.int:
        """Skip to the requested batch by length alone. Skipped entries are not served, so no CRC is needed."""
        while self._at < self._run_end and self._available - self._at >= _GUARDED_BYTES:
            if self._signed(32, 8) >= self._offset - self._signed(55, 4):
                break
            length: cython.longlong = self._unsigned(8, 4)
            self._at += _ENTRY_BYTES + length
        if self._at > self._run_end:
            raise _damaged(self._index.segment.path, self._position)
        return 0

    @cython.cfunc
    def _take_entry(self) -> Any:
        """Check the current entry and move past it. Returns its batch, or None if that is outside the offsets."""
        at: cython.longlong = self._at
        if self._available - at < _GUARDED_BYTES:
            raise _damaged(self._index.segment.path, self._position + at)
        length: cython.longlong = self._unsigned(8, 4)
        end: cython.longlong = at + _ENTRY_BYTES + length
        data = self._view[at + _ENTRY_BYTES : end]
        crc: cython.ulonglong = crc32c(
            self._source[at + 4 : at + _GUARDED_BYTES], self._salt ^ (self._position + at)
        )
        if (
            self._unsigned(0, 4) != crc
            or self._unsigned(4, 2) != _MAGIC
            or self._unsigned(12, 4) != self._partition
            or end > self._available
            or (self._position < self._verify_below and not _crc_holds(data))
        ):
            raise _damaged(self._index.segment.path, self._position + at)
        base_offset: cython.longlong = self._signed(32, 8)
        last_offset: cython.longlong = base_offset + self._signed(55, 4)
        batch = None
        if self._offset <= last_offset < self._limit_offset:
            batch = StoredBatch(
                base_offset,
                last_offset,
                self._signed(53, 2),  # attributes
                self._signed(75, 8),  # producer id
                self._signed(83, 2),  # producer epoch
                self._unsigned(20, 8),  # txn_seq
                self._unsigned(16, 4),  # term
                self._signed(67, 8),  # max timestamp
                data,
            )
        # Stop at the limit without looking further: a failed log can end in the middle of a run.
        self._is_done = last_offset >= self._offset and last_offset + 1 >= self._limit_offset
        self._at, self.batch_bytes = end, length
        return batch

    @cython.cfunc
    @cython.inline
    def _unsigned(self, start: cython.int, size: cython.int) -> cython.ulonglong:
        """Read a big-endian integer of up to 8 bytes that begins `start` bytes into the current entry."""
        value: cython.ulonglong = 0
        at: cython.Py_ssize_t
        for at in range(self._at + start, self._at + start + size):
            value = value << 8 | self._data[at]
        return value

    @cython.cfunc
    @cython.inline
    def _signed(self, start: cython.int, size: cython.int) -> cython.longlong:
        value: cython.longlong = self._data[self._at + start]
        if value > 127:
            value -= 256
        at: cython.Py_ssize_t
        for at in range(self._at + start + 1, self._at + start + size):
            value = value * 256 + self._data[at]
        return value


def batch_at(log: PartitionLog, offset: int) -> StoredBatchMeta | None:
    """See `RangeReader.batch_at`."""
    if offset < 0:
        return None
    cursor: _Cursor = _Cursor(log, offset, log.high_watermark, 0, False, False)
    batch = cursor.next()
    return batch.meta if batch is not None and batch.base_offset <= offset else None


def _crc_holds(batch: memoryview) -> bool:
    return bool(crc32c(batch[_CRC_END:]) == int.from_bytes(batch[_CRC_END - 4 : _CRC_END], "big"))


def _damaged(path: str, position: int) -> KafkaError:
    corrupt = CorruptLog(path, position, "the entry is damaged")
    error = KafkaError(ErrorCode.kafka_storage_error, str(corrupt))
    error.__cause__ = corrupt
    return error
