"""The format of the log of a range of coordinator shards, and how to read it.

The log has one partition, whichever shards the range holds, so each child of a split inherits all of it. Each record
batch has one record. Its key is a `ShardMarks`, and its value is a msgpack array of arrays of `txn.records.Change`.
Replaying the changes from the last record's `log_start` gives the state of the shards.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import lru_cache
from itertools import chain
from typing import Final, NamedTuple

import msgspec
from crc32c import crc32c
from typing_extensions import Buffer

from storage.log.range_reader import RangeReader
from storage.log.reader import StoredBatch
from storage.segment.format import CorruptLog
from txn.records import Change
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

PARTITION: Final = 0
READ_BYTES: Final = 64 << 10
"""One step of a load replays about this much."""

encode_changes: Final = msgspec.msgpack.Encoder().encode
_DECODER: Final = msgspec.msgpack.Decoder(list[list[Change]])
_ARRAY_32: Final = b"\xdd"
_TIMES: Final = struct.Struct(">6xqq")
"""The batch header from its attributes to its timestamps."""
_MARKS: Final = struct.Struct(">qq")
_BEFORE_KEY: Final = bytes([0, 0, 0, 32])
"""Attributes, timestamp delta, offset delta and key length."""
_NO_HEADERS: Final = b"\0"


class ShardMarks(NamedTuple):
    """What the writer of a record knew."""

    log_start: int
    """The records from this offset up to this one are enough to rebuild the shards."""
    metadata_index: int
    """How far the writer had applied the cluster metadata."""


def encode(
    log_start: int, metadata_index: int, payloads: Sequence[bytes], now_ms: int
) -> tuple[BatchHeader, bytes]:
    """Return the record batch for results of `encode_changes`. `build_batch` would take ten times as long."""
    value = b"".join((_ARRAY_32, len(payloads).to_bytes(4, "big"), *payloads))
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
    """Return the marks and the value of a record batch that `encode` has built."""
    data = memoryview(batch)
    position = _after_varint(data, BATCH_HEADER_SIZE) + len(_BEFORE_KEY)
    log_start, metadata_index = _MARKS.unpack_from(data, position)
    return ShardMarks(log_start, metadata_index), data[_after_varint(data, position + _MARKS.size) : -1]


def _after_varint(data: memoryview, position: int) -> int:
    while data[position] & 0x80:
        position += 1
    return position + 1


def changes(batch: Buffer) -> list[Change]:
    """Return the changes in a record batch that `encode` has built."""
    return list(chain.from_iterable(_DECODER.decode(decode(batch)[1])))


def last_marks(log: RangeReader, *, cached_only: bool = False) -> ShardMarks:
    """Return the marks of the last committed record. Raises like `RangeReader.read`."""
    end = log.partition(PARTITION).high_watermark
    return marks_at(log, end - 1, cached_only=cached_only) if end else ShardMarks(0, 0)


def marks_at(log: RangeReader, offset: int, *, cached_only: bool = False) -> ShardMarks:
    """Return the marks of a committed record. Raises like `RangeReader.read`."""
    return decode(read(log, offset, max_bytes=1, cached_only=cached_only)[0].data)[0]


def read(
    log: RangeReader, offset: int, *, max_bytes: int = READ_BYTES, cached_only: bool = False
) -> Sequence[StoredBatch]:
    """Read committed batches and check their CRCs, which `RangeReader.read` leaves to the consumer for recent data."""
    partition = log.partition(PARTITION)
    end = partition.high_watermark
    batches = log.read(
        PARTITION, offset, limit_offset=end, max_bytes=max_bytes, cached_only=cached_only
    ).batches
    for batch in batches:
        try:
            check_crc(batch.data, parse_header(batch.data))
        except KafkaError as error:
            segment = partition.indexes[partition.chain_position(batch.last_offset)].segment
            damage = CorruptLog(
                segment.path, 0, f"record {batch.last_offset} of the coordinator shards is damaged"
            )
            log.mark_damaged(damage)
            raise KafkaError(ErrorCode.kafka_storage_error, str(damage)) from error
    return batches
