"""Kafka's framing: every message is preceded by its length in 4 bytes.

The reader holds at most one unfinished frame. It uses memory only for bytes that have arrived, never for a length
that the peer claims. It copies each byte at most once, and not at all if a frame arrives in one piece.

This module is compiled where a C compiler exists (`wire.native`).
"""

from __future__ import annotations

import mmap
import struct
from collections.abc import Callable, Iterable
from typing import Final

import cython
from typing_extensions import Buffer

_LENGTH: Final = struct.Struct(">i")
LENGTH_SIZE: Final = 4
LARGE_FRAME_BYTES: Final = 4 << 20
"""A larger frame gets a memory mapping of its own, whose pages are allocated as the bytes arrive."""


class FrameError(Exception):
    """A frame has an invalid length. The rest of the stream cannot be parsed, so the connection must be closed."""


Allocate = Callable[[int], memoryview]
"""Returns a writable buffer of the given size whose pages are allocated on first use. Raises FrameError at a limit."""


def anonymous_memory(size_bytes: int) -> memoryview:
    return memoryview(mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS))


def total_bytes(buffers: Iterable[Buffer]) -> cython.Py_ssize_t:
    """Return the combined size of `buffers`."""
    total: cython.Py_ssize_t = 0
    for buffer in buffers:
        if isinstance(buffer, bytes):
            total += len(buffer)
        elif isinstance(buffer, memoryview):
            total += buffer.nbytes
        else:
            total += memoryview(buffer).nbytes
    return total


@cython.final
@cython.cclass
class FrameReader:
    """Splits a byte stream into frames. Does no I/O."""

    _max_frame_bytes: cython.longlong
    _allocate: Allocate
    _prefix: bytes  # the first bytes of an unfinished frame's length field
    _frame: bytearray | None  # the bytes of an unfinished frame, once its length is known
    _large: LargeFrame | None  # the unfinished frame, if it is larger than `LARGE_FRAME_BYTES`
    _length: cython.Py_ssize_t
    _broken: cython.bint

    def __init__(self, max_frame_bytes: int, allocate: Allocate = anonymous_memory) -> None:
        self._max_frame_bytes = max_frame_bytes
        self._allocate = allocate
        self._prefix = b""
        self._frame = None
        self._large = None
        self._length = 0
        self._broken = False

    def set_limit(self, max_frame_bytes: int) -> None:
        """Change the limit for frames whose length has not arrived yet."""
        self._max_frame_bytes = max_frame_bytes

    @property
    def buffered_bytes(self) -> int:
        """How many bytes of an unfinished frame have arrived."""
        kept = self._frame if self._large is None else self._large
        return len(self._prefix) + (0 if kept is None else len(kept))

    @property
    def announced_bytes(self) -> int:
        """The length of the unfinished frame. It is 0 for a large frame, whose memory `allocate` accounts for."""
        return 0 if self._frame is None else self._length

    @property
    def large(self) -> LargeFrame | None:
        """The large frame that is arriving."""
        return self._large

    def feed(self, data: Buffer) -> list[memoryview]:
        """Take the next bytes of the stream and return the frames that they complete, without their length fields.

        The frames may be views of `data`, so the caller must not modify it.

        Raises:
            FrameError: A length is negative or above the limit. Every later call raises too.
        """
        if self._broken:
            raise FrameError("the stream is broken")
        frames: list[memoryview] = []
        view = memoryview(data)
        end: cython.Py_ssize_t = len(view)
        position: cython.Py_ssize_t = 0
        if self._large is not None or self._frame is not None or self._prefix:
            position = self._resume(view, frames)
            if self._large is not None or self._frame is not None:
                return frames
        while end - position >= LENGTH_SIZE:
            length: cython.Py_ssize_t = self._checked_length(view, position)
            position += LENGTH_SIZE
            stop: cython.Py_ssize_t = position + length
            if stop > end:
                self._begin(length)
                self._resume(view[position:], frames)
                return frames
            frames.append(view[position:stop])
            position = stop
        if position < end:
            self._prefix += bytes(view[position:])
        return frames

    def pass_over(self, size: int) -> list[memoryview]:
        """Count `size` discarded bytes of the large frame. Return the frame if that completes it."""
        if self._large is None:
            raise ValueError("no large frame is arriving")
        self._large.pass_over(size)
        return self._whole()

    def drop(self) -> None:
        """Release the unfinished frame. The reader accepts no more data."""
        self._broken = True
        self._prefix, self._frame, self._large = b"", None, None

    def _whole(self) -> list[memoryview]:
        """Return the large frame if it is complete."""
        if self._large is None or not self._large.is_whole:
            return []
        frame, self._large = self._large.view.toreadonly(), None
        return [frame]

    def _begin(self, length: int) -> None:
        self._length = length
        if length <= LARGE_FRAME_BYTES:
            self._frame = bytearray()
            return
        try:
            self._large = LargeFrame(self._allocate(length))
        except FrameError:
            self._broken = True
            raise

    def _resume(self, view: memoryview, frames: list[memoryview]) -> int:
        """Continue the unfinished frame. Return how many bytes of `view` it took."""
        position = 0
        if self._large is None and self._frame is None:
            position = LENGTH_SIZE - len(self._prefix)
            if len(view) < position:
                return 0
            self._begin(self._checked_length(self._prefix + bytes(view[:position]), 0))
            self._prefix = b""
        if self._large is not None:
            position += self._large.take(view[position:])
            frames += self._whole()
            return position
        frame = self._frame
        assert frame is not None
        stop = position + self._length - len(frame)
        frame += view[position:stop]
        if len(frame) < self._length:
            return len(view)
        self._frame = None
        frames.append(memoryview(frame).toreadonly())
        return stop

    @cython.cfunc
    def _checked_length(self, data: bytes | memoryview, position: cython.Py_ssize_t) -> cython.Py_ssize_t:
        length: cython.Py_ssize_t = _LENGTH.unpack_from(data, position)[0]
        if 0 <= length <= self._max_frame_bytes:
            return length
        self._broken = True
        raise FrameError(f"frame of {length} bytes, the limit is {self._max_frame_bytes}")


