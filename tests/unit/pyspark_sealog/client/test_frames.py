"""Compares the hand-written Produce and Fetch codecs with the generated schemas."""

import struct

import pytest

from pyspark_sealog.client.frames import (
    FETCH_VERSION,
    PRODUCE_VERSION,
    decode_fetch_response,
    encode_produce_request,
)
from wire import codec
from wire.apis import ApiKey
from wire.errors import ErrorCode


def test_a_produce_request_equals_the_generated_encoding() -> None:
    batches = [
        ("a", 0, (b"head", b"x" * 300)),
        ("a", 7, (b"h", memoryview(b""))),
        ("b\u00e9", 1, (b"", b"yz")),
    ]
    entity = codec.build_request(
        ApiKey.PRODUCE,
        PRODUCE_VERSION,
        None,
        transactional_id="t",
        acks=-1,
        timeout=30_000,
        topic_data=[
            {
                "name": "a",
                "partition_data": [
                    {"index": 0, "records": b"head" + b"x" * 300},
                    {"index": 7, "records": b"h"},
                ],
            },
            {"name": "b\u00e9", "partition_data": [{"index": 1, "records": b"yz"}]},
        ],
    )
    expected = codec.encode_request(ApiKey.PRODUCE, PRODUCE_VERSION, 5, "client", entity)
    assert b"".join(encode_produce_request(5, "client", "t", 30_000, batches)) == expected


def response(
    error: ErrorCode = ErrorCode.none, records: bytes | None = b"r" * 500, aborted: int = 0
) -> memoryview:
    partition = {
        "partition_index": 3,
        "error_code": error,
        "high_watermark": 9,
        "last_stable_offset": 9,
        "log_start_offset": 0,
        "aborted_transactions": [{"producer_id": n, "first_offset": n} for n in range(aborted)],
        "preferred_read_replica": -1,
        "records": records,
    }
    frame = codec.respond(
        ApiKey.FETCH,
        FETCH_VERSION,
        5,
        throttle_time=0,
        error_code=ErrorCode.none,
        session_id=0,
        responses=[{"topic": "a topic", "partitions": [partition]}],
    )
    return memoryview(frame)[4:]


@pytest.mark.parametrize("aborted", [0, 3])
def test_a_generated_fetch_response_is_decoded(aborted: int) -> None:
    assert decode_fetch_response(response(aborted=aborted)) == (ErrorCode.none, b"r" * 500)
    assert decode_fetch_response(response(records=None)) == (ErrorCode.none, b"")
    error, records = decode_fetch_response(response(ErrorCode.offset_out_of_range, b""))
    assert (error, bytes(records)) == (ErrorCode.offset_out_of_range, b"")


def test_a_truncated_response_is_an_error_and_never_loses_records() -> None:
    frame = response(aborted=1, records=b"r" * 20)
    whole = decode_fetch_response(frame)
    assert struct.unpack_from(">i", frame) == (5,)
    for size in range(4, len(frame)):
        try:
            assert decode_fetch_response(frame[:size]) == whole, "only bytes after the records are missing"
        except OSError:
            assert size < len(frame)
