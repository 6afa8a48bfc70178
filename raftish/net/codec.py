"""The encoding of messages on the streams between nodes. One frame carries the messages of many Raft groups.

    frame    length u32 (of the rest) | crc32c u32 (of the rest) | version u8 | messages          big-endian
    messages a MessagePack array of [Raft group id, [the message's tag, its fields in declaration order]]

`decode` returns what `encode` was given, and raises `BadMessage` for anything that is not a list of valid messages.
`Frames` rejects an oversized frame by its length alone.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from crc32c import crc32c
from msgspec import DecodeError, msgpack

from raftish.core import membership as members
from raftish.core.entries import Kind, Unsigned
from raftish.core.messages import AppendRequest, Message, SnapshotRequest

VERSION: Final = 3
DEFAULT_MAX_FRAME_BYTES: Final = 128 << 20
"""Larger than the largest record batch that a broker can be configured to accept."""
_LENGTH: Final = struct.Struct(">I")
_PREFIX: Final = struct.Struct(">II")
_VERSION_AND_ARRAY: Final = struct.Struct(">BBI")
_ARRAY_32: Final = 0xDD
_CRC_AND_VERSION: Final = struct.Struct(">IB")

encode_message: Final = msgpack.Encoder().encode
"""Encodes one (Raft group id, message) for `frame_of`."""
_decode_messages: Final = msgpack.Decoder(list[tuple[Unsigned, Message]]).decode


class BadMessage(ValueError):
    """A frame or datagram that is malformed, has another version, or fails authentication."""


def encode(messages: Iterable[tuple[int, Message]]) -> bytes:
    """Return the frame, with its length, for these (Raft group id, message) pairs."""
    return frame_of(list(map(encode_message, messages)))


def frame_of(encoded: Sequence[bytes]) -> bytes:
    """Like `encode`, for results of `encode_message`."""
    head = _VERSION_AND_ARRAY.pack(VERSION, _ARRAY_32, len(encoded))
    crc, size = crc32c(head), 4 + len(head)
    for message in encoded:
        crc = crc32c(message, crc)
        size += len(message)
    return b"".join([_PREFIX.pack(size, crc), head, *encoded])


def decode(frame: bytes | memoryview) -> list[tuple[int, Message]]:
    """Return the messages of a frame without its length, as `Frames` yields it. Raises `BadMessage`."""
    view = memoryview(frame)
    try:
        crc, version = _CRC_AND_VERSION.unpack_from(view)
        if crc != crc32c(view[4:]):
            raise ValueError("the checksum of the frame does not match")
        if version != VERSION:
            raise ValueError(f"unsupported frame version {version}; this node speaks version {VERSION}")
        messages = _decode_messages(view[_CRC_AND_VERSION.size :])
        for _, message in messages:
            if type(message) is AppendRequest:
                _check_entries(message)
            elif type(message) is SnapshotRequest:
                members.decode(members.encode(message.membership))
    except (struct.error, DecodeError, ValueError, RecursionError) as error:
        raise BadMessage(str(error)) from error
    return messages


def _check_entries(message: AppendRequest) -> None:
    """Raise ValueError unless the entries can follow the message's previous entry."""
    index, term = message.prev_index, message.prev_term
    for entry in message.entries:
        index += 1
        if entry.index != index:
            raise ValueError(f"entry {entry.index} in the place of entry {index}")
        if not term <= entry.term <= message.term:
            raise ValueError(f"an entry of term {entry.term} after {term}, in a message of {message.term}")
        term = entry.term
        if entry.kind and entry.kind is Kind.MEMBERSHIP:
            members.decode(entry.payload)


class Frames:
    """Splits a byte stream into frames."""

    def __init__(self, max_frame_bytes: int = DEFAULT_MAX_FRAME_BYTES) -> None:
        self._max = max_frame_bytes
        self._unfinished = bytearray()
        self._needed_bytes = 0
        """How long `_unfinished` must be before it is worth another look."""

    def feed(self, data: bytes) -> Iterator[memoryview]:
        """Add `data` and yield each complete frame, without its length. Raises `BadMessage`."""
        view = memoryview(data)
        if self._unfinished:
            self._unfinished += data
            if len(self._unfinished) < self._needed_bytes:
                return
            view, self._unfinished = memoryview(self._unfinished), bytearray()
        while view:
            size = _LENGTH.unpack_from(view)[0] if len(view) >= 4 else 0
            if size > self._max:
                raise BadMessage(f"a frame of {size} bytes exceeds the limit of {self._max}")
            if len(view) < 4 + size:
                self._unfinished, self._needed_bytes = bytearray(view), 4 + size
                return
            yield view[4 : 4 + size]
            view = view[4 + size :]
