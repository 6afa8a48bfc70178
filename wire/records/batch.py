"""The header of a Kafka record batch (magic 2): parsing, checking and writing it.

This module never looks at the records; `wire.records.walker` does.

Source: Kafka's DefaultRecordBatch (layout), LogValidator and ProduceRequest.validateRecords (checks).
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Final

from crc32c import crc32c
from msgspec import Struct
from typing_extensions import Buffer

from wire.errors import ErrorCode, KafkaError

BATCH_HEADER_SIZE: Final = 61
LOG_OVERHEAD: Final = 12
"""Base offset and batch length: the bytes that `batch_length` does not count."""
CRC_START: Final = 21
"""The CRC covers everything from the attributes on, so the fields before it can be rewritten without it."""
MAGIC: Final = 2

COMPRESSION_NONE: Final = 0
COMPRESSION_GZIP: Final = 1
COMPRESSION_SNAPPY: Final = 2
COMPRESSION_LZ4: Final = 3
COMPRESSION_ZSTD: Final = 4

COMPRESSION_MASK: Final = 0x07
LOG_APPEND_TIME_BIT: Final = 0x08
TRANSACTIONAL_BIT: Final = 0x10
CONTROL_BIT: Final = 0x20

NO_PRODUCER_ID: Final = -1
NO_PRODUCER_EPOCH: Final = -1
NO_SEQUENCE: Final = -1
NO_TIMESTAMP: Final = -1

_HEADER: Final = struct.Struct(">qiibIhiqqqhii")
_PREFIX: Final = struct.Struct(">qii")
pack_assigned: Final = _PREFIX.pack
"""Encodes the start of a batch from its base offset, `batchLength` and leader epoch. The CRC does not cover it."""
_MAGIC_AT: Final = 16
_CRC: Final = struct.Struct(">I")

# The one record of a control batch: length, attributes, timestamp delta, offset delta, then key (version 0,
# type ABORT = 0) and value (version 0, coordinator epoch 0) with their lengths, and no headers.
_ABORT_RECORD: Final = bytes([32, 0, 0, 0, 8]) + bytes(4) + bytes([12]) + bytes(6) + bytes([0])


class BatchHeader(Struct):
    """The fixed fields of a batch, in wire order. Timestamps are in milliseconds."""

    base_offset: int
    size_bytes: int
    """The size of the whole batch: the `batchLength` field plus 12."""
    leader_epoch: int
    magic: int
    crc: int
    attributes: int
    last_offset_delta: int
    base_timestamp: int
    max_timestamp: int
    producer_id: int
    producer_epoch: int
    base_sequence: int
    record_count: int

    @property
    def compression(self) -> int:
        return self.attributes & COMPRESSION_MASK

    @property
    def is_transactional(self) -> bool:
        return self.attributes & TRANSACTIONAL_BIT != 0

    @property
    def is_control(self) -> bool:
        return self.attributes & CONTROL_BIT != 0

    @property
    def has_log_append_time(self) -> bool:
        return self.attributes & LOG_APPEND_TIME_BIT != 0

    @property
    def has_producer_id(self) -> bool:
        return self.producer_id >= 0

    @property
    def last_offset(self) -> int:
        return self.base_offset + self.last_offset_delta

    @property
    def last_sequence(self) -> int:
        """The sequence of the last record; sequences wrap from 2^31 - 1 to 0. -1 where the batch has none."""
        if self.base_sequence < 0:
            return NO_SEQUENCE
        return (self.base_sequence + self.last_offset_delta) & 0x7FFFFFFF


def parse_header(buffer: Buffer, position: int = 0) -> BatchHeader:
    """Parse the batch header at `position`. The records need not be in `buffer`.

    Raises:
        KafkaError: UNSUPPORTED_FOR_MESSAGE_FORMAT for magic 0 and 1, CORRUPT_MESSAGE for an invalid header.
    """
    try:
        header = BatchHeader(*_HEADER.unpack_from(buffer, position))
    except struct.error:
        raise _short_header(buffer, position) from None
    if header.magic != MAGIC:
        raise _bad_magic(header.magic)
    header.size_bytes += LOG_OVERHEAD
    if header.size_bytes < BATCH_HEADER_SIZE:
        raise KafkaError(
            ErrorCode.corrupt_message, f"batch length {header.size_bytes - LOG_OVERHEAD} is below a header's"
        )
    # A compacted batch may hold fewer records than its range of offsets, never more.
    if header.last_offset_delta < 0 or not 0 <= header.record_count <= header.last_offset_delta + 1:
        raise KafkaError(
            ErrorCode.corrupt_message,
            f"{header.record_count} records with last offset delta {header.last_offset_delta}",
        )
    return header


def _short_header(buffer: Buffer, position: int) -> KafkaError:
    view = memoryview(buffer).cast("B")[position:]
    if len(view) > _MAGIC_AT:
        magic = int.from_bytes(view[_MAGIC_AT : _MAGIC_AT + 1], "big", signed=True)
        if magic != MAGIC:
            return _bad_magic(magic)
    return KafkaError(ErrorCode.corrupt_message, f"{len(view)} bytes are too few for a batch header")


def _bad_magic(magic: int) -> KafkaError:
    if magic in (0, 1):
        return KafkaError(
            ErrorCode.unsupported_for_message_format, f"message format {magic} is not supported, only 2"
        )
    return KafkaError(ErrorCode.corrupt_message, f"unknown message format {magic}")


def batch_crc(batch: Buffer) -> int:
    """Compute the CRC32C for the header of exactly one batch. It covers the attributes and all that follows."""
    return crc32c(memoryview(batch)[CRC_START:])


def check_crc(batch: Buffer, header: BatchHeader) -> None:
    """Raise KafkaError(CORRUPT_MESSAGE) if the CRC is wrong. `batch` must be exactly one batch."""
    actual = batch_crc(batch)
    if actual != header.crc:
        raise KafkaError(
            ErrorCode.corrupt_message, f"batch CRC is {actual:#010x}, its header says {header.crc:#010x}"
        )


def validate_produced(
    records: Buffer | None,
    *,
    allow_zstd: bool = True,
    max_bytes: int = 1 << 31,
    before_crc: Callable[[BatchHeader], None] | None = None,
) -> BatchHeader:
    """Check the header and the CRC of a produced batch. `wire.records.validation` goes on to check the records.

    Args:
        records: The `records` field of one partition in a Produce request. It must hold exactly one batch.
        allow_zstd: False for Produce versions below 7.
        max_bytes: The topic's `max.message.bytes`.
        before_crc: Called before the first step whose cost grows with the batch. It may raise to prevent that step.

    Raises:
        KafkaError: CORRUPT_MESSAGE (truncated, wrong CRC), MESSAGE_TOO_LARGE, UNSUPPORTED_COMPRESSION_TYPE,
            UNSUPPORTED_FOR_MESSAGE_FORMAT (magic 0 or 1), or INVALID_RECORD for any other inconsistency.
    """
    view = memoryview(records or b"")
    size = len(view)
    if size == 0:
        raise _invalid("no record batch")
    header = parse_header(view)
    attributes, producer_id, record_count = header.attributes, header.producer_id, header.record_count
    if header.size_bytes != size:
        if header.size_bytes > size:
            raise KafkaError(
                ErrorCode.corrupt_message, f"batch of {header.size_bytes} bytes cut off at {size}"
            )
        raise _invalid("a partition's records must be exactly one batch")
    if size > max_bytes:
        raise KafkaError(
            ErrorCode.message_too_large, f"a batch of {size} bytes; max.message.bytes is {max_bytes}"
        )
    if before_crc is not None:
        before_crc(header)
    check_crc(view, header)
    if header.base_offset != 0:
        raise _invalid(f"the base offset of a produced batch must be 0, not {header.base_offset}")
    if record_count <= 0 or record_count != header.last_offset_delta + 1:
        raise _invalid(f"{record_count} records with last offset delta {header.last_offset_delta}")
    if attributes & CONTROL_BIT:
        raise _invalid("clients may not write control records")
    if producer_id >= 0:
        if header.producer_epoch < 0 or header.base_sequence < 0:
            raise _invalid(
                f"producer {producer_id} with epoch {header.producer_epoch}, sequence {header.base_sequence}"
            )
    elif attributes & TRANSACTIONAL_BIT or producer_id != NO_PRODUCER_ID:
        raise _invalid(f"producer id {producer_id} in a batch that needs a valid one or none")
    compression = attributes & COMPRESSION_MASK
    if compression > COMPRESSION_ZSTD or (compression == COMPRESSION_ZSTD and not allow_zstd):
        raise KafkaError(ErrorCode.unsupported_compression_type, f"compression type {compression}")
    return header


def _invalid(message: str) -> KafkaError:
    return KafkaError(ErrorCode.invalid_record, message)


def assign(batch: Buffer, base_offset: int, leader_epoch: int) -> tuple[bytes, bytes | memoryview]:
    """Set a batch's base offset and leader epoch. The CRC does not cover these fields.

    Returns the new first 16 bytes and the rest. The rest is a view.
    """
    data = memoryview(batch)
    return _PREFIX.pack(base_offset, len(data) - LOG_OVERHEAD, leader_epoch), data[_MAGIC_AT:]


def rewrite_batch(header: BatchHeader, records: Buffer, *, attributes: int, max_timestamp: int) -> bytes:
    """Return the batch of `header` with another records section, attributes and max timestamp, and a new CRC."""
    return pack_batch(
        records,
        record_count=header.record_count,
        base_offset=header.base_offset,
        leader_epoch=header.leader_epoch,
        attributes=attributes,
        last_offset_delta=header.last_offset_delta,
        base_timestamp=header.base_timestamp,
        max_timestamp=max_timestamp,
        producer_id=header.producer_id,
        producer_epoch=header.producer_epoch,
        base_sequence=header.base_sequence,
    )


def pack_batch(records: Buffer, **header: int) -> bytes:
    """One batch of already encoded (and compressed) records, with its CRC. `header` is as for `pack_header`."""
    return b"".join((pack_header(records, **header), records))


def pack_header(
    records: Buffer,
    *,
    record_count: int,
    base_offset: int = 0,
    leader_epoch: int = -1,
    attributes: int = 0,
    last_offset_delta: int,
    base_timestamp: int,
    max_timestamp: int,
    producer_id: int = NO_PRODUCER_ID,
    producer_epoch: int = NO_PRODUCER_EPOCH,
    base_sequence: int = NO_SEQUENCE,
) -> bytes:
    """Return only the header for these records, so that the caller can send them without a copy."""
    head = bytearray(BATCH_HEADER_SIZE)
    _HEADER.pack_into(
        head,
        0,
        base_offset,
        BATCH_HEADER_SIZE + memoryview(records).nbytes - LOG_OVERHEAD,
        leader_epoch,
        MAGIC,
        0,
        attributes,
        last_offset_delta,
        base_timestamp,
        max_timestamp,
        producer_id,
        producer_epoch,
        base_sequence,
        record_count,
    )
    _CRC.pack_into(head, CRC_START - _CRC.size, crc32c(records, crc32c(memoryview(head)[CRC_START:])))
    return bytes(head)


def control_batch(
    offset: int, leader_epoch: int, producer_id: int, producer_epoch: int, timestamp: int
) -> bytes:
    """A batch of one ABORT control record, at `offset`; `timestamp` in milliseconds.

    A read_committed Fetch response that would end on aborted batches ends on this batch instead, so that the
    consumer's position moves past them.
    """
    return pack_batch(
        _ABORT_RECORD,
        record_count=1,
        base_offset=offset,
        leader_epoch=leader_epoch,
        attributes=TRANSACTIONAL_BIT | CONTROL_BIT,
        last_offset_delta=0,
        base_timestamp=timestamp,
        max_timestamp=timestamp,
        producer_id=producer_id,
        producer_epoch=producer_epoch,
    )
