"""Decodes record batches (message format v2) into numpy and Arrow columns.

No Python object is created per field. The decoder accepts exactly what `wire.records` accepts, and raises
KafkaError(CORRUPT_MESSAGE) for anything else.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, Final

import numpy as np
import pyarrow as pa
from msgspec import Struct
from numpy.typing import NDArray
from typing_extensions import Buffer

from pyspark_sealog.client.varints import Bytes, Ints, read_varints
from wire.errors import ErrorCode, KafkaError
from wire.records.batch import (
    BATCH_HEADER_SIZE,
    COMPRESSION_NONE,
    LOG_APPEND_TIME_BIT,
    BatchHeader,
    check_crc,
    parse_header,
)
from wire.records.compression import decompress
from wire.records.encoding import DEFAULT_MAX_BYTES

_GROUP_BYTES: Final = 16 * 1024 * 1024
_NULL: Final = -1
_MIN_RECORD_BYTES: Final = 6
_MIN_LOCKSTEP_BATCHES: int = 25
"""Walking batches in lockstep is faster than one by one if a step covers this many batches on average."""


class Batch(Struct, frozen=True, gc=False):
    """One record batch that is not decoded yet."""

    header: BatchHeader
    source: Buffer
    start: int
    end: int
    """`source[start:end]` holds the records after the header, possibly compressed."""


def split_batches(records: Buffer, *, check_crcs: bool) -> list[Batch]:
    """Split the records of a Fetch response into batches. A truncated last batch is dropped."""
    view = memoryview(records)
    batches = []
    position = 0
    while len(view) - position >= BATCH_HEADER_SIZE:
        header = parse_header(view, position)
        end = position + header.size_bytes
        if end > len(view):
            break
        if check_crcs:
            check_crc(view[position:end], header)
        batches.append(Batch(header, records, position + BATCH_HEADER_SIZE, end))
        position = end
    return batches


@dataclass(frozen=True, slots=True)
class Records:
    """Decoded records as columns. Timestamps are in milliseconds. `headers` is None unless requested."""

    offsets: Ints
    timestamps: Ints
    timestamp_types: NDArray[np.int32]
    """0 for CreateTime, 1 for LogAppendTime."""
    keys: pa.BinaryArray
    values: pa.BinaryArray
    headers: pa.ListArray | None

    def __len__(self) -> int:
        return len(self.offsets)


def decode(
    batches: Sequence[Batch], first: int, stop: int, *, with_headers: bool = False
) -> Iterator[Records]:
    """Yield the data records with first <= offset < stop, in groups of about 16 MiB at most."""
    group: list[Batch] = []
    size_bytes = 0
    for batch in batches:
        header = batch.header
        if header.is_control or header.record_count == 0 or header.last_offset < first:
            continue
        if header.base_offset >= stop:
            break
        if header.compression != COMPRESSION_NONE:
            stored = memoryview(batch.source)[batch.start : batch.end]
            unpacked = decompress(header.compression, stored, DEFAULT_MAX_BYTES)
            batch = Batch(header, unpacked, 0, len(unpacked))
        size = batch.end - batch.start
        if group and size_bytes + size > _GROUP_BYTES:
            yield _decode(group, first, stop, with_headers)
            group, size_bytes = [], 0
        group.append(batch)
        size_bytes += size
    if group:
        yield _decode(group, first, stop, with_headers)


def _contiguous(group: Sequence[Batch]) -> tuple[Buffer, Sequence[Batch]]:
    """Return one buffer that holds all batches, and the batches relative to it. Copies only if they share none."""
    source = group[0].source
    if all(batch.source is source for batch in group):
        return source, group
    moved = []
    position = 0
    for batch in group:
        end = position + batch.end - batch.start
        moved.append(Batch(batch.header, b"", position, end))
        position = end
    return b"".join(memoryview(batch.source)[batch.start : batch.end] for batch in group), moved


def _decode(group: Sequence[Batch], first: int, stop: int, with_headers: bool) -> Records:
    joined, group = _contiguous(group)
    data = np.frombuffer(memoryview(joined), dtype=np.uint8)
    starts, ends = _record_bounds(joined, data, group)
    headers_of = [batch.header for batch in group]
    counts = np.array([header.record_count for header in headers_of])

    def of_batch(values: Sequence[int]) -> Ints:
        return np.repeat(np.array(values, dtype=np.int64), counts)

    deltas, at = read_varints(data, starts + 1)  # Skips the record's attributes, which are unused.
    offset_deltas, at = _bounded(data, at, ends)
    last = of_batch([header.last_offset_delta for header in headers_of])
    if ((offset_deltas < 0) | (offset_deltas > last)).any():
        raise _corrupt("a record's offset is outside its batch")
    offsets = of_batch([header.base_offset for header in headers_of]) + offset_deltas
    if (np.diff(offsets) <= 0).any():
        raise _corrupt("offsets are not increasing")
    log_append_time = (of_batch([header.attributes for header in headers_of]) & LOG_APPEND_TIME_BIT) != 0
    timestamps = of_batch([header.base_timestamp for header in headers_of]) + deltas
    if log_append_time.any():
        appended_at = of_batch([header.max_timestamp for header in headers_of])
        timestamps = np.where(log_append_time, appended_at, timestamps)
    # Records outside the range are checked too, because one wrong length corrupts all records after it.
    key_starts, key_lengths = _field(data, at, ends)
    value_starts, value_lengths = _field(data, key_starts + np.maximum(key_lengths, 0), ends)
    header_counts, header_starts = _bounded(data, value_starts + np.maximum(value_lengths, 0), ends)
    if ((header_counts < 0) | (header_counts * 2 > ends - header_starts)).any():
        raise _corrupt("a record's header count is invalid")
    if (header_starts[header_counts == 0] != ends[header_counts == 0]).any():
        raise _corrupt("a record's length does not match its fields")

    wanted = slice(*np.searchsorted(offsets, (first, stop)))
    source = pa.py_buffer(joined)
    headers = None
    if with_headers:
        headers = _headers(source, data, header_counts[wanted], header_starts[wanted], ends[wanted])
    return Records(
        offsets[wanted],
        timestamps[wanted],
        log_append_time[wanted].astype(np.int32),
        _slices(source, key_starts[wanted], key_lengths[wanted]),
        _slices(source, value_starts[wanted], value_lengths[wanted]),
        headers,
    )


def _record_bounds(joined: Buffer, data: Bytes, group: Sequence[Batch]) -> tuple[Ints, Ints]:
    """Return the start (after the length field) and the end of each record.

    A record's position depends on the lengths of all earlier records in its batch. Many small batches are walked in
    lockstep with numpy, one record of each per step. A few large batches are walked with a Python loop.
    """
    counts = np.array([batch.header.record_count for batch in group], dtype=np.int64)
    firsts = np.array([batch.start for batch in group], dtype=np.int64)
    limits = np.array([batch.end for batch in group], dtype=np.int64)
    try:
        if counts.max() * _MIN_LOCKSTEP_BATCHES <= counts.sum():
            begins = _lockstep_positions(data, counts, firsts)
        else:
            begins = np.array(_length_positions(joined, group), dtype=np.int64)
    except IndexError:
        raise _corrupt("the records end inside a varint") from None
    sizes, starts = read_varints(data, begins)
    if ((sizes < _MIN_RECORD_BYTES) | (sizes > np.repeat(limits, counts) - starts)).any():
        raise _corrupt("a record is too short for its fields, or extends beyond its batch")
    ends = starts + sizes
    if (ends[np.cumsum(counts) - 1] != limits).any():
        raise _corrupt("a batch has bytes after its last record")
    return starts, ends


@cache
def _record_sizes() -> NDArray[np.int16]:
    """Map a record's first two bytes, little-endian, to its total size, or to 0 if its length field is longer."""
    second, first = np.divmod(np.arange(1 << 16), 1 << 8)
    two_bytes = np.where(second < 0x80, 2 + ((first & 0x7F | second << 7) >> 1), 0)
    return np.where(first < 0x80, 1 + (first >> 1), two_bytes).astype(np.int16)


