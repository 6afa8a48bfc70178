# cython: boundscheck=True, wraparound=False
"""The record walker: the one parser for the records inside a batch.

This module is compiled where a C compiler exists (`wire.native`).

The input comes from clients, so bounds checks stay on and there is no pointer arithmetic. Python integers do not
overflow and C integers do, so every operation here is written to stay within 64 bits.

Record layout (Kafka's DefaultRecord; all numbers except the attributes are zigzag varints):

    length, attributes, timestamp delta, offset delta, key, value, header count, (header key, header value)...
"""

from __future__ import annotations

from typing import Any

import cython
from crc32c import crc32c
from typing_extensions import Buffer

from wire.records.batch import BATCH_HEADER_SIZE, CRC_START, TRANSACTIONAL_BIT, BatchHeader

INT64_MAX = cython.declare(cython.longlong, 0x7FFFFFFFFFFFFFFF)
UINT32_MAX = cython.declare(cython.longlong, 0xFFFFFFFF)
_HEADER_BYTES = cython.declare(cython.Py_ssize_t, BATCH_HEADER_SIZE)
_CRC_START = cython.declare(cython.Py_ssize_t, CRC_START)
_TRANSACTIONAL = cython.declare(cython.longlong, TRANSACTIONAL_BIT)
RELEASE_GIL_BYTES = cython.declare(cython.Py_ssize_t, 1 << 20)
"""Longer walks release the GIL. Short ones keep it, because getting it back can take longer than the walk."""


class MalformedRecordError(Exception):
    """The bytes are not the records that the batch header announces."""


