"""The binary encoding of Raft messages on the streams between nodes.

    frame    length u32 (of the rest) | crc32 u32 (of the rest) | version u8 | kind u8 | group u64 |
             source u32 | target u32 | term u64 | body

All integers are big-endian. The body depends on the kind (`_LAYOUTS`). An entry's index is implied by its position.

`decode` returns what `encode` was given, and raises `BadMessage` for every other input. It never allocates more than
the frame's size, and `Frames` rejects an oversized frame by its length alone.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable, Iterator
from typing import Any, Final

from msgspec.structs import astuple

from raftish.core import membership as members
from raftish.core.entries import KINDS, Entry, Kind
from raftish.core.messages import (
    AppendRequest,
    AppendResponse,
    BarrierRequest,
    BarrierResponse,
    CatchUpRequest,
    CatchUpResponse,
    Heartbeat,
    HeartbeatResponse,
    Message,
    PeerPayload,
    PreVoteRequest,
    PreVoteResponse,
    SnapshotRequest,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)

VERSION: Final = 2
DEFAULT_MAX_FRAME_BYTES: Final = 128 << 20
"""Larger than the largest record batch that a broker can be configured to accept."""
_PREFIX: Final = struct.Struct(">II")
_CHECKED_HEAD: Final = struct.Struct(">IBBQ")
"""crc32, version, kind, group"""
_HEAD: Final = ">BBQIIQ"
_SOURCE_AT: Final = _CHECKED_HEAD.size
_ENTRY: Final = struct.Struct(">QBI")
_NORMAL: Final = Kind.NORMAL


class BadMessage(ValueError):
    """A frame or datagram that is malformed, has another version, or fails authentication."""


def encode(group: int, message: Message) -> bytes:
    """Return the complete frame for `message` of Raft group `group`, including its length."""
    layout = _BY_TYPE[type(message)]
    rest = layout.encode(layout, group, message)
    return _PREFIX.pack(len(rest) + 4, zlib.crc32(rest)) + rest


def decode(frame: bytes) -> tuple[int, Message]:
    """Return (group, message) of a frame without its length prefix, as `Frames` yields it. Raises `BadMessage`."""
    try:
        crc, version, kind, group = _CHECKED_HEAD.unpack_from(frame)
        if crc != zlib.crc32(memoryview(frame)[4:]):
            raise BadMessage("the checksum of the frame does not match")
        if version != VERSION:
            raise BadMessage(f"unsupported frame version {version}; this node speaks version {VERSION}")
        if kind not in _BY_KIND:
            raise BadMessage(f"unknown message kind {kind}")
        layout = _BY_KIND[kind]
        fields = layout.unpack(frame, _SOURCE_AT)
        for at in layout.flags_at:
            if frame[at] > 1:
                raise BadMessage(f"invalid boolean value {frame[at]}")
        return group, layout.decode(layout, frame, fields)
    except struct.error as error:
        raise BadMessage(f"truncated message: {error}") from error


class Frames:
    """Splits a byte stream into frames."""

    def __init__(self, max_frame_bytes: int = DEFAULT_MAX_FRAME_BYTES) -> None:
        self._max = max_frame_bytes
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Add `data` and yield each complete frame, without its length prefix. Raises `BadMessage`."""
        buffer = self._buffer
        buffer += data
        start = 0
        try:
            while len(buffer) - start >= 4:
                (size,) = struct.unpack_from(">I", buffer, start)
                if size > self._max:
                    raise BadMessage(f"a frame of {size} bytes exceeds the limit of {self._max}")
                if len(buffer) - start - 4 < size:
                    break
                frame = bytes(memoryview(buffer)[start + 4 : start + 4 + size])
                start += 4 + size
                yield frame
        finally:
            del buffer[:start]


# Bodies.


class _Layout:
    """How one message type is encoded.

    Args:
        fields: The `struct` format of the fixed-size fields after the term, with "?" for a boolean.
        encode: Returns the frame from its version on.
        decode: Builds the message from the frame and its unpacked fixed-size fields, which begin with the source.
    """

    __slots__ = ("decode", "encode", "end", "flags_at", "kind", "message_type", "pack", "unpack")

    def __init__(
        self,
        kind: int,
        message_type: type[Any],
        fields: str,
        encode: Callable[[_Layout, int, Any], bytes] | None = None,
        decode: Callable[[_Layout, bytes, tuple[Any, ...]], Message] | None = None,
    ) -> None:
        self.kind = kind
        self.message_type = message_type
        self.encode = encode or _encode_fixed
        self.decode = decode or _decode_fixed
        self.pack = struct.Struct(_HEAD + fields).pack
        self.unpack = struct.Struct(">IIQ" + fields).unpack_from
        self.end = 4 + struct.calcsize(_HEAD + fields)
        """Where the fixed-size fields end in a frame without its length."""
        self.flags_at = [
            4 + struct.calcsize(_HEAD + fields[:at]) for at, code in enumerate(fields) if code == "?"
        ]