class LargeFrame:
    """A frame with its own memory mapping, filled as its bytes arrive.

    A part that is not needed can be left out. Its pages are never written, so they take no memory and read as zeros.
    """

    __slots__ = ("_filled", "_left_out_from", "_left_out_to", "view")

    def __init__(self, view: memoryview) -> None:
        self.view = view
        self._filled = 0
        self._left_out_from = self._left_out_to = 0

    def __len__(self) -> int:
        """The number of bytes that have arrived, including those left out."""
        return self._filled

    @property
    def is_whole(self) -> bool:
        return self._filled == len(self.view)

    def leave_out(self, start: int, stop: int) -> None:
        """Discard the bytes from `start` to `stop` that have not arrived yet. Replaces the previous range."""
        self._left_out_from, self._left_out_to = start, min(stop, len(self.view))

    @property
    def unwanted_bytes(self) -> int:
        """How many of the next bytes are left out."""
        return max(0, self._left_out_to - self._filled) if self._filled >= self._left_out_from else 0

    def pass_over(self, size: int) -> None:
        """Count `size` left-out bytes that the caller has discarded."""
        if not 0 <= size <= self.unwanted_bytes:
            raise ValueError(f"{size} bytes passed over of {self.unwanted_bytes} that are left out")
        self._filled += size

    def take(self, data: memoryview) -> int:
        """Append the bytes of `data` that belong to this frame, and return their number."""
        size = min(len(data), len(self.view) - self._filled)
        taken = 0
        while taken < size:
            unwanted = min(self.unwanted_bytes, size - taken)
            if unwanted:
                self._filled += unwanted
                taken += unwanted
                continue
            kept = size - taken
            if self._filled < self._left_out_from:
                kept = min(kept, self._left_out_from - self._filled)
            self.view[self._filled : self._filled + kept] = data[taken : taken + kept]
            self._filled += kept
            taken += kept
        return size
