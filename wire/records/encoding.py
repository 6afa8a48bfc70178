"""Decoding a batch into `Record` objects, and building a batch from them. Used by compaction, tools and tests.

Source: Kafka's DefaultRecord (layout); KIP-31 (relative offsets), KIP-110 (zstd).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from typing_extensions import Buffer

from wire.errors import ErrorCode, KafkaError
from wire.records.batch import (
    BATCH_HEADER_SIZE,
    COMPRESSION_MASK,
    COMPRESSION_NONE,
    NO_PRODUCER_EPOCH,
    NO_PRODUCER_ID,
    NO_SEQUENCE,
    NO_TIMESTAMP,
    BatchHeader,
    check_crc,
    pack_batch,
    parse_header,
)
from wire.records.compression import compress, decompress_view
from wire.records.cost import MAX_DECOMPRESSED_BYTES
from wire.records.walker import MalformedRecordError, RecordWalker

DEFAULT_MAX_BYTES: Final = MAX_DECOMPRESSED_BYTES

Headers = Sequence[tuple[str, bytes | None]]


class Record(NamedTuple):
    """One record. `timestamp` in milliseconds, `offset` absolute; both may be left out when building."""

    key: bytes | None
    value: bytes | None
    headers: Headers = ()
    timestamp: int = NO_TIMESTAMP
    offset: int = -1


def iterate_records(
    batch: Buffer, *, max_bytes: int = DEFAULT_MAX_BYTES, verify_crc: bool = False
) -> Iterator[Record]:
    """Decode the records of the first batch in `batch`, in offset order.

    Args:
        batch: The batch. Bytes after it are ignored.
        max_bytes: The limit for the decompressed records.
        verify_crc: Whether to check the CRC first.

    Raises:
        KafkaError: CORRUPT_MESSAGE, at the call or when the iteration reaches a record that is malformed or whose
            offset does not increase within the batch's range.
    """
    header = parse_header(batch)
    view = memoryview(batch).cast("B")
    if len(view) < header.size_bytes:
        raise _corrupt(f"batch of {header.size_bytes} bytes cut off at {len(view)}")
    view = view[: header.size_bytes]
    if verify_crc:
        check_crc(view, header)
    return _iterate(header, decompress_view(header.compression, view[BATCH_HEADER_SIZE:], max_bytes))


def _iterate(header: BatchHeader, records: bytes | memoryview) -> Iterator[Record]:
    walker = RecordWalker(records, header.record_count, header.base_timestamp)
    append_time = header.has_log_append_time
    previous = -1
    try:
        while walker.advance():
            delta = walker.offset_delta
            if not previous < delta <= header.last_offset_delta:
                raise MalformedRecordError(
                    f"offset delta {delta} is outside {previous + 1}..{header.last_offset_delta}"
                )
            previous = delta
            key, value, headers = walker.content()
            timestamp = header.max_timestamp if append_time else walker.timestamp
            yield Record(key, value, headers, timestamp, header.base_offset + delta)
    except MalformedRecordError as error:
        raise _corrupt(
            f"record {walker.index} of the batch at offset {header.base_offset}: {error}"
        ) from None


def write_varint(out: bytearray, value: int) -> None:
    """Append a zigzag varint; `value` within 64 bits."""
    encoded = (value << 1) ^ (value >> 63)
    while encoded > 0x7F:
        out.append(encoded & 0x7F | 0x80)
        encoded >>= 7
    out.append(encoded)


def build_batch(
    records: Iterable[Record],
    *,
    compression: int = COMPRESSION_NONE,
    base_offset: int = 0,
    leader_epoch: int = -1,
    attributes: int = 0,
    producer_id: int = NO_PRODUCER_ID,
    producer_epoch: int = NO_PRODUCER_EPOCH,
    base_sequence: int = NO_SEQUENCE,
    keep_offsets: bool = False,
    last_offset: int | None = None,
) -> bytes:
    """One batch of these records, as a producer (or compaction) would write it.

    Records get successive offsets from `base_offset` on; with `keep_offsets` their own, which must increase.
    `last_offset` sets the end of the batch's range where it lies above the last record's (compaction).
    `attributes` adds bits such as TRANSACTIONAL_BIT; the compression's are set from `compression`.
    """
    out = bytearray()
    count = 0
    delta = -1
    base_timestamp = max_timestamp = NO_TIMESTAMP
    for record in records:
        if count == 0:
            base_timestamp = max_timestamp = record.timestamp
        max_timestamp = max(max_timestamp, record.timestamp)
        previous, delta = delta, record.offset - base_offset if keep_offsets else count
        if delta <= previous:
            raise ValueError(f"offset {record.offset} does not follow {base_offset + previous}")
        _encode_record(out, record, record.timestamp - base_timestamp, delta)
        count += 1
    return pack_batch(
        bytes(out) if compression == COMPRESSION_NONE else compress(compression, bytes(out)),
        record_count=count,
        base_offset=base_offset,
        leader_epoch=leader_epoch,
        attributes=(attributes & ~COMPRESSION_MASK) | compression,
        last_offset_delta=max(delta, 0) if last_offset is None else last_offset - base_offset,
        base_timestamp=base_timestamp,
        max_timestamp=max_timestamp,
        producer_id=producer_id,
        producer_epoch=producer_epoch,
        base_sequence=base_sequence,
    )


def _encode_record(out: bytearray, record: Record, timestamp_delta: int, offset_delta: int) -> None:
    body = bytearray(1)
    write_varint(body, timestamp_delta)
    write_varint(body, offset_delta)
    _write_bytes(body, record.key)
    _write_bytes(body, record.value)
    write_varint(body, len(record.headers))
    for name, value in record.headers:
        _write_bytes(body, name.encode("utf-8", "surrogateescape"))
        _write_bytes(body, value)
    write_varint(out, len(body))
    out += body


def _write_bytes(out: bytearray, value: bytes | None) -> None:
    if value is None:
        write_varint(out, -1)
        return
    write_varint(out, len(value))
    out += value


def _corrupt(message: str) -> KafkaError:
    return KafkaError(ErrorCode.corrupt_message, message)