def _encode_fixed(layout: _Layout, group: int, message: Message) -> bytes:
    return layout.pack(VERSION, layout.kind, group, *astuple(message))


def _decode_fixed(layout: _Layout, frame: bytes, fields: tuple[Any, ...]) -> Message:
    if len(frame) != layout.end:
        raise _trailing(frame, layout.end)
    message: Message = layout.message_type(*fields)
    return message


def _trailing(frame: bytes, end: int) -> BadMessage:
    return BadMessage(f"{len(frame) - end} bytes after the message")


def _encode_append_request(layout: _Layout, group: int, message: AppendRequest) -> bytes:
    *before, entries, loss_term, flush, barrier_round = astuple(message)
    parts = [layout.pack(VERSION, layout.kind, group, *before, loss_term, flush, barrier_round, len(entries))]
    for entry in entries:
        parts += (_ENTRY.pack(entry.term, entry.kind, len(entry.payload)), entry.payload)
    return b"".join(parts)


def _decode_append_request(layout: _Layout, frame: bytes, fields: tuple[Any, ...]) -> AppendRequest:
    source, target, term, prev_index, prev_term, commit, loss_term, flush, barrier_round, count = fields
    end, frame_size = layout.end, len(frame)
    if count * _ENTRY.size > frame_size - end:
        raise BadMessage(f"{count} entries in {frame_size - end} bytes")
    entries = []
    last_term = prev_term
    for index in range(prev_index + 1, prev_index + 1 + count):
        entry_term, kind, size = _ENTRY.unpack_from(frame, end)
        start = end + _ENTRY.size
        end = start + size
        if end > frame_size:
            raise BadMessage(f"a payload of {size} bytes in {frame_size - start}")
        if not last_term <= entry_term <= term:
            raise BadMessage(f"an entry of term {entry_term} after {last_term}, in a message of {term}")
        last_term = entry_term
        payload = frame[start:end]
        entries.append(Entry(entry_term, index, _control_kind(kind, payload) if kind else _NORMAL, payload))
    if end != frame_size:
        raise _trailing(frame, end)
    return AppendRequest(
        source, target, term, prev_index, prev_term, commit, tuple(entries), loss_term, flush, barrier_round
    )


def _control_kind(value: int, payload: bytes) -> Kind:
    """Return the kind of a control entry, after checking its payload."""
    kind = KINDS.get(value)
    if kind is None:
        raise BadMessage(f"unknown entry kind {value}")
    if kind is Kind.MEMBERSHIP:
        _membership(payload)
    return kind


def _membership(payload: bytes) -> members.Membership:
    try:
        return members.decode(payload)
    except ValueError as error:
        raise BadMessage(str(error)) from error


def _encode_snapshot_request(layout: _Layout, group: int, message: SnapshotRequest) -> bytes:
    *before, membership, loss_term = astuple(message)
    return layout.pack(VERSION, layout.kind, group, *before, loss_term) + members.encode(membership)


def _decode_snapshot_request(layout: _Layout, frame: bytes, fields: tuple[Any, ...]) -> SnapshotRequest:
    source, target, term, index, index_term, loss_term = fields
    return SnapshotRequest(
        source, target, term, index, index_term, _membership(frame[layout.end :]), loss_term
    )


def _encode_peer_payload(layout: _Layout, group: int, message: PeerPayload) -> bytes:
    return (
        layout.pack(VERSION, layout.kind, group, message.source, message.target, message.term)
        + message.payload
    )


def _decode_peer_payload(layout: _Layout, frame: bytes, fields: tuple[Any, ...]) -> PeerPayload:
    source, target, term = fields
    return PeerPayload(source, target, term, frame[layout.end :])


_LAYOUTS: Final = (
    _Layout(1, PreVoteRequest, "QQ?"),
    _Layout(2, PreVoteResponse, "?"),
    _Layout(3, VoteRequest, "QQ?"),
    _Layout(4, VoteResponse, "??Q"),
    _Layout(5, AppendRequest, "QQQQ?QI", _encode_append_request, _decode_append_request),
    _Layout(6, AppendResponse, "?QQQ"),
    _Layout(7, Heartbeat, "QQ?"),
    _Layout(8, HeartbeatResponse, "Q?"),
    _Layout(9, SnapshotRequest, "QQQ", _encode_snapshot_request, _decode_snapshot_request),
    _Layout(10, TimeoutNow, ""),
    _Layout(11, PeerPayload, "", _encode_peer_payload, _decode_peer_payload),
    _Layout(12, BarrierRequest, "QQ"),
    _Layout(13, BarrierResponse, "QQ"),
    _Layout(14, CatchUpRequest, "Q"),
    _Layout(15, CatchUpResponse, "QQ"),
)
_BY_KIND: Final = {layout.kind: layout for layout in _LAYOUTS}
_BY_TYPE: Final = {layout.message_type: layout for layout in _LAYOUTS}
