"""Vectorized encoding and decoding of zigzag varints."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from wire.errors import ErrorCode, KafkaError

Bytes = NDArray[np.uint8]
Ints = NDArray[np.int64]


def read_varints(data: Bytes, at: Ints) -> tuple[Ints, Ints]:
    """Decode one varint at each position in `at`.

    Returns:
        The values, and the position after each varint. For a truncated varint that position is beyond `data`.

    Raises:
        KafkaError: CORRUPT_MESSAGE if a varint is longer than 64 bits.
    """
    first = data.take(at, mode="clip")
    at = at + 1
    if first.max(initial=0) < 0x80:
        return _unzigzag(first.view(np.int8)), at
    # Two bytes are common, and narrow arithmetic on all values is cheaper than selecting those that need it.
    has_second = first >> 7
    second = data.take(at, mode="clip") * has_second
    at += has_second
    short = (first & 0x7F) | (second & 0x7F).astype(np.int16) << 7
    if second.max() < 0x80:
        return _unzigzag(short), at
    values = short.astype(np.uint64)
    unfinished = np.flatnonzero(second > 0x7F)
    shift = 14
    while len(unfinished):
        if shift > 63:
            raise KafkaError(ErrorCode.corrupt_message, "a varint is longer than 64 bits")
        byte = data.take(at[unfinished], mode="clip")
        values[unfinished] |= (byte & 0x7F).astype(np.uint64) << np.uint64(shift)
        at[unfinished] += 1
        unfinished = unfinished[(byte & 0x80) != 0]
        shift += 7
    return (values >> np.uint64(1)).view(np.int64) ^ -(values & np.uint64(1)).view(np.int64), at


def _unzigzag(values: NDArray[np.signedinteger[Any]]) -> Ints:
    return ((values >> 1) ^ -(values & 1)).astype(np.int64)


def varint_table(values: NDArray[Any]) -> tuple[Bytes, NDArray[np.bool_]]:
    """Encode each value as one row of a byte table, and return the table with a mask of its used cells.

    `table[mask]` is the concatenation of all varints. Join tables column-wise first to interleave several fields.
    """
    signed = np.asarray(values, dtype=np.int64)
    left = ((signed << 1) ^ (signed >> 63)).view(np.uint64)
    columns: list[Bytes] = []
    used = [np.ones(len(signed), dtype=np.bool_)]
    while True:
        more = left > 0x7F
        columns.append(((left & np.uint64(0x7F)) | (more.astype(np.uint64) << np.uint64(7))).astype(np.uint8))
        if not more.any():
            return np.stack(columns, axis=1), np.stack(used, axis=1)
        used.append(more)
        left = left >> np.uint64(7)
