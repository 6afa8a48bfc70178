"""Validation of a produced batch, record by record, and the rewriting that a topic's settings require.

A batch that passes can be read by every consumer, and its header is true: the count, the offsets and the max
timestamp match the records. Follows Kafka's LogValidator (KIP-32, KIP-467, KIP-937); the differences are listed in
docs/reference/record-validation.md.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Protocol

from typing_extensions import Buffer

from wire.errors import ErrorCode, KafkaError
from wire.records.batch import (
    BATCH_HEADER_SIZE,
    COMPRESSION_LZ4,
    COMPRESSION_MASK,
    COMPRESSION_NONE,
    LOG_APPEND_TIME_BIT,
    NO_TIMESTAMP,
    BatchHeader,
    parse_header,
    rewrite_batch,
    validate_produced,
)
from wire.records.compression import CODECS, OutputLimitError, check_lz4_frame, compress
from wire.records.cost import (
    INLINE_DECOMPRESSED_BYTES,
    MAX_DECOMPRESSED_BYTES,
    RECORDS_PER_US,
    WALKED_BYTES_PER_US,
    Meter,
    TooExpensiveError,
    decompress_metered,
)
from wire.records.walker import MalformedRecordError, RecordWalker, accept_plain_batch

MAX_RECORD_ERRORS: Final = 1_000
"""Validation of a batch stops after this many rejected records."""

SHORTCUT_BYTES: Final = 32 << 10
"""Batches up to this size try `accept_plain_batch` first. For larger ones, the saving is negligible."""

_INT64_MIN: Final = -(1 << 63)
_INT64_MAX: Final = (1 << 63) - 1
_RECORD_ERROR_COST_US: Final = 4


class RecordRules(Protocol):
    """The topic settings that apply to a produced batch. Times are in milliseconds."""

    @property
    def max_message_bytes(self) -> int: ...
    @property
    def keyed(self) -> bool: ...
    @property
    def append_time(self) -> bool: ...
    @property
    def timestamp_before_max_ms(self) -> int: ...
    @property
    def timestamp_after_max_ms(self) -> int: ...
    @property
    def compression_type(self) -> str: ...
    @property
    def compression_level(self) -> int | None: ...


class RejectedRecordsError(KafkaError):
    """The records are malformed or break a rule of the topic, so the whole batch is rejected.

    Attributes:
        record_errors: The index in the batch and the reason, for each record that breaks a rule (KIP-467).
    """

    def __init__(self, code: ErrorCode, message: str, record_errors: Sequence[tuple[int, str]] = ()) -> None:
        super().__init__(code, message)
        self.record_errors: Final = record_errors


def validate_batch(
    batch: Buffer | None, rules: RecordRules, now_ms: int, allow_zstd: bool, meter: Meter | None = None
) -> tuple[BatchHeader, Buffer]:
    """Check the records of one partition in a Produce request.

    The function has no side effects, so it can run in a worker thread.

    Args:
        batch: The partition's `records` field.
        rules: The settings of the topic.
        now_ms: The broker's wall clock.
        allow_zstd: Whether the request version allows zstd (KIP-110).
        meter: Accounts for the work when the caller runs on the event loop.

    Returns:
        The batch to append and its header. It is `batch` itself unless something had to be rewritten.

    Raises:
        RejectedRecordsError: INVALID_TIMESTAMP if any timestamp is out of range. INVALID_RECORD for missing keys and
            for records that do not decompress or parse.
        KafkaError: MESSAGE_TOO_LARGE, and the errors of `validate_produced`.
        TooExpensiveError: `meter` is given and the batch is too large for the event loop.
    """
    if (
        type(batch) is bytes
        and len(batch) <= SHORTCUT_BYTES
        and not (rules.append_time or CODECS.get(rules.compression_type))
        and (header := accept_plain_batch(batch, rules, now_ms)) is not None
    ):
        if meter is not None:
            meter.spent_us += header.size_bytes // WALKED_BYTES_PER_US + header.record_count // RECORDS_PER_US
        return header, batch
    header = validate_produced(
        batch,
        allow_zstd=allow_zstd,
        max_bytes=rules.max_message_bytes,
        before_crc=None if meter is None else meter.charge_reading,
    )
    assert batch is not None
    source = header.attributes & COMPRESSION_MASK
    target = CODECS.get(rules.compression_type, source)
    stored = memoryview(batch)[BATCH_HEADER_SIZE:]
    records = stored if source == COMPRESSION_NONE else _decompress(source, stored, meter)
    walker = _check_records(records, header, rules, now_ms, meter)

    if header.attributes & LOG_APPEND_TIME_BIT and (
        rules.append_time or header.max_timestamp == NO_TIMESTAMP
    ):
        raise RejectedRecordsError(
            ErrorCode.invalid_timestamp, "a producer must not set the LogAppendTime flag"
        )

    attributes = header.attributes & ~(COMPRESSION_MASK | LOG_APPEND_TIME_BIT) | target
    max_timestamp = walker.max_timestamp
    if rules.append_time:
        attributes |= LOG_APPEND_TIME_BIT
        max_timestamp = now_ms
    if target == source:
        if attributes == header.attributes and max_timestamp == header.max_timestamp:
            return header, batch
        return _rewritten(header, stored, attributes, max_timestamp, rules)
    if target != COMPRESSION_NONE:
        level = rules.compression_level
        if meter is not None:
            meter.charge_compressing(target, level, len(records))
        records = compress(target, records, level)
    return _rewritten(header, records, attributes, max_timestamp, rules)


def _decompress(compression: int, data: memoryview, meter: Meter | None) -> bytes | memoryview:
    try:
        if compression == COMPRESSION_LZ4:
            check_lz4_frame(data, MAX_DECOMPRESSED_BYTES if meter is None else INLINE_DECOMPRESSED_BYTES)
        return decompress_metered(compression, data, meter)
    except OutputLimitError as error:
        if meter is not None:
            raise TooExpensiveError from None
        raise KafkaError(ErrorCode.message_too_large, error.message) from None
    except KafkaError as error:
        # The CRC matched, so the producer wrote these bytes. CORRUPT_MESSAGE would make it send them again.
        raise RejectedRecordsError(ErrorCode.invalid_record, error.message or "") from None


def _check_records(
    records: bytes | memoryview, header: BatchHeader, rules: RecordRules, now_ms: int, meter: Meter | None
) -> RecordWalker:
    """Walk all records and return the walker, which has reached the end."""
    earliest, latest = _INT64_MIN, _INT64_MAX
    if not rules.append_time:
        earliest = now_ms - rules.timestamp_before_max_ms
        if rules.timestamp_after_max_ms < _INT64_MAX - now_ms:
            latest = now_ms + rules.timestamp_after_max_ms
    walker = RecordWalker(records, header.record_count, header.base_timestamp)
    errors: list[tuple[int, str]] = []
    code = ErrorCode.invalid_record
    try:
        while len(errors) < MAX_RECORD_ERRORS and walker.find_violation(rules.keyed, earliest, latest):
            if rules.keyed and not walker.has_key:
                reason = "the topic is compacted (cleanup.policy), so every record needs a key"
            else:
                code = ErrorCode.invalid_timestamp
                setting = "before" if walker.timestamp < earliest else "after"
                reason = (
                    f"timestamp {walker.timestamp} is outside {earliest}..{latest} "
                    f"(message.timestamp.{setting}.max.ms)"
                )
            errors.append((walker.index, reason))
    except MalformedRecordError as error:
        message = f"record {walker.index} of {header.record_count} is malformed: {error}"
        raise RejectedRecordsError(ErrorCode.invalid_record, message) from None
    finally:
        if errors and meter is not None:
            meter.spent_us += len(errors) * _RECORD_ERROR_COST_US
    if errors:
        count = f"at least {len(errors)}" if len(errors) == MAX_RECORD_ERRORS else len(errors)
        index, reason = errors[0]
        message = f"{count} of {header.record_count} records were rejected, first record {index}: {reason}"
        raise RejectedRecordsError(code, message, errors)
    if not walker.is_sequential:
        # Kafka stores such a batch if it is uncompressed, and consumers then see wrong offsets.
        raise RejectedRecordsError(code, "the offset deltas of the records must be 0, 1, 2 and so on")
    return walker


def _rewritten(
    header: BatchHeader, records: bytes | memoryview, attributes: int, max_timestamp: int, rules: RecordRules
) -> tuple[BatchHeader, bytes]:
    size = BATCH_HEADER_SIZE + len(records)
    if size > rules.max_message_bytes:
        raise KafkaError(
            ErrorCode.message_too_large,
            f"the batch has {size} bytes with compression.type={rules.compression_type}; "
            f"max.message.bytes is {rules.max_message_bytes}",
        )
    batch = rewrite_batch(header, records, attributes=attributes, max_timestamp=max_timestamp)
    return parse_header(batch), batch
