# cython: boundscheck=True, wraparound=False
"""Hand-written decoders for the requests of a transaction, Produce and EndTxn, and an encoder for Produce responses.

The results equal those of the generic codec. This module is compiled where a C compiler exists (`wire.native`).

Source: Kafka's ProduceRequest, ProduceResponse and EndTxnRequest messages; KIP-467 (record errors), KIP-482 (compact
types), KIP-951 (current leader), KIP-516 (topic ids).
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from datetime import timedelta
from functools import lru_cache
from typing import Any, Final
from uuid import UUID

import cython
from msgspec import Struct

from wire.apis import APIS, ApiKey
from wire.codec.schema import message_class
from wire.errors import NO_ERROR, ErrorCode
from wire.packing import (
    NodeEndpoint,
    pack_array_length,
    pack_current_leader,
    pack_node_endpoints,
    pack_string,
    pack_tagged_fields,
)

if cython.compiled:
    from cython.cimports.cpython.object import PyObject_GenericSetAttr

FIRST_FLEXIBLE: Final = 9
FIRST_WITH_LEADER: Final = 10
FIRST_WITH_TOPIC_ID: Final = 13

_NO_TOPIC_ID: Final = bytes(16)
_INT32: Final = struct.Struct(">i")
# The usual remainder of a partition's result: no record errors, no message, no tagged fields.
_PLAIN_REST_V8: Final = struct.pack(">ih", 0, -1)
_PLAIN_REST_V9: Final = bytes((1, 0, 0))

_new: Final = object.__new__


@cython.cfunc
def _set(message: Any, field: str, value: Any) -> cython.int:
    """Set a field of a frozen dataclass."""
    if cython.compiled:
        PyObject_GenericSetAttr(message, field, value)
    else:
        object.__setattr__(message, field, value)
    return 0


class _UnusualRequestError(Exception):
    """The request is left to the generic decoder."""


@cython.final
@cython.cclass
class _Cursor:
    """Reads the fields of one request. Each method raises `_UnusualRequestError` at the end of the data."""

    _source: memoryview
    _data: cython.const[cython.uchar][::1]
    _position: cython.Py_ssize_t
    _left: cython.Py_ssize_t
    _items_left: cython.longlong
    _flexible: cython.bint

    def __init__(self, body: bytes | memoryview, flexible: cython.bint, max_items: cython.longlong) -> None:
        self._source = memoryview(body)
        self._data = body
        self._position = 0
        self._left = len(body)
        self._items_left = max_items
        self._flexible = flexible

    @cython.cfunc
    def _skip(self, size: cython.longlong) -> cython.Py_ssize_t:
        """Move past `size` bytes and return the position of the first."""
        if not 0 <= size <= self._left:
            raise _UnusualRequestError
        self._left -= size
        self._position += size
        return self._position - size

    @cython.cfunc
    def integer(self, size: cython.int) -> cython.longlong:
        """Read a big-endian signed integer of up to 8 bytes."""
        start: cython.Py_ssize_t = self._skip(size)
        value: cython.longlong = self._data[start]
        if value > 127:
            value -= 256
        at: cython.Py_ssize_t
        for at in range(start + 1, start + size):
            value = value * 256 + self._data[at]
        return value

    @cython.cfunc
    def _length(self, size: cython.int) -> cython.longlong:
        """Read a length, or -1 for null. It has `size` bytes, unless the version is flexible."""
        if not self._flexible:
            return self.integer(size)
        value: cython.longlong = 0
        shift: cython.int
        for shift in range(0, 28, 7):
            byte: cython.longlong = self._data[self._skip(1)]
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return value - 1
        raise _UnusualRequestError

    @cython.cfunc
    def array_length(self) -> cython.longlong:
        count: cython.longlong = self._length(4)
        if not 0 <= count <= self._items_left:
            raise _UnusualRequestError
        self._items_left -= count
        return count

    @cython.cfunc
    def copy(self, size: cython.longlong) -> bytes:
        start: cython.Py_ssize_t = self._skip(size)
        return self._source[start : start + size].tobytes()

    @cython.cfunc
    def nullable_bytes(self) -> bytes | None:
        size: cython.longlong = self._length(4)
        return None if size == -1 else self.copy(size)

    @cython.cfunc
    def nullable_string(self) -> str | None:
        size: cython.longlong = self._length(2)
        if size > 0x7FFF:
            raise _UnusualRequestError
        return None if size == -1 else self.copy(size).decode("utf-8")

    @cython.cfunc
    def end_of_struct(self) -> cython.int:
        if self._flexible and self._data[self._skip(1)] != 0:  # the number of tagged fields
            raise _UnusualRequestError
        return 0


@cython.final
@cython.cclass
class ProduceDecoder:
    """Decodes the Produce requests of one version into kio's dataclasses, if they are as clients usually send them.

    kio's dataclasses are frozen, and their `__init__` is slow, so their slots are set directly.
    """

    _flexible: cython.bint
    _by_id: cython.bint
    _request_class: Any
    _topic_class: Any
    _partition_class: Any

    def __init__(self, version: cython.int) -> None:
        self._flexible = version >= FIRST_FLEXIBLE
        self._by_id = version >= FIRST_WITH_TOPIC_ID
        self._request_class = message_class(ApiKey.PRODUCE, version, "request")
        self._topic_class = message_class(ApiKey.PRODUCE, version, "request", "TopicProduceData")
        self._partition_class = message_class(ApiKey.PRODUCE, version, "request", "PartitionProduceData")

    def decode(self, body: bytes | memoryview, max_items: cython.longlong) -> Any:
        """Return the request, or None if the generic decoder must decide.

        That is the case for tagged fields, for more than `max_items` topics and partitions, and for anything malformed.
        """
        cursor: _Cursor = _Cursor(body, self._flexible, max_items)
        request = _new(self._request_class)
        try:
            _set(request, "transactional_id", cursor.nullable_string())
            _set(request, "acks", cursor.integer(2))
            _set(request, "timeout", _duration(cursor.integer(4)))
            _set(request, "topic_data", tuple([self._topic(cursor) for _ in range(cursor.array_length())]))
            cursor.end_of_struct()
        except (_UnusualRequestError, UnicodeDecodeError):
            return None
        return None if cursor._left else request

    @cython.cfunc
    def _topic(self, cursor: _Cursor) -> Any:
        topic = _new(self._topic_class)
        if self._by_id:
            topic_id = cursor.copy(16)
            _set(topic, "topic_id", None if topic_id == _NO_TOPIC_ID else _uuid(topic_id))
        else:
            name = cursor.nullable_string()
            if name is None:
                raise _UnusualRequestError
            _set(topic, "name", name)
        partitions = []
        for _ in range(cursor.array_length()):
            partition = _new(self._partition_class)
            _set(partition, "index", cursor.integer(4))
            _set(partition, "records", cursor.nullable_bytes())
            cursor.end_of_struct()
            partitions.append(partition)
        _set(topic, "partition_data", tuple(partitions))
        cursor.end_of_struct()
        return topic


@cython.final
@cython.cclass
class EndTxnDecoder:
    """Like `ProduceDecoder`, for EndTxn."""

    _flexible: cython.bint
    _request_class: Any

    def __init__(self, version: cython.int) -> None:
        self._flexible = APIS[ApiKey.END_TXN].is_flexible(version)
        self._request_class = message_class(ApiKey.END_TXN, version, "request")

    def decode(self, body: bytes | memoryview) -> Any:
        """Return the request, or None if it has tagged fields or is malformed."""
        cursor: _Cursor = _Cursor(body, self._flexible, 0)
        request = _new(self._request_class)
        try:
            transactional_id = cursor.nullable_string()
            _set(request, "transactional_id", transactional_id)
            _set(request, "producer_id", cursor.integer(8))
            _set(request, "producer_epoch", cursor.integer(2))
            committed: cython.longlong = cursor.integer(1)
            _set(request, "committed", committed == 1)
            cursor.end_of_struct()
        except (_UnusualRequestError, UnicodeDecodeError):
            return None
        return None if cursor._left or transactional_id is None or not 0 <= committed <= 1 else request


@lru_cache(maxsize=64)
def _duration(milliseconds: int) -> timedelta:
    return timedelta(milliseconds=milliseconds)


@lru_cache(maxsize=1024)
def _uuid(encoded: bytes) -> UUID:
    return UUID(bytes=encoded)


class ProducePartitionResult(Struct, gc=False):
    """The outcome of one partition's batch."""

    partition: int
    error: ErrorCode = NO_ERROR
    base_offset: int = -1
    log_append_time: int = -1
    """In milliseconds; -1 unless the topic uses LogAppendTime."""
    log_start_offset: int = -1
    error_message: str | None = None
    record_errors: Sequence[tuple[int, str | None]] = ()
    """(index in the batch, message) of the records that caused the error."""
    leader_id: int = -1
    leader_epoch: int = -1


