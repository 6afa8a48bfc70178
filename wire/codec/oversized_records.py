"""Finds batches above their topic's size limit while a large Produce request arrives, so that they take no memory.

Only the header of such a batch is kept, which is enough to reject it with MESSAGE_TOO_LARGE. If the limit is raised
before the request is complete, the zeros in place of the records fail the CRC check, and the client retries. The
scan gives up on anything unusual, and after `MAX_STEPS`; the rest of the request is then kept.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Generator
from typing import Final
from uuid import UUID

from wire.apis import ApiKey
from wire.codec.header import ProtocolError, parse_request_header
from wire.framing import LargeFrame
from wire.packing import read_unsigned_varint
from wire.records.batch import BATCH_HEADER_SIZE

MostBytes = Callable[[str | UUID], int]
"""Returns the largest batch size, in bytes, of the topic with this name or id."""

LEFT_OUT_FROM_BYTES: Final = 256 << 10
"""Smaller batches are always kept."""
MAX_STEPS: Final = 1_000
"""How many lengths and counts are read from one frame: enough for a few hundred partitions."""
MAX_HEAD_BYTES: Final = 256 << 10
"""The scan stops if the request header is still incomplete after this many bytes."""

_INT16: Final = struct.Struct(">h")
_INT32: Final = struct.Struct(">i")
_FIRST_FLEXIBLE: Final = 9
_FIRST_WITH_TOPIC_ID: Final = 13
_TOPIC_ID_BYTES: Final = 16
_ACKS_AND_TIMEOUT: Final = 6

_Steps = Generator[None, None, None]
"""Yields when it needs more bytes."""
_Number = Generator[None, None, int]
"""Like `_Steps`, and returns a number."""


class OversizedRecords:
    """Scans one frame."""

    def __init__(self, frame: LargeFrame, most_bytes: MostBytes) -> None:
        self.frame = frame
        self._steps: _Steps | None = _look(frame, most_bytes)

    def look(self) -> None:
        """Scan the bytes that have arrived so far."""
        if self._steps is not None:
            try:
                next(self._steps)
            except (StopIteration, ValueError):
                self._steps = None


def _look(frame: LargeFrame, most_bytes: MostBytes) -> _Steps:
    while True:
        try:
            header = parse_request_header(frame.view[: len(frame)])
            break
        except ProtocolError:
            if len(frame) >= MAX_HEAD_BYTES:
                return
        yield
    if header.api_key != ApiKey.PRODUCE:
        return
    read = _Fields(frame, header.size_bytes, flexible=header.api_version >= _FIRST_FLEXIBLE)
    by_id = header.api_version >= _FIRST_WITH_TOPIC_ID
    size = yield from read.length(_INT16)
    read.position += size + _ACKS_AND_TIMEOUT
    for _ in range((yield from read.length())):
        size = _TOPIC_ID_BYTES if by_id else (yield from read.length(_INT16))
        start = read.position
        read.position += size
        yield from read.wait_for(0)
        raw = bytes(frame.view[start : read.position])
        most = max(most_bytes(UUID(bytes=raw) if by_id else str(raw, "utf-8")), LEFT_OUT_FROM_BYTES)
        for _ in range((yield from read.length())):
            read.position += _INT32.size
            size = yield from read.length()
            if size > most:
                frame.leave_out(read.position + BATCH_HEADER_SIZE, read.position + size)
            read.position += size
            yield from read.tagged_fields()
        yield from read.tagged_fields()


class _Fields:
    """Reads consecutive fields, yielding until their bytes have arrived. The size of null is 0."""

    __slots__ = ("_flexible", "_frame", "_steps_left", "position")

    def __init__(self, frame: LargeFrame, position: int, *, flexible: bool) -> None:
        self._frame = frame
        self._flexible = flexible
        self._steps_left = MAX_STEPS
        self.position = position

    def wait_for(self, size: int) -> _Steps:
        """Yield until `size` more bytes have arrived. Raises ValueError after `MAX_STEPS` calls."""
        self._steps_left -= 1
        if self._steps_left < 0:
            raise ValueError("too much to look through")
        while len(self._frame) < self.position + size:
            yield

    def length(self, layout: struct.Struct = _INT32) -> _Number:
        """Read the length of an array, of records or of a string. `layout` is for versions that are not flexible."""
        if self._flexible:
            return max(0, (yield from self._varint()) - 1)
        yield from self.wait_for(layout.size)
        (size,) = layout.unpack_from(self._frame.view, self.position)
        self.position += layout.size
        return max(0, int(size))

    def tagged_fields(self) -> _Steps:
        if self._flexible:
            for _ in range((yield from self._varint())):
                yield from self._varint()
                size = yield from self._varint()
                self.position += size

    def _varint(self) -> _Number:
        while True:
            yield from self.wait_for(1)
            try:
                value, self.position = read_unsigned_varint(
                    self._frame.view[: len(self._frame)], self.position
                )
            except IndexError:
                yield
            else:
                return value