def _lockstep_positions(data: Bytes, counts: Ints, firsts: Ints) -> Ints:
    """Like `_length_positions`, for one record of each batch at a time."""
    # Sort by descending count, so the batches that have an nth record are always a prefix.
    order = np.argsort(-counts, kind="stable")
    slots = (np.cumsum(counts) - counts)[order]
    at, remaining = firsts[order], counts[order].tolist()
    byte_pairs = np.ndarray(max(len(data) - 1, 0), "<u2", data, strides=(1,))
    record_sizes = _record_sizes()
    begins = np.empty(int(counts.sum()), dtype=np.int64)
    for nth in range(remaining[0]):
        if remaining[-1] == nth:
            del remaining[remaining.index(nth) :]
            at, slots = at[: len(remaining)], slots[: len(remaining)]
        begins[nth:][slots] = at
        sizes = record_sizes.take(byte_pairs[at])
        if np.count_nonzero(sizes) == len(sizes):
            at += sizes
        else:
            lengths, starts = read_varints(data, at)
            at = starts + lengths.clip(0, len(data))
    return begins


def _length_positions(joined: Buffer, group: Sequence[Batch]) -> list[int]:
    """Return the position of each record's length field, or raise IndexError. The caller validates the lengths."""
    view = memoryview(joined)
    begins: list[int] = []
    began = begins.append
    for batch in group:
        position = batch.start
        for _ in range(batch.header.record_count):
            began(position)
            size = view[position]
            if size < 0x80:
                position += 1 + (size >> 1)
                continue
            byte = view[position + 1]
            if byte < 0x80:
                position += 2 + ((size & 0x7F | byte << 7) >> 1)
                continue
            size = size & 0x7F | (byte & 0x7F) << 7
            shift = 14
            position += 2
            while byte > 0x7F:
                byte = view[position]
                position += 1
                size |= (byte & 0x7F) << shift
                shift += 7
                if shift > 35:
                    raise _corrupt("a record's length is longer than 32 bits")
            position += size >> 1
    return begins


