# cython: boundscheck=True, wraparound=False
"""Encodes the header of a batch's entry. `storage.segment.format` describes the layout.

This module is compiled where a C compiler exists (`wire.native`).
"""

from __future__ import annotations

from typing import Any, Final

import cython
from crc32c import crc32c

from storage.segment.format import BATCH_PREFIX_BYTES, ENTRY_HEADER_BYTES, ENTRY_MAGIC

ASSIGNED_BYTES: Final = 16
"""The size of the batch prefix that is rewritten when offsets are assigned."""

_HEAD_AT = cython.declare(cython.Py_ssize_t, ENTRY_HEADER_BYTES)
_HEAD_BYTES = cython.declare(cython.Py_ssize_t, ASSIGNED_BYTES)
_REST_GUARDED: Final = slice(BATCH_PREFIX_BYTES - ASSIGNED_BYTES)


@cython.final
@cython.cclass
class EntryFramer:
    """Frames the entries of one log. It reuses a buffer, so only one thread may use it."""

    _entry: bytearray
    _after_crc: Any

    def __init__(self) -> None:
        self._entry = bytearray(ENTRY_HEADER_BYTES + ASSIGNED_BYTES)
        self._after_crc = memoryview(self._entry)[4:]
        _put(self._entry, 4, 2, ENTRY_MAGIC)

    def frame(
        self,
        salt: cython.uint,
        position: cython.uint,
        claim: cython.uint,
        term: cython.uint,
        partition: cython.uint,
        txn_seq: cython.ulonglong,
        head: bytes,
        rest: bytes | memoryview,
    ) -> bytes:
        """Return the entry header followed by `head`. The entry is complete with `rest` after that.

        Args:
            claim: The durable position to record.
            head: The first `ASSIGNED_BYTES` of the record batch.
            rest: Its other bytes.
        """
        entry: bytearray = self._entry
        _put(entry, 8, 4, _HEAD_BYTES + len(rest))
        _put(entry, 12, 4, partition)
        _put(entry, 16, 4, term)
        _put(entry, 20, 8, txn_seq)
        _put(entry, 28, 4, claim)
        at: cython.Py_ssize_t
        for at in range(_HEAD_BYTES):
            byte: cython.uchar = head[at]
            entry[_HEAD_AT + at] = byte
        _put(entry, 0, 4, crc32c(rest[_REST_GUARDED], crc32c(self._after_crc, salt ^ position)))
        return bytes(entry)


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
