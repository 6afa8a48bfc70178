"""`validate_batch`: what it rejects, what it rewrites, and what it leaves to a worker thread."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

import lz4.frame
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.raw.batches import batch_of, record
from tests.support.record_checks import NOW_MS, RULES, check_validation
from wire.errors import ErrorCode, KafkaError
from wire.records.batch import (
    BATCH_HEADER_SIZE,
    COMPRESSION_GZIP,
    COMPRESSION_LZ4,
    COMPRESSION_SNAPPY,
    COMPRESSION_ZSTD,
    LOG_APPEND_TIME_BIT,
    TRANSACTIONAL_BIT,
    parse_header,
    rewrite_batch,
)
from wire.records.compression import CODECS, compress
from wire.records.cost import MAX_DECOMPRESSED_BYTES, Meter, TooExpensiveError
from wire.records.encoding import Record, build_batch, iterate_records
from wire.records.validation import MAX_RECORD_ERRORS, RejectedRecordsError, validate_batch

BYTES = st.none() | st.binary(max_size=50)
HEADERS = st.lists(st.tuples(st.text(max_size=8), BYTES), max_size=3).map(tuple)
RECORDS = st.lists(st.builds(Record, BYTES, BYTES, HEADERS, st.integers(-5, NOW_MS)), min_size=1, max_size=8)
COMPRESSED = [codec for codec in CODECS.values() if codec]
ONE = record(0, b"k", b"v")


def validate(batch: bytes, meter: Meter | None = None, **rules: Any) -> bytes:
    header, stored = validate_batch(batch, replace(RULES, **rules), NOW_MS, True, meter)
    assert header == parse_header(stored)
    return stored


def rejection(batch: bytes, **rules: Any) -> KafkaError:
    with pytest.raises(KafkaError) as caught:
        validate(batch, **rules)
    return caught.value


def stamped(*timestamps: int, key: bytes | None = b"k") -> bytes:
    return build_batch([Record(key, b"v", timestamp=timestamp) for timestamp in timestamps])


@given(RECORDS, st.sampled_from(list(CODECS.values())), st.sampled_from([*CODECS, "producer"]))
def test_a_batch_is_stored_in_the_codec_of_the_topic(records: list[Record], source: int, name: str) -> None:
    identity = {"producer_id": 7, "producer_epoch": 1, "base_sequence": 5, "attributes": TRANSACTIONAL_BIT}
    batch = build_batch(records, compression=source, **identity)
    stored = validate(batch, Meter(), compression_type=name)
    header = parse_header(stored)
    assert header.compression == CODECS.get(name, source)
    assert (header.producer_id, header.producer_epoch, header.base_sequence) == (7, 1, 5)
    assert header.is_transactional
    assert list(iterate_records(stored, verify_crc=True)) == list(iterate_records(batch))
    assert validate(stored) is stored, "a correct batch is not copied"
    check_validation(batch)


@pytest.mark.parametrize(("name", "fast", "slow"), [("gzip", 1, 9), ("lz4", 9, 17), ("zstd", -100, 19)])
def test_the_compression_level_takes_effect(name: str, fast: int, slow: int) -> None:
    words = [b"%x " % random.Random(number).getrandbits(40) for number in range(200)]
    batch = build_batch([Record(None, b"".join(random.Random(1).choices(words, k=3000)))])
    small, large = (validate(batch, compression_type=name, compression_level=one) for one in (slow, fast))
    assert len(small) < len(large)
    assert list(iterate_records(small)) == list(iterate_records(large))


def test_the_size_limit_applies_again_after_recompression() -> None:
    batch = build_batch([Record(None, bytes(2000))], compression=COMPRESSION_ZSTD)
    assert validate(batch, max_message_bytes=1000) is batch
    error = rejection(batch, max_message_bytes=1000, compression_type="uncompressed")
    assert error.code is ErrorCode.message_too_large


@pytest.mark.parametrize("claimed", [-1, 0, NOW_MS - 2, NOW_MS + 10**10])
@pytest.mark.parametrize("codec", [0, COMPRESSION_ZSTD])
def test_the_max_timestamp_comes_from_the_records(claimed: int, codec: int) -> None:
    honest = build_batch([Record(None, b"v", timestamp=NOW_MS - age) for age in (5, 1, 3)], compression=codec)
    lying = rewrite_batch(
        parse_header(honest), honest[BATCH_HEADER_SIZE:], attributes=codec, max_timestamp=claimed
    )
    assert validate(lying) == honest


def test_every_timestamp_is_checked_whatever_the_header_says() -> None:
    honest = stamped(NOW_MS - 11, NOW_MS - 10, -1, NOW_MS + 20, NOW_MS + 21)
    lying = rewrite_batch(
        parse_header(honest), honest[BATCH_HEADER_SIZE:], attributes=0, max_timestamp=NOW_MS
    )
    error = rejection(lying, timestamp_before_max_ms=10, timestamp_after_max_ms=20)
    assert isinstance(error, RejectedRecordsError)
    assert (error.code, [index for index, _ in error.record_errors]) == (ErrorCode.invalid_timestamp, [0, 4])


def test_a_bad_timestamp_decides_the_code_when_keys_are_missing_too() -> None:
    batch = build_batch([Record(None, b"v", timestamp=NOW_MS), Record(b"", b"v", timestamp=2 * NOW_MS)])
    assert rejection(batch, keyed=True).code is ErrorCode.invalid_timestamp


def test_log_append_time_replaces_any_timestamps() -> None:
    stored = validate(stamped(0, 2 * NOW_MS), append_time=True, timestamp_before_max_ms=0)
    assert [one.timestamp for one in iterate_records(stored, verify_crc=True)] == [NOW_MS] * 2


def test_record_errors_are_limited() -> None:
    error = rejection(stamped(*[NOW_MS] * (MAX_RECORD_ERRORS + 1), key=None), keyed=True)
    assert isinstance(error, RejectedRecordsError)
    assert len(error.record_errors) == MAX_RECORD_ERRORS


@pytest.mark.parametrize("deltas", [(0, 0, 0), (2, 1, 0), (0, 1, 7), (-1, 0, 1)])
def test_wrong_offset_deltas_are_rejected(deltas: tuple[int, ...]) -> None:
    records = b"".join(record(delta, None, b"v") for delta in deltas)
    for codec in (0, COMPRESSION_GZIP):
        assert (
            rejection(batch_of(compress(codec, records), 3, attributes=codec)).code
            is ErrorCode.invalid_record
        )


def test_a_log_append_time_flag_from_the_producer_is_cleared_or_rejected_as_in_kafka() -> None:
    flagged = batch_of(ONE, 1, attributes=LOG_APPEND_TIME_BIT)
    assert validate(flagged) == batch_of(ONE, 1)
    assert rejection(flagged, append_time=True).code is ErrorCode.invalid_timestamp


@pytest.mark.parametrize("codec", COMPRESSED)
def test_damaged_compressed_data_is_rejected_for_good(codec: int) -> None:
    packed = compress(codec, ONE)
    for body, count in [
        (ONE, 1),
        (b"", 1),
        (packed[:-1], 1),
        (packed + b"junk", 1),
        (packed, 2),
        (packed, 2**31 - 1),
    ]:
        assert rejection(batch_of(body, count, attributes=codec)).code is ErrorCode.invalid_record


def test_lz4_that_the_java_client_cannot_read_is_rejected() -> None:
    large = record(0, None, bytes(100_000))
    linked = lz4.frame.compress(large, block_linked=True)
    two_frames = compress(COMPRESSION_LZ4, ONE[:3]) + compress(COMPRESSION_LZ4, ONE[3:])
    for body in (linked, two_frames):
        assert rejection(batch_of(body, 1, attributes=COMPRESSION_LZ4)).code is ErrorCode.invalid_record
    for flag in ("store_size", "block_checksum", "content_checksum"):
        body = lz4.frame.compress(large, block_linked=False, **{"store_size": False, flag: True})
        validate(batch_of(body, 1, attributes=COMPRESSION_LZ4))


def test_a_decompression_bomb_is_too_large() -> None:
    frames = compress(COMPRESSION_ZSTD, bytes(1 << 20)) * ((MAX_DECOMPRESSED_BYTES >> 20) + 1)
    assert rejection(batch_of(frames, 1, attributes=COMPRESSION_ZSTD)).code is ErrorCode.message_too_large


def test_long_work_is_refused_on_the_event_loop() -> None:
    large = [Record(None, bytes(3 << 20))]
    empty_snappy_blocks = compress(COMPRESSION_SNAPPY, ONE) + b"\0\0\0\1\0" * 5000
    for batch, rules in [
        (build_batch(large), {}),
        *((build_batch(large, compression=codec), {}) for codec in COMPRESSED),
        (build_batch([Record(None, None)] * 20_000), {}),
        (batch_of(empty_snappy_blocks, 1, attributes=COMPRESSION_SNAPPY), {}),
        (build_batch([Record(None, bytes(500_000))]), {"compression_type": "gzip"}),
        (stamped(NOW_MS), {"compression_type": "zstd", "compression_level": 15}),
    ]:
        with pytest.raises(TooExpensiveError):
            validate(batch, Meter(), max_message_bytes=10 << 20, **rules)
        validate(batch, max_message_bytes=10 << 20, **rules)
