# cython: boundscheck=True, wraparound=False
"""Encodes the entry of a batch. `storage.segment.format` describes the layout.

This module is compiled where a C compiler exists (`wire.native`).
"""

from __future__ import annotations

from typing import Any, Final

import cython
from crc32c import crc32c
from typing_extensions import Buffer

from storage.segment.format import BATCH_PREFIX_BYTES, ENTRY_HEADER_BYTES, ENTRY_MAGIC, GUARDED_BYTES
from wire.records.batch import LOG_OVERHEAD

ASSIGNED_BYTES: Final = 16
"""The size of the batch prefix that is rewritten when offsets are assigned."""
JOIN_BELOW_BYTES: Final = 4096
"""Copying a buffer that is smaller than this is cheaper than a view of it, or than its place in an I/O vector."""

_BATCH_AT = cython.declare(cython.Py_ssize_t, ENTRY_HEADER_BYTES)
_PREFIX_BYTES = cython.declare(cython.Py_ssize_t, BATCH_PREFIX_BYTES)
_LOG_OVERHEAD = cython.declare(cython.Py_ssize_t, LOG_OVERHEAD)


@cython.final
@cython.cclass
class EntryFramer:
    """Frames the entries of one log. It reuses a buffer, so only one thread may use it."""

    _guarded: bytearray
    _after_crc: Any

    def __init__(self) -> None:
        self._guarded = bytearray(GUARDED_BYTES)
        self._after_crc = memoryview(self._guarded)[4:]
        _put(self._guarded, 4, 2, ENTRY_MAGIC)

    def frame(
        self,
        salt: cython.uint,
        position: cython.uint,
        claim: cython.uint,
        term: cython.uint,
        partition: cython.uint,
        txn_seq: cython.ulonglong,
        base_offset: cython.ulonglong,
        batch: Buffer,
    ) -> tuple[bytes, Buffer]:
        """Return the entry in two parts. The batch in it has `base_offset`, and `term` as its leader epoch.

        Args:
            claim: The durable position to record.
        """
        prefix: bytes
        rest: Any
        if type(batch) is bytes and len(batch) < JOIN_BELOW_BYTES:
            prefix = batch
            rest = prefix[_PREFIX_BYTES:]
        else:
            view = memoryview(batch)
            prefix, rest = view[:_PREFIX_BYTES].tobytes(), view[_PREFIX_BYTES:]
        size: cython.Py_ssize_t = _PREFIX_BYTES + len(rest)
        guarded: bytearray = self._guarded
        _put(guarded, 8, 4, size)
        _put(guarded, 12, 4, partition)
        _put(guarded, 16, 4, term)
        _put(guarded, 20, 8, txn_seq)
        _put(guarded, 28, 4, claim)
        _put(guarded, _BATCH_AT, 8, base_offset)
        _put(guarded, _BATCH_AT + 8, 4, size - _LOG_OVERHEAD)
        _put(guarded, _BATCH_AT + 12, 4, term)
        at: cython.Py_ssize_t
        for at in range(ASSIGNED_BYTES, _PREFIX_BYTES):
            byte: cython.uchar = prefix[at]
            guarded[_BATCH_AT + at] = byte
        _put(guarded, 0, 4, crc32c(self._after_crc, salt ^ position))
        return bytes(guarded), rest


@cython.cfunc
def _put(
    target: bytearray, start: cython.Py_ssize_t, size: cython.Py_ssize_t, value: cython.ulonglong
) -> cython.int:
    """Write a big-endian unsigned integer of `size` bytes."""
    at: cython.Py_ssize_t
    for at in range(start + size - 1, start - 1, -1):
        byte: cython.uchar = value & 0xFF
        target[at] = byte
        value >>= 8
    return 0