@cython.final
@cython.cclass
class RecordWalker:
    """A cursor over the uncompressed records section of one batch.

    Every method that moves the cursor raises `MalformedRecordError` at the first record that does not parse, and
    when bytes follow the last record.

    Attributes:
        index: Position of the current record in the batch, from 0; -1 before the first.
        offset_delta: Offset of the current record, relative to the base offset.
        timestamp: Timestamp of the current record, in milliseconds.
        max_timestamp: The largest timestamp so far, and at least -1, as Kafka computes it.
        max_timestamp_delta: Offset delta of the first record with that timestamp; -1 if there is none.
        is_sequential: Whether the offset deltas so far were 0, 1, 2 and so on.
        has_key: Whether the current record's key is not null.
    """

    index = cython.declare(cython.longlong, visibility="readonly")
    offset_delta = cython.declare(cython.longlong, visibility="readonly")
    timestamp = cython.declare(cython.longlong, visibility="readonly")
    max_timestamp = cython.declare(cython.longlong, visibility="readonly")
    max_timestamp_delta = cython.declare(cython.longlong, visibility="readonly")
    is_sequential = cython.declare(cython.bint, visibility="readonly")
    has_key = cython.declare(cython.bint, visibility="readonly")

    _source: bytes | memoryview
    _data: cython.const[cython.uchar][::1]
    _size: cython.Py_ssize_t
    _count: cython.longlong
    _base_timestamp: cython.longlong
    _position: cython.Py_ssize_t
    _limit: cython.Py_ssize_t  # the end of the current record; between records, the end of the data
    _value: cython.longlong  # the number or length that was read last
    _key_start: cython.Py_ssize_t

    def __init__(
        self,
        data: bytes | memoryview,
        count: cython.longlong,
        base_timestamp: cython.longlong,
        start: cython.Py_ssize_t = 0,
    ) -> None:
        """Start before the first of `count` records, which begins at position `start` of `data`."""
        self._source = data
        self._data = data
        self._size = self._limit = len(data)
        self._count = count
        self._base_timestamp = base_timestamp
        self._position = self._key_start = start
        self.index = self.offset_delta = self.timestamp = -1
        self.max_timestamp = self.max_timestamp_delta = -1
        self.is_sequential = True
        self.has_key = False

    def advance(self) -> bool:
        """Move to the next record. Return False at the end of the batch."""
        return self._advance() == 1

    def find_violation(
        self, require_key: cython.bint, earliest: cython.longlong, latest: cython.longlong
    ) -> bool:
        """Move to the next record that lacks a required key or whose timestamp is outside `earliest`..`latest`.

        The timestamp -1 (none) is always allowed. Returns False at the end of the batch.
        """
        found: cython.int
        if self._size < RELEASE_GIL_BYTES:
            found = self._find_violation(require_key, earliest, latest)
        else:
            with cython.nogil:
                found = self._find_violation(require_key, earliest, latest)
        return found == 1

    def find_timestamp(self, earliest: cython.longlong, first_delta: cython.longlong) -> bool:
        """Move to the next record whose timestamp and offset delta are at least `earliest` and `first_delta`.

        Records below `first_delta` do not count towards `max_timestamp`. Returns False at the end of the batch.
        """
        found: cython.int
        if self._size < RELEASE_GIL_BYTES:
            found = self._find_timestamp(earliest, first_delta)
        else:
            with cython.nogil:
                found = self._find_timestamp(earliest, first_delta)
        return found == 1

    def content(self) -> tuple[bytes | None, bytes | None, tuple[tuple[str, bytes | None], ...]]:
        """Copy out the key, the value and the headers of the current record.

        Kafka does not check that header keys are UTF-8. Invalid bytes become lone surrogates, so that they survive
        when the record is encoded again.
        """
        self._position = self._key_start
        key = self._copy_bytes()
        value = self._copy_bytes()
        self._read_varint(32)
        if self._value == 0:
            return key, value, ()
        headers = []
        for _ in range(self._value):
            name = self._copy_bytes() or b""
            headers.append((name.decode("utf-8", "surrogateescape"), self._copy_bytes()))
        return key, value, tuple(headers)

    @cython.cfunc
    def _copy_bytes(self) -> bytes | None:
        self._skip_bytes()
        if self._value < 0:
            return None
        return bytes(self._source[self._position - self._value : self._position])

    @cython.cfunc
    @cython.nogil
    @cython.exceptval(-1, check=False)
    def _find_violation(
        self, require_key: cython.bint, earliest: cython.longlong, latest: cython.longlong
    ) -> cython.int:
        while self._advance():
            if require_key and not self.has_key:
                return 1
            if self.timestamp != -1 and not earliest <= self.timestamp <= latest:
                return 1
        return 0

    @cython.cfunc
    @cython.nogil
    @cython.exceptval(-1, check=False)
    def _find_timestamp(self, earliest: cython.longlong, first_delta: cython.longlong) -> cython.int:
        while self._advance():
            if self.offset_delta < first_delta:
                self.max_timestamp = self.max_timestamp_delta = -1
            elif self.timestamp >= earliest:
                return 1
        return 0

    @cython.cfunc
    @cython.nogil
    @cython.exceptval(-1, check=False)
    def _advance(self) -> cython.int:
        """Parse the next record: 1, or 0 at the end of the batch."""
        self._limit = self._size
        if self.index + 1 >= self._count:
            if self._position != self._size:
                raise MalformedRecordError("bytes follow the last record")
            return 0
        self.index += 1
        if self._position == self._size:
            raise MalformedRecordError("the batch has fewer records than its header says")
        self._read_varint(32)
        if not 0 < self._value <= self._size - self._position:
            raise MalformedRecordError("the record length does not fit the batch")
        self._limit = self._position + self._value
        self._position += 1  # record attributes are unused

        self._read_varint(64)
        if (self._value > 0 and self._base_timestamp > INT64_MAX - self._value) or (
            self._value < 0 and self._base_timestamp < -INT64_MAX - 1 - self._value
        ):
            raise MalformedRecordError("the timestamp does not fit in 64 bits")
        self.timestamp = self._base_timestamp + self._value

        self._read_varint(32)
        self.offset_delta = self._value
        if self.offset_delta != self.index:
            self.is_sequential = False
        if self.timestamp > self.max_timestamp:
            self.max_timestamp = self.timestamp
            self.max_timestamp_delta = self.offset_delta

        self._key_start = self._position
        self._skip_bytes()
        self.has_key = self._value >= 0
        self._skip_bytes()
        self._skip_headers()
        if self._position != self._limit:
            raise MalformedRecordError("the record is shorter than its length says")
        return 1

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1, check=False)
    def _skip_headers(self) -> cython.int:
        self._read_varint(32)
        remaining: cython.longlong = self._value
        if remaining < 0:
            raise MalformedRecordError("the header count is negative")
        while remaining:
            self._skip_bytes()
            if self._value < 0:
                raise MalformedRecordError("a header key is null")
            self._skip_bytes()
            remaining -= 1
        return 0

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1, check=False)
    def _skip_bytes(self) -> cython.int:
        """Skip a length-prefixed field, leaving its length (-1 for null) in `_value`."""
        self._read_varint(32)
        if not -1 <= self._value <= self._limit - self._position:
            raise MalformedRecordError("a field length does not fit the record")
        if self._value > 0:
            self._position += self._value
        return 0

    @cython.cfunc
    @cython.inline
    @cython.nogil
    @cython.exceptval(-1, check=False)
    def _read_varint(self, bits: cython.int) -> cython.int:
        """Read a zigzag varint of at most `bits` bits into `_value`."""
        position: cython.Py_ssize_t = self._position
        # Nearly all numbers have one or two bytes. Reading them here keeps this function small enough to be inlined.
        if position >= self._limit:
            return self._read_any_varint(bits)
        encoded: cython.longlong = self._data[position]
        if encoded < 0x80:
            self._position = position + 1
        elif position + 1 < self._limit and self._data[position + 1] < 0x80:
            encoded = encoded & 0x7F | self._data[position + 1] << 7
            self._position = position + 2
        else:
            return self._read_any_varint(bits)
        self._value = (encoded >> 1) ^ -(encoded & 1)
        return 0

    @cython.cfunc
    @cython.nogil
    @cython.exceptval(-1, check=False)
    def _read_any_varint(self, bits: cython.int) -> cython.int:
        position: cython.Py_ssize_t = self._position
        encoded: cython.ulonglong = 0
        shift: cython.int = 0
        byte: cython.ulonglong = 0x80
        while byte & 0x80:
            if position >= self._limit:
                raise MalformedRecordError("the record ends inside a number")
            byte = self._data[position]
            if bits - shift < 7 and byte >> (bits - shift):
                raise MalformedRecordError("a number is too long")
            encoded |= (byte & 0x7F) << shift
            shift += 7
            position += 1
        self._position = position
        magnitude: cython.longlong = encoded >> 1
        self._value = ~magnitude if encoded & 1 else magnitude
        return 0


