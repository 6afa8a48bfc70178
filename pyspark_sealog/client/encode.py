"""Encodes Arrow columns as transactional record batches (message format v2).

The bytes equal those of `wire.records.encoding.build_batch`. Apart from headers, no Python object is created per row.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from typing_extensions import Buffer

from pyspark_sealog.client.varints import Ints, varint_table
from pyspark_sealog.errors import SealogError
from wire.records.batch import COMPRESSION_NONE, TRANSACTIONAL_BIT, pack_header
from wire.records.compression import compress
from wire.records.encoding import write_varint

_RECORD_OVERHEAD_BYTES: Final = 20
"""An estimate of a record's size without its key, value and headers."""


class Rows(NamedTuple):
    """Binary columns of equal length. `keys` or `headers` is None if no row has any."""

    keys: pa.BinaryArray | None
    values: pa.BinaryArray
    headers: pa.BinaryArray | None
    """In wire format; see `encode_headers`."""

    def take(self, indices: pa.Array) -> Rows:
        """Return the rows at `indices`."""
        return Rows(*(None if column is None else column.take(indices) for column in self))

    def between(self, start: int, stop: int) -> Rows:
        """Return a view of consecutive rows."""
        return Rows(*(None if column is None else column[start:stop] for column in self))


class EncodedBatch(NamedTuple):
    """One record batch, with the rows it was made from in case it has to be split."""

    header: bytes
    records: Buffer
    rows: Rows
    sequence: int
    estimated_bytes: int
    """The uncompressed size as `encode_batches` counts it against `batch_bytes`."""

    @property
    def size_bytes(self) -> int:
        """The size on the wire."""
        return len(self.header) + memoryview(self.records).nbytes


def next_sequence(sequence: int, count: int) -> int:
    """Advance a producer sequence number, which wraps around at 2**31."""
    return (sequence + count) & 0x7FFFFFFF


def encode_batches(
    rows: Rows,
    *,
    batch_bytes: int,
    compression: int,
    timestamp_ms: int,
    producer_id: int,
    epoch: int,
    sequence: int,
) -> list[EncodedBatch]:
    """Encode one partition's rows, in order.

    Args:
        rows: At least one row.
        batch_bytes: The approximate limit of a batch before compression. A larger row gets its own batch.
        compression: One of the COMPRESSION_* constants.
        timestamp_ms: The timestamp of all records.
        producer_id: From InitProducerId.
        epoch: From InitProducerId.
        sequence: The sequence number of the first row.
    """
    count = len(rows.values)
    key_sizes, value_sizes = field_sizes(rows.keys, count), field_sizes(rows.values, count)
    header_sizes = 1 if rows.headers is None else field_sizes(rows.headers, count)
    payload_sizes = np.maximum(key_sizes, 0) + np.maximum(value_sizes, 0) + header_sizes
    chunks = list(_chunks(payload_sizes + _RECORD_OVERHEAD_BYTES, batch_bytes))
    offset_deltas = np.concatenate([np.arange(stop - start) for start, stop, _ in chunks])
    zeros = np.zeros(count, dtype=np.int64)
    before_key = _varints(zeros, zeros, offset_deltas, key_sizes)  # Attributes and timestamp delta are 0.
    before_value = _varints(value_sizes)
    encoded = pc.binary_join_element_wise(
        _varints(payload_sizes + field_sizes(before_key, count) + field_sizes(before_value, count)),
        before_key,
        b"" if rows.keys is None else rows.keys,
        before_value,
        rows.values,
        b"\0" if rows.headers is None else rows.headers,
        b"",
        null_handling="replace",
    )
    bounds, data = np.frombuffer(encoded.buffers()[1], dtype=np.int32), memoryview(encoded.buffers()[2])
    batches = []
    for start, stop, estimated_bytes in chunks:
        records: Buffer = data[bounds[start] : bounds[stop]]
        if compression != COMPRESSION_NONE:
            records = compress(compression, bytes(records))
        base_sequence = next_sequence(sequence, start)
        header = pack_header(
            records,
            record_count=stop - start,
            attributes=TRANSACTIONAL_BIT | compression,
            last_offset_delta=stop - start - 1,
            base_timestamp=timestamp_ms,
            max_timestamp=timestamp_ms,
            producer_id=producer_id,
            producer_epoch=epoch,
            base_sequence=base_sequence,
        )
        batches.append(
            EncodedBatch(header, records, rows.between(start, stop), base_sequence, estimated_bytes)
        )
    return batches


def field_sizes(column: pa.BinaryArray | None, count: int) -> Ints:
    """Return the length of each of `count` fields in bytes, or -1 for null."""
    if column is None:
        return np.full(count, -1, dtype=np.int64)
    sizes: Ints = pc.fill_null(pc.binary_length(column), -1).to_numpy(zero_copy_only=False).astype(np.int64)
    return sizes


def encode_headers(headers: pa.ListArray) -> pa.BinaryArray | None:
    """Convert a Spark `headers` column to wire format. Returns None if no row has a header.

    Raises:
        SealogError: A header or its key is null.
    """
    if not len(headers.flatten()):
        return None
    encoded = []
    for row in headers.to_pylist():
        out = bytearray()
        write_varint(out, len(row or ()))
        for header in row or ():
            if header is None or header["key"] is None:
                raise SealogError("a row has a header without a key")
            key, value = header["key"].encode(), header["value"]
            write_varint(out, len(key))
            out += key
            write_varint(out, -1 if value is None else len(value))
            out += value or b""
        encoded.append(bytes(out))
    return pa.array(encoded, type=pa.binary())


def _varints(*columns: Ints) -> pa.BinaryArray:
    """Return one binary field per row that holds the row's numbers as consecutive varints."""
    tables = [varint_table(column) for column in columns]
    cells = np.concatenate([table for table, _ in tables], axis=1)
    used = np.concatenate([mask for _, mask in tables], axis=1)
    bounds = np.zeros(len(cells) + 1, dtype=np.int32)
    np.cumsum(used.sum(axis=1), out=bounds[1:])
    return pa.Array.from_buffers(
        pa.binary(), len(cells), [None, pa.py_buffer(bounds), pa.py_buffer(cells[used].tobytes())]
    )


def _chunks(sizes: Ints, limit: int) -> Iterator[tuple[int, int, int]]:
    """Yield (start, stop, total size) for runs of rows within `limit`. Every run has at least one row."""
    ends = np.cumsum(sizes)
    start = 0
    while start < len(sizes):
        before = int(ends[start - 1]) if start else 0
        stop = max(int(np.searchsorted(ends, before + limit, side="right")), start + 1)
        yield start, stop, int(ends[stop - 1]) - before
        start = stop
