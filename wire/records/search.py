"""Look-ups by timestamp inside one stored batch, without decoding keys or values."""

from __future__ import annotations

from typing import Final, NamedTuple

from wire.errors import ErrorCode, KafkaError
from wire.records.batch import BATCH_HEADER_SIZE, COMPRESSION_NONE, NO_TIMESTAMP, BatchHeader, parse_header
from wire.records.cost import Meter, decompress_metered
from wire.records.walker import MalformedRecordError, RecordWalker

_INT64_MIN: Final = -(1 << 63)
_INT64_MAX: Final = (1 << 63) - 1


class TimedOffset(NamedTuple):
    """A record's offset and its timestamp in milliseconds."""

    offset: int
    timestamp: int


def first_at_or_after(
    batch: memoryview, timestamp_ms: int, first_offset: int, meter: Meter | None = None
) -> TimedOffset | None:
    """Find the first record from `first_offset` on whose timestamp is at least `timestamp_ms`.

    Raises:
        KafkaError: CORRUPT_MESSAGE.
        TooExpensiveError: `meter` is given and the batch is too large for the event loop.
    """
    header = parse_header(batch)
    if not header.has_log_append_time:
        walker, found = _walk(batch, header, timestamp_ms, first_offset, meter)
        return TimedOffset(header.base_offset + walker.offset_delta, walker.timestamp) if found else None
    if header.max_timestamp < timestamp_ms:
        return None
    walker, found = _walk(batch, header, _INT64_MIN, first_offset, meter)
    return TimedOffset(header.base_offset + walker.offset_delta, header.max_timestamp) if found else None


def with_max_timestamp(
    batch: memoryview, first_offset: int, meter: Meter | None = None
) -> TimedOffset | None:
    """Find the first record with the largest timestamp from `first_offset` on.

    Raises as `first_at_or_after`.
    """
    header = parse_header(batch)
    if header.has_log_append_time:
        return first_at_or_after(batch, header.max_timestamp, first_offset, meter)
    walker, _ = _walk(batch, header, _INT64_MAX, first_offset, meter)
    if walker.max_timestamp_delta < 0:  # no record has a timestamp
        first = first_at_or_after(batch, _INT64_MIN, first_offset, meter)
        return first and TimedOffset(first.offset, NO_TIMESTAMP)
    return TimedOffset(header.base_offset + walker.max_timestamp_delta, walker.max_timestamp)


def _walk(
    batch: memoryview, header: BatchHeader, timestamp_ms: int, first_offset: int, meter: Meter | None
) -> tuple[RecordWalker, bool]:
    if meter is not None:
        meter.charge_reading(header)
    records: bytes | memoryview = batch[BATCH_HEADER_SIZE : header.size_bytes]
    if header.compression != COMPRESSION_NONE:
        records = decompress_metered(header.compression, memoryview(records), meter)
    walker = RecordWalker(records, header.record_count, header.base_timestamp)
    try:
        return walker, walker.find_timestamp(timestamp_ms, max(0, first_offset - header.base_offset))
    except MalformedRecordError as error:
        message = f"record {walker.index} of the batch at offset {header.base_offset}: {error}"
        raise KafkaError(ErrorCode.corrupt_message, message) from None