def accept_plain_batch(batch: bytes, rules: Any, now_ms: cython.longlong) -> BatchHeader | None:
    """Return the header of an uncompressed batch that `wire.records.validation` would accept unchanged.

    This is the shortcut for the common case. For any other batch it returns None, and the full validation decides.

    Args:
        rules: `wire.records.validation.RecordRules` that neither set the append time nor ask for compression.
    """
    size: cython.Py_ssize_t = len(batch)
    if size <= _HEADER_BYTES or size > rules.max_message_bytes:
        return None
    # The positions are those of the fields of `BatchHeader`.
    attributes: cython.longlong = _signed(batch, 21, 2)
    producer_id: cython.longlong = _signed(batch, 43, 8)
    epoch: cython.longlong = _signed(batch, 51, 2)
    sequence: cython.longlong = _signed(batch, 53, 4)
    count: cython.longlong = _signed(batch, 57, 4)
    crc: cython.longlong = _signed(batch, 17, 4) & UINT32_MAX
    if producer_id >= 0:
        if epoch < 0 or sequence < 0 or (attributes != 0 and attributes != _TRANSACTIONAL):
            return None
    elif producer_id != -1 or attributes != 0:
        return None
    if (
        _signed(batch, 0, 8) != 0
        or _signed(batch, 8, 4) != size - 12
        or _signed(batch, 16, 1) != 2
        or count <= 0
        or _signed(batch, 23, 4) != count - 1
        or crc != crc32c(batch[_CRC_START:])
    ):
        return None

    base_timestamp: cython.longlong = _signed(batch, 27, 8)
    before_ms: cython.longlong = rules.timestamp_before_max_ms
    after_ms: cython.longlong = rules.timestamp_after_max_ms
    latest: cython.longlong = now_ms + after_ms if after_ms < INT64_MAX - now_ms else INT64_MAX
    walker: RecordWalker = RecordWalker(batch, count, base_timestamp, BATCH_HEADER_SIZE)
    try:
        if walker._find_violation(rules.keyed, now_ms - before_ms, latest):
            return None
    except MalformedRecordError:
        return None
    if not walker.is_sequential or walker.max_timestamp != _signed(batch, 35, 8):
        return None
    # fmt: off
    return BatchHeader(
        0, size, _signed(batch, 12, 4), 2, crc, attributes, count - 1,
        base_timestamp, walker.max_timestamp, producer_id, epoch, sequence, count,
    )
    # fmt: on


def transactional_producer(batch: Buffer | None) -> tuple[int, int] | None:
    """Return (producer id, epoch) if the batch's header says that it is transactional. Validates nothing else."""
    if batch is None:
        return None
    header: bytes = batch if type(batch) is bytes else memoryview(batch)[:_HEADER_BYTES].tobytes()
    if (
        len(header) < _HEADER_BYTES
        or _signed(header, 16, 1) != 2
        or not _signed(header, 21, 2) & _TRANSACTIONAL
    ):
        return None
    return _signed(header, 43, 8), _signed(header, 51, 2)


@cython.cfunc
@cython.inline
def _signed(data: bytes, position: cython.Py_ssize_t, size: cython.Py_ssize_t) -> cython.longlong:
    """Read a big-endian signed integer of up to 8 bytes."""
    byte: cython.longlong = data[position]
    value: cython.longlong = byte - 256 if byte > 127 else byte
    at: cython.Py_ssize_t
    for at in range(position + 1, position + size):
        byte = data[at]
        value = value * 256 + byte
    return value
