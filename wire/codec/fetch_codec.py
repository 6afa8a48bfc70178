# cython: boundscheck=True, wraparound=False
"""Encodes Fetch responses, versions 4 to 18, without copying the records.

This module is compiled where a C compiler exists (`wire.native`).

Guarantee: the buffers returned are, one after the other, byte for byte what the generated schema writes for
the same values; record data is never copied. `records` is never null (librdkafka fails on it). The list of
aborted transactions is always empty: aborted batches are never sent, so no client needs to know of them.

Source: Kafka's FetchResponse message; KIP-227 (sessions), KIP-392 (read replica), KIP-951 (current leader),
KIP-516 (topic ids).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final
from uuid import UUID

import cython
from msgspec import Struct
from typing_extensions import Buffer

from wire.errors import NO_ERROR, ErrorCode
from wire.framing import total_bytes
from wire.packing import (
    NodeEndpoint,
    pack_current_leader,
    pack_node_endpoints,
    pack_string,
    pack_tagged_fields,
)

FIRST_WITH_LOG_START: Final = 5
FIRST_WITH_SESSION: Final = 7
FIRST_WITH_READ_REPLICA: Final = 11
FIRST_FLEXIBLE: Final = 12
FIRST_WITH_TOPIC_ID: Final = 13
FIRST_WITH_ENDPOINTS: Final = 16

_CURRENT_LEADER_TAG: Final = 1
_NODE_ENDPOINTS_TAG: Final = 0
_NO_TOPIC_ID: Final = bytes(16)
_SCRATCH: Final = bytearray(256)


# It is never part of a cycle, and a full collection would stall the event loop to visit thousands of them.
class FetchPartitionResult(Struct, gc=False):
    """One partition's part of the response. Offsets are -1 after an error."""

    partition: int
    error: ErrorCode = NO_ERROR
    high_watermark: int = -1
    last_stable_offset: int = -1
    log_start_offset: int = -1
    preferred_read_replica: int = -1
    records: Sequence[Buffer] = ()
    """Whole batches, in any number of byte buffers; they must not change until they are written."""
    leader_id: int = -1
    leader_epoch: int = -1


class FetchTopicResult(Struct):
    """The results of one topic. The version decides whether the name or the id is encoded."""

    name: str
    topic_id: UUID | None
    partitions: Sequence[FetchPartitionResult]


@cython.final
@cython.cclass
class _Frame:
    """Collects the buffers of one response. Fields go into a scratch array until records follow them."""

    buffers: list[Any]
    size_bytes: cython.longlong
    _flexible: cython.bint
    _fields: bytearray
    _used: cython.Py_ssize_t

    def __init__(self, flexible: cython.bint) -> None:
        self.buffers = []
        self.size_bytes = self._used = 0
        self._flexible = flexible
        self._fields = _SCRATCH.copy()

    @cython.cfunc
    def integer(self, size: cython.int, value: cython.longlong) -> cython.int:
        """Write a big-endian signed integer of `size` bytes."""
        if self._used + size > len(self._fields):
            self._fields += bytes(len(self._fields))
        at: cython.Py_ssize_t
        for at in range(self._used + size - 1, self._used - 1, -1):
            byte: cython.uchar = value & 0xFF
            self._fields[at] = byte
            value >>= 8
        self._used += size
        return 0

    @cython.cfunc
    def length(self, value: cython.longlong) -> cython.int:
        """Write the length of an array or of records."""
        if not self._flexible:
            return self.integer(4, value)
        value += 1
        while value > 0x7F:
            self.integer(1, value & 0x7F | 0x80)
            value >>= 7
        return self.integer(1, value)

    @cython.cfunc
    def encoded(self, data: bytes) -> cython.int:
        self._fields[self._used : self._used + len(data)] = data
        self._used += len(data)
        return 0

    @cython.cfunc
    def no_tagged_fields(self) -> cython.int:
        return self.integer(1, 0) if self._flexible else 0

    @cython.cfunc
    def end_buffer(self) -> cython.int:
        if self._used:
            self.buffers.append(self._fields[: self._used])
            self.size_bytes += self._used
            self._used = 0
        return 0

    @cython.cfunc
    def finish(self) -> list[Any]:
        """Fill in the length, with which the first buffer begins, and return the buffers."""
        self.end_buffer()
        self._fields = self.buffers[0]
        self.integer(4, self.size_bytes - 4)
        return self.buffers


def encode_fetch_response(
    version: cython.int,
    correlation_id: cython.int,
    topics: Sequence[FetchTopicResult],
    *,
    throttle_time_ms: cython.int = 0,
    error: ErrorCode = NO_ERROR,
    session_id: cython.int = 0,
    node_endpoints: Sequence[NodeEndpoint] = (),
) -> list[Buffer]:
    """A whole response frame, length prefix and header included, as buffers to be written one after another.

    Everything between two partitions' records is one buffer. `error` and `session_id` go out from version 7
    on.
    """
    flexible: cython.bint = version >= FIRST_FLEXIBLE
    frame: _Frame = _Frame(flexible)
    frame.integer(4, 0)  # the length
    frame.integer(4, correlation_id)
    frame.no_tagged_fields()
    frame.integer(4, throttle_time_ms)
    if version >= FIRST_WITH_SESSION:
        frame.integer(2, error)
        frame.integer(4, session_id)
    has_log_start: cython.bint = version >= FIRST_WITH_LOG_START
    has_read_replica: cython.bint = version >= FIRST_WITH_READ_REPLICA
    frame.length(len(topics))
    for topic in topics:
        if version >= FIRST_WITH_TOPIC_ID:
            frame.encoded(topic.topic_id.bytes if topic.topic_id is not None else _NO_TOPIC_ID)
        else:
            frame.encoded(pack_string(topic.name, flexible))
        frame.length(len(topic.partitions))
        for result in topic.partitions:
            _write_partition(frame, result, has_log_start, has_read_replica)
            if flexible and (result.leader_id != -1 or result.leader_epoch != -1):
                leader = pack_current_leader(result.leader_id, result.leader_epoch)
                frame.encoded(pack_tagged_fields([(_CURRENT_LEADER_TAG, leader)]))
            else:
                frame.no_tagged_fields()
        frame.no_tagged_fields()
    if node_endpoints and version >= FIRST_WITH_ENDPOINTS:
        frame.encoded(pack_tagged_fields([(_NODE_ENDPOINTS_TAG, pack_node_endpoints(node_endpoints))]))
    else:
        frame.no_tagged_fields()
    return frame.finish()


@cython.cfunc
def _write_partition(
    frame: _Frame, result: FetchPartitionResult, has_log_start: cython.bint, has_read_replica: cython.bint
) -> cython.int:
    """Write a partition up to and including its records."""
    frame.integer(4, result.partition)
    frame.integer(2, result.error)
    frame.integer(8, result.high_watermark)
    frame.integer(8, result.last_stable_offset)
    if has_log_start:
        frame.integer(8, result.log_start_offset)
    frame.length(0)  # aborted transactions
    if has_read_replica:
        frame.integer(4, result.preferred_read_replica)
    records = result.records
    records_bytes: cython.longlong = total_bytes(records) if records else 0
    frame.length(records_bytes)
    if records_bytes:
        frame.end_buffer()
        frame.buffers += records
        frame.size_bytes += records_bytes
    return 0
