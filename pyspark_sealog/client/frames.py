"""Hand-written codecs for ProduceRequest v12 and FetchResponse v12, which avoid copying record data.

Tests check that the bytes equal those of the generated schemas in `wire.codec`.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from itertools import groupby
from typing import Final, NamedTuple

from typing_extensions import Buffer

from wire.apis import ApiKey
from wire.errors import ErrorCode
from wire.packing import (
    VarintTooLong,
    pack_array_length,
    pack_string,
    pack_unsigned_varint,
    read_unsigned_varint,
)

PRODUCE_VERSION: Final = 12
FETCH_VERSION: Final = 12

_REQUEST: Final = struct.Struct(">hhi")
_ACKS: Final = struct.Struct(">hi")
_INT32: Final = struct.Struct(">i")
_FETCH_RESPONSE: Final = struct.Struct(">ihi")
_PARTITION: Final = struct.Struct(">ihqqq")
_ABORTED_BYTES: Final = 17
"""The size of one aborted transaction: producer id, first offset, and an empty tag section."""

Pieces = Sequence[Buffer]


def encode_produce_request(
    correlation_id: int,
    client_id: str,
    transactional_id: str,
    timeout_ms: int,
    batches: Sequence[tuple[str, int, Pieces]],
) -> list[Buffer]:
    """Encode a request with acks=all as a list of buffers, including the length prefix.

    Args:
        correlation_id: For the request header.
        client_id: For the request header.
        transactional_id: The producer's transactional id.
        timeout_ms: How long the broker may wait for replication.
        batches: (topic, partition, the buffers of one record batch), sorted by topic.
    """
    out: list[Buffer] = []
    head = bytearray(_REQUEST.pack(ApiKey.PRODUCE, PRODUCE_VERSION, correlation_id))
    head += pack_string(client_id, False) + b"\0"
    head += pack_string(transactional_id, True) + _ACKS.pack(-1, timeout_ms)
    topics = [(topic, list(of_topic)) for topic, of_topic in groupby(batches, key=lambda batch: batch[0])]
    head += pack_array_length(len(topics), True)
    for topic, of_topic in topics:
        head += pack_string(topic, True) + pack_array_length(len(of_topic), True)
        for _, partition, pieces in of_topic:
            size = sum(memoryview(piece).nbytes for piece in pieces)
            head += _INT32.pack(partition) + pack_unsigned_varint(size + 1)
            out += (bytes(head), *pieces)
            head = bytearray(b"\0")  # The partition's empty tag section.
        head += b"\0"
    out.append(bytes(head + b"\0"))
    return [_INT32.pack(sum(memoryview(piece).nbytes for piece in out)), *out]


class FetchResult(NamedTuple):
    """The only partition of a Fetch response. `records` is a view into the frame."""

    error: ErrorCode
    records: memoryview


def decode_fetch_response(frame: memoryview) -> FetchResult:
    """Decode the response to a Fetch for one partition.

    Raises:
        OSError: The frame is truncated or malformed. Callers treat that like a broken connection.
    """
    try:
        return _decode_fetch_response(frame)
    except (struct.error, IndexError, VarintTooLong, ValueError) as error:
        raise OSError(f"malformed Fetch response: {error}") from None


def _decode_fetch_response(frame: memoryview) -> FetchResult:
    position = _skip_tags(frame, 4)
    _, error, _ = _FETCH_RESPONSE.unpack_from(frame, position)
    topics, position = read_unsigned_varint(frame, position + _FETCH_RESPONSE.size)
    if error:
        return FetchResult(ErrorCode(error), frame[:0])
    size, position = read_unsigned_varint(frame, position)
    partitions, position = read_unsigned_varint(frame, position + size - 1)
    if (topics, partitions) != (2, 2):
        raise ValueError("expected exactly one partition")
    _, error, *_ = _PARTITION.unpack_from(frame, position)
    aborted, position = read_unsigned_varint(frame, position + _PARTITION.size)
    position += max(aborted - 1, 0) * _ABORTED_BYTES + _INT32.size
    size, position = read_unsigned_varint(frame, position)
    records = frame[position : position + max(size - 1, 0)]
    if len(records) != max(size - 1, 0):
        raise ValueError("the records are truncated")
    return FetchResult(ErrorCode(error), records)


def _skip_tags(frame: memoryview, position: int) -> int:
    count, position = read_unsigned_varint(frame, position)
    for _ in range(count):
        _, position = read_unsigned_varint(frame, position)
        size, position = read_unsigned_varint(frame, position)
        position += size
    return position
