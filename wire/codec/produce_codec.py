"""A hand-written encoder for Produce responses, versions 3 to 13. Its output equals the generated schema's.

Source: Kafka's ProduceResponse message; KIP-467 (record errors), KIP-951 (current leader), KIP-516 (topic ids).
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final
from uuid import UUID

from msgspec import Struct

from wire.errors import NO_ERROR, ErrorCode
from wire.packing import (
    NodeEndpoint,
    pack_array_length,
    pack_current_leader,
    pack_node_endpoints,
    pack_string,
    pack_tagged_fields,
)

FIRST_FLEXIBLE: Final = 9
FIRST_WITH_LEADER: Final = 10
FIRST_WITH_TOPIC_ID: Final = 13

_NO_TOPIC_ID: Final = bytes(16)
_INT32: Final = struct.Struct(">i")
_HEADER: Final = struct.Struct(">ii")
_FLEXIBLE_HEADER: Final = struct.Struct(">iib")
# Partition, error, base offset, log append time, and from version 5 the log start offset.
_PARTITION_V3: Final = struct.Struct(">ihqq")
_PARTITION_V5: Final = struct.Struct(">ihqqq")
# What nearly every answer has of the rest: no record errors, no message, no tagged fields.
_PLAIN_REST_V8: Final = struct.pack(">ih", 0, -1)
_PLAIN_REST_V9: Final = bytes((1, 0, 0))


class ProducePartitionResult(Struct):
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
    version: int,
    correlation_id: int,
    topics: Sequence[ProduceTopicResult],
    *,
    throttle_time_ms: int = 0,
    node_endpoints: Sequence[NodeEndpoint] = (),
) -> bytes:
    """A whole response frame, length prefix and header included."""
    flexible = version >= FIRST_FLEXIBLE
    out = bytearray(
        _FLEXIBLE_HEADER.pack(0, correlation_id, 0) if flexible else _HEADER.pack(0, correlation_id)
    )
    out += pack_array_length(len(topics), flexible)
    for topic in topics:
        if version >= FIRST_WITH_TOPIC_ID:
            out += topic.topic_id.bytes if topic.topic_id is not None else _NO_TOPIC_ID
        else:
            out += pack_string(topic.name, flexible)
        out += pack_array_length(len(topic.partitions), flexible)
        for result in topic.partitions:
            out += _pack_partition(version, result)
        if flexible:
            out += b"\0"
    out += _INT32.pack(throttle_time_ms)
    if flexible:
        if node_endpoints and version >= FIRST_WITH_LEADER:
            out += pack_tagged_fields([(0, pack_node_endpoints(node_endpoints))])
        else:
            out += b"\0"
    _INT32.pack_into(out, 0, len(out) - _INT32.size)
    return bytes(out)


def _pack_partition(version: int, result: ProducePartitionResult) -> bytes:
    if version < 5:
        return _PARTITION_V3.pack(result.partition, result.error, result.base_offset, result.log_append_time)
    fixed = _PARTITION_V5.pack(
        result.partition, result.error, result.base_offset, result.log_append_time, result.log_start_offset
    )
    if version < 8:
        return fixed
    if (
        result.error_message is None
        and not result.record_errors
        and result.leader_epoch == result.leader_id == -1
    ):
        return fixed + (_PLAIN_REST_V8 if version < FIRST_FLEXIBLE else _PLAIN_REST_V9)
    return fixed + _pack_rest(version, result)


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