class ProduceTopicResult(Struct):
    """The results of one topic. The version decides whether the name or the id is encoded."""

    name: str
    topic_id: UUID | None
    partitions: Sequence[ProducePartitionResult]


def encode_produce_response(
    version: cython.int,
    correlation_id: cython.int,
    topics: Sequence[ProduceTopicResult],
    *,
    throttle_time_ms: cython.int = 0,
    node_endpoints: Sequence[NodeEndpoint] = (),
) -> bytes:
    """Return a whole response frame, with its length field and header."""
    flexible: cython.bint = version >= FIRST_FLEXIBLE
    out: bytearray = bytearray(4)
    _put(out, 4, correlation_id)
    _put(out, flexible, 0)  # In a flexible version, each structure ends with the number of its tagged fields.
    _put_array_length(out, len(topics), flexible)
    for topic in topics:
        if version >= FIRST_WITH_TOPIC_ID:
            out += topic.topic_id.int.to_bytes(16) if topic.topic_id is not None else _NO_TOPIC_ID
        else:
            out += pack_string(topic.name, flexible)
        _put_array_length(out, len(topic.partitions), flexible)
        for result in topic.partitions:
            _put_partition(out, version, result)
        _put(out, flexible, 0)
    _put(out, 4, throttle_time_ms)
    if node_endpoints and version >= FIRST_WITH_LEADER:
        out += pack_tagged_fields([(0, pack_node_endpoints(node_endpoints))])
    else:
        _put(out, flexible, 0)
    _INT32.pack_into(out, 0, len(out) - 4)
    return bytes(out)