def _bounded(data: Bytes, at: Ints, ends: Ints) -> tuple[Ints, Ints]:
    """Read one varint per record, and check that it ends within the record."""
    if (at >= ends).any():
        raise _corrupt("a record ends before its fields do")
    values, at = read_varints(data, at)
    if (at > ends).any():
        raise _corrupt("a record ends inside a varint")
    return values, at


def _field(data: Bytes, at: Ints, ends: Ints) -> tuple[Ints, Ints]:
    """Return the start and length of one length-prefixed field per record. The length of null is -1."""
    lengths, at = _bounded(data, at, ends)
    if ((lengths < _NULL) | (lengths > ends - at)).any():
        raise _corrupt("a field is longer than its record")
    return at, lengths


def _slices(source: pa.Buffer, starts: Ints, lengths: Ints, kind: pa.DataType | None = None) -> Any:
    """Copy ascending slices of one buffer into an Arrow array. A length of -1 gives null.

    The buffer is viewed as an array of alternating slices and gaps, so that Arrow's `take` does the copying.
    """
    kind = kind or pa.binary()
    count = len(starts)
    nulls = lengths == _NULL
    if nulls.all():
        return pa.nulls(count, kind)
    bounds = np.empty(2 * count, dtype=np.int32)
    bounds[0::2] = starts
    bounds[1::2] = starts + np.maximum(lengths, 0)
    pieces = pa.Array.from_buffers(kind, 2 * count - 1, [None, pa.py_buffer(bounds), source])
    taken = pa.array(np.arange(0, 2 * count, 2, dtype=np.int32), mask=nulls if nulls.any() else None)
    if 2 * lengths.sum() > bounds[-1] - bounds[0]:
        # `take` reserves the mean size of a piece for each index. That is too little here, and growing the result
        # copies it. Null indices make it reserve enough.
        taken = pa.concat_arrays([taken, pa.nulls(count, taken.type)])
    return pieces.take(taken).slice(0, count)


HEADERS_TYPE: Final = pa.list_(
    pa.field(
        "element",
        pa.struct([pa.field("key", pa.string()), pa.field("value", pa.binary())]),
    )
)


def _headers(source: pa.Buffer, data: Bytes, counts: Ints, at: Ints, ends: Ints) -> pa.ListArray:
    """Decode the headers of all records in lockstep, one header of each record per step.

    A record without headers gives null, as in the Kafka connector.
    """
    bounds = np.zeros(len(counts) + 1, dtype=np.int32)
    np.cumsum(counts, out=bounds[1:])
    total = int(bounds[-1])
    columns = [np.empty(total, dtype=np.int64) for _ in range(4)]
    rows = np.flatnonzero(counts)
    at = at.copy()
    nth = 0
    while len(rows):
        key_at, key_lengths = _field(data, at[rows], ends[rows])
        if (key_lengths < 0).any():
            raise _corrupt("a header has no key")
        value_at, value_lengths = _field(data, key_at + key_lengths, ends[rows])
        slots = bounds[rows] + nth
        for column, values in zip(columns, (key_at, key_lengths, value_at, value_lengths), strict=True):
            column[slots] = values
        at[rows] = value_at + np.maximum(value_lengths, 0)
        nth += 1
        done = rows[counts[rows] == nth]
        if (at[done] != ends[done]).any():
            raise _corrupt("a record's length does not match its fields")
        rows = rows[counts[rows] > nth]
    keys = _slices(source, columns[0], columns[1], pa.string())
    try:
        keys.validate(full=True)
    except pa.ArrowInvalid:
        # Brokers accept such keys. The Java client replaces the invalid bytes, too.
        raw = _slices(source, columns[0], columns[1]).to_pylist()
        keys = pa.array([key.decode(errors="replace") for key in raw], pa.string())
    values = _slices(source, columns[2], columns[3])
    items = pa.StructArray.from_arrays([keys, values], names=["key", "value"])
    nulls = counts == 0
    return pa.ListArray.from_arrays(
        pa.array(bounds, type=pa.int32()),
        items,
        type=HEADERS_TYPE,
        mask=pa.array(nulls) if nulls.any() else None,
    )


def _corrupt(message: str) -> KafkaError:
    return KafkaError(ErrorCode.corrupt_message, message)
