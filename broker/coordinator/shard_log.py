"""The format of a coordinator shard's log, which is one partition of a range, and how to read it.

Each record batch has one record. Its value is a sequence of store batches as `MetaStore` encodes them. Its key is a
`ShardMarks`. Replaying the values from the last record's `log_start` gives the shard's store.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgpack
from crc32c import crc32c
from typing_extensions import Buffer

from storage.log.range_reader import RangeReader
from storage.log.reader import StoredBatch
from storage.segment.format import CorruptLog
from txn.store import Value
from wire.errors import ErrorCode, KafkaError
from wire.records.batch import (
    BATCH_HEADER_SIZE,
    LOG_OVERHEAD,
    MAGIC,
    NO_PRODUCER_EPOCH,
    NO_PRODUCER_ID,
    NO_SEQUENCE,
    BatchHeader,
    check_crc,
    parse_header,
)
from wire.records.encoding import write_varint

READ_BYTES: Final = 64 << 10
"""One step of a load replays about this much."""
MAX_OVERHEAD_BYTES: Final = BATCH_HEADER_SIZE + 31
"""What `encode` adds to the store batches."""

_TIMES: Final = struct.Struct(">6xqq")
"""The batch header from its attributes to its timestamps."""
_MARKS: Final = struct.Struct(">qq")
_BEFORE_KEY: Final = bytes([0, 0, 0, 32])
"""Attributes, timestamp delta, offset delta and key length."""
_NO_HEADERS: Final = b"\0"


class ShardMarks(NamedTuple):
    """What the writer of a record knew."""

    log_start: int
    """The records from this offset up to this one are enough to rebuild the store."""
    metadata_index: int
    """How far the writer had applied the cluster metadata."""


def encode(
    log_start: int, metadata_index: int, payloads: Sequence[bytes], now_ms: int
) -> tuple[BatchHeader, bytes]:
    """Return the record batch for these store batches. `build_batch` gives the same bytes at ten times the cost."""
    value = b"".join(payloads)
    size, before_crc, before_marks, before_value = _framing(len(value))
    times, marks = _TIMES.pack(now_ms, now_ms), _MARKS.pack(log_start, metadata_index)
    checked = b"".join((times, before_marks, marks, before_value, value, _NO_HEADERS))
    crc = crc32c(checked)
    header = BatchHeader(
        0, size, -1, MAGIC, crc, 0, 0, now_ms, now_ms, NO_PRODUCER_ID, NO_PRODUCER_EPOCH, NO_SEQUENCE, 1
    )
    return header, before_crc + crc.to_bytes(4, "big") + checked


@lru_cache(maxsize=4096)
def _framing(value_bytes: int) -> tuple[int, bytes, bytes, bytes]:
    """Return the size of a record batch, and the parts of it that depend only on the length of its value."""
    record, value = bytearray(), bytearray()
    write_varint(value, value_bytes)
    record_bytes = len(_BEFORE_KEY) + _MARKS.size + len(value) + value_bytes + len(_NO_HEADERS)
    write_varint(record, record_bytes)
    size = BATCH_HEADER_SIZE + len(record) + record_bytes
    before_crc = struct.pack(">8xiib", size - LOG_OVERHEAD, -1, MAGIC)
    header_end = struct.pack(">qhii", NO_PRODUCER_ID, NO_PRODUCER_EPOCH, NO_SEQUENCE, 1)
    return size, before_crc, header_end + record + _BEFORE_KEY, bytes(value)


def decode(batch: Buffer) -> tuple[ShardMarks, memoryview]:
    """Return the marks and the encoded store batches of a record batch that `encode` has built."""
    data = memoryview(batch)
    position = _after_varint(data, BATCH_HEADER_SIZE) + len(_BEFORE_KEY)
    log_start, metadata_index = _MARKS.unpack_from(data, position)
    return ShardMarks(log_start, metadata_index), data[_after_varint(data, position + _MARKS.size) : -1]


def _after_varint(data: memoryview, position: int) -> int:
    while data[position] & 0x80:
        position += 1
    return position + 1


def store_batches(encoded: Buffer) -> Iterator[Any]:
    """Yield [next sequence number, keys and values in turn, deleted keys] for each store batch."""
    unpacker = msgpack.Unpacker(strict_map_key=False)
    unpacker.feed(encoded)
    yield from unpacker


def last_marks(log: RangeReader, shard: int, *, cached_only: bool = False) -> ShardMarks:
    """Return the marks of the shard's last committed record. Raises like `RangeReader.read`."""
    end = log.partition(shard).high_watermark
    return marks_at(log, shard, end - 1, cached_only=cached_only) if end else ShardMarks(0, 0)


def marks_at(log: RangeReader, shard: int, offset: int, *, cached_only: bool = False) -> ShardMarks:
    """Return the marks of a committed record. Raises like `RangeReader.read`."""
    (batch,) = _read(log, shard, offset, offset + 1, 1, cached_only)
    return decode(batch.data)[0]


def _read(
    log: RangeReader, shard: int, offset: int, end: int, max_bytes: int, cached_only: bool
) -> Sequence[StoredBatch]:
    """Read batches and check their CRCs, which `RangeReader.read` leaves to the consumer for recent data."""
    batches = log.read(shard, offset, limit_offset=end, max_bytes=max_bytes, cached_only=cached_only).batches
    for batch in batches:
        try:
            check_crc(batch.data, parse_header(batch.data))
        except KafkaError as error:
            partition = log.partition(shard)
            segment = partition.indexes[partition.chain_position(batch.last_offset)].segment
            damage = CorruptLog(segment.path, 0, f"record {batch.last_offset} of shard {shard} is damaged")
            log.mark_damaged(damage)
            raise KafkaError(ErrorCode.kafka_storage_error, str(damage)) from error
    return batches


class ShardReplay:
    """Rebuilds the content of a shard's store from its committed records, in steps.

    Attributes:
        values: The value of each key. It is complete only when `is_done`.
    """

    def __init__(self, log: RangeReader, shard: int, log_start: int) -> None:
        self.values: dict[str, Value] = {}
        self._log = log
        self._shard = shard
        self._offset = log_start
        self._end = log.partition(shard).high_watermark

    @property
    def is_done(self) -> bool:
        return self._offset >= self._end

    def step(self, *, cached_only: bool = False) -> None:
        """Replay the next `READ_BYTES`. Raises like `RangeReader.read`, and can then be repeated."""
        batches = _read(self._log, self._shard, self._offset, self._end, READ_BYTES, cached_only)
        values = self.values
        for _, puts, deletes in store_batches(b"".join(decode(one.data)[1] for one in batches)):
            values.update(zip(puts[::2], puts[1::2], strict=True))
            for key in deletes:
                values.pop(key, None)  # the key may have been written before the log start
        self._offset = batches[-1].last_offset + 1