@cython.cfunc
def _put(out: bytearray, size: cython.int, value: cython.longlong) -> cython.int:
    """Append a big-endian integer of `size` bytes."""
    shift: cython.int
    for shift in range(8 * size - 8, -8, -8):
        byte: cython.uchar = (value >> shift) & 0xFF
        out.append(byte)
    return 0


@cython.cfunc
def _put_array_length(out: bytearray, count: cython.longlong, flexible: cython.bint) -> cython.int:
    if flexible and count < 0x7F:
        _put(out, 1, count + 1)
    else:
        out += pack_array_length(count, flexible)
    return 0


@cython.cfunc
def _put_partition(out: bytearray, version: cython.int, result: ProducePartitionResult) -> cython.int:
    _put(out, 4, result.partition)
    _put(out, 2, result.error)
    _put(out, 8, result.base_offset)
    _put(out, 8, result.log_append_time)
    if version >= 5:
        _put(out, 8, result.log_start_offset)
    if version < 8:
        return 0
    if (
        result.error_message is None
        and not result.record_errors
        and result.leader_epoch == result.leader_id == -1
    ):
        out += _PLAIN_REST_V8 if version < FIRST_FLEXIBLE else _PLAIN_REST_V9
    else:
        out += _pack_rest(version, result)
    return 0


def _pack_rest(version: int, result: ProducePartitionResult) -> bytes:
    """Encode the fields after the log start offset."""
    flexible = version >= FIRST_FLEXIBLE
    out = bytearray(pack_array_length(len(result.record_errors), flexible))
    for index, message in result.record_errors:
        out += _INT32.pack(index)
        out += pack_string(message, flexible)
        if flexible:
            out += b"\0"
    out += pack_string(result.error_message, flexible)
    if version >= FIRST_WITH_LEADER and (result.leader_id != -1 or result.leader_epoch != -1):
        out += pack_tagged_fields([(0, pack_current_leader(result.leader_id, result.leader_epoch))])
    elif flexible:
        out += b"\0"
    return bytes(out)
