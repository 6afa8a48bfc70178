"""The binary format of the store's files: a header block followed by frames. No I/O.

Each frame has a CRC-32C that covers its position and is salted with the file number, so damaged or misplaced frames
are detected. Each frame header also records the log's durable lsn at the time of writing. That lets a reader tell a
torn tail from lost data: if a valid frame after the damage reports the damaged batch as durable, the damage is not
an interrupted write.

Header block (4096 bytes): magic, format version, kind, number, CRC. Frame: magic, CRC, payload length, kind, lsn,
durable lsn, position, payload. All integers are little-endian. The space after the last frame is zero-filled.
"""

from __future__ import annotations

from struct import Struct
from typing import NamedTuple

from crc32c import crc32c

from storage.io.zeros import used_bytes
from txn.store.core.errors import CorruptStore, UnknownFormat
from txn.store.core.schema import MAX_FRAME_BYTES

FORMAT_VERSION = 1
HEADER_BYTES = 4096
"""The header has its own disk block, so that a torn frame write cannot damage it."""

LOG = 1
SNAPSHOT = 2

BATCH = 1
"""A log batch: [next sequence, [key, value, ...], [deleted key, ...]]. Batch lsns are consecutive."""
MARK = 2
"""A frame without payload that only records the durable lsn. Its lsn is that of the preceding batch."""
RECORDS = 3
"""A chunk of a snapshot: [key, version, value, ...]. Its lsn is the snapshot's."""
END = 4
"""The last frame of a snapshot: [record count, next sequence], followed by the owner's `note` if there is one."""

FILE_MAGIC = b"metastor"
FRAME_MAGIC = b"\xa5Mf\x1e"

_FILE_HEADER = Struct("<8sIIQI")
_FRAME_START = Struct("<4sI")
_FRAME_REST = Struct("<IIQQQ")
_FRAME = Struct("<4sIIIQQQ")
FRAME_HEADER_BYTES = _FRAME.size


class Frame(NamedTuple):
    kind: int
    lsn: int
    durable_lsn: int
    position: int
    payload: bytes


def encode_file_header(kind: int, number: int) -> bytes:
    fields = _FILE_HEADER.pack(FILE_MAGIC, FORMAT_VERSION, kind, number, 0)[:-4]
    return (fields + crc32c(fields).to_bytes(4, "little")).ljust(HEADER_BYTES, b"\0")


def read_file_header(path: str, data: bytes) -> tuple[int, int]:
    """Return (kind, number) from a file header. Raises `UnknownFormat` or `CorruptStore`."""
    if len(data) < _FILE_HEADER.size or not data.startswith(FILE_MAGIC):
        raise CorruptStore(path, 0, "the file's header is damaged")
    _, version, found_kind, found_number, crc = _FILE_HEADER.unpack_from(data)
    # Check the version first, because other versions may lay out the remaining fields differently.
    if version != FORMAT_VERSION:
        raise UnknownFormat(path, version, FORMAT_VERSION)
    if crc != crc32c(data[: _FILE_HEADER.size - 4]):
        raise CorruptStore(path, 0, "the file's header is damaged")
    return found_kind, found_number


def check_file_header(path: str, data: bytes, kind: int, number: int) -> None:
    """Check that a file header has the expected kind and number. Raises `UnknownFormat` or `CorruptStore`."""
    found_kind, found_number = read_file_header(path, data)
    if (found_kind, found_number) != (kind, number):
        raise CorruptStore(path, 0, f"this is file {found_number} of kind {found_kind}: was it renamed?")


def encode_frame_header(
    file_number: int, position: int, kind: int, lsn: int, durable_lsn: int, payload: bytes
) -> bytes:
    """Encode the header for a frame that is written at `position` in file `file_number`."""
    rest = _FRAME_REST.pack(len(payload), kind, lsn, durable_lsn, position)
    return _FRAME_START.pack(FRAME_MAGIC, crc32c(payload, crc32c(rest, file_number & 0xFFFFFFFF))) + rest


def lsn_of(header: bytes) -> int:
    """Return the lsn in a frame header without validating the frame. Raises ValueError if it is too short."""
    if len(header) < FRAME_HEADER_BYTES:
        raise ValueError("the frame header is incomplete")
    lsn: int = _FRAME.unpack_from(header)[4]
    return lsn


class Tail(NamedTuple):
    """Describes the bytes after the last valid frame of a file."""

    position: int
    """The end of the valid frames."""
    dropped_bytes: int
    """The distance from `position` to the last non-zero byte; 0 for a clean end."""
    claimed_lsn: int
    """The highest durable lsn recorded by a valid frame after the damage, or 0 if there is none."""
    reason: str
    """A description of the damage at `position`; empty for a clean end."""


class FrameReader:
    """An incremental parser for the bytes after a file's header. It yields frames up to the first damage."""

    def __init__(self, file_number: int) -> None:
        self._salt = file_number & 0xFFFFFFFF
        self._data = b""
        self._position = HEADER_BYTES
        """The file position of `_data`."""
        self._end = HEADER_BYTES
        """The end of the valid frames."""
        self._reason = ""
        self._last_used = HEADER_BYTES
        self._claimed_lsn = 0

    def feed(self, data: bytes) -> list[Frame]:
        """Consume more bytes and return the frames that they complete. Returns no frames after damage."""
        used = used_bytes(data)
        if used:
            self._last_used = self._position + len(self._data) + used
        self._data = self._data + data if self._data else data
        if self._reason:
            self._search(final=False)
            return []
        return self._read()

    def finish(self) -> Tail:
        """Signal the end of the file and return its tail."""
        if self._data and not self._reason:
            self._damaged("the frame is cut short")
        if self._reason:
            self._search(final=True)
        dropped_bytes = max(0, self._last_used - self._end)
        return Tail(self._end, dropped_bytes, self._claimed_lsn, self._reason if dropped_bytes else "")

    def _read(self) -> list[Frame]:
        frames: list[Frame] = []
        data = self._data
        at = 0
        size = len(data)
        while size - at >= FRAME_HEADER_BYTES:
            frame = self._frame_at(data, at)
            if frame is None:
                break
            if isinstance(frame, str):
                self._end = self._position + at
                self._cut(at)
                self._damaged(frame)
                self._search(final=False)
                return frames
            frames.append(frame)
            at += FRAME_HEADER_BYTES + len(frame.payload)
        self._end = self._position + at
        self._cut(at)
        return frames

    def _frame_at(self, data: bytes, at: int) -> Frame | str | None:
        """Return the frame at `at`, a description of its damage, or None if more bytes are needed."""
        magic, crc, length, kind, lsn, durable_lsn, position = _FRAME.unpack_from(data, at)
        if magic != FRAME_MAGIC:
            return "no frame starts here"
        if length > MAX_FRAME_BYTES:
            return f"the frame claims to be {length} bytes long"
        if position != self._position + at:
            return f"the frame belongs at byte {position}"
        start = at + FRAME_HEADER_BYTES
        payload = data[start : start + length]
        if len(payload) < length:
            return None
        if crc != crc32c(payload, crc32c(data[at + _FRAME_START.size : start], self._salt)):
            return "the frame's checksum is wrong"
        return Frame(kind, lsn, durable_lsn, position, payload)

    def _damaged(self, reason: str) -> None:
        self._reason = reason
        # Skip one byte so that the search does not find the damaged frame again.
        self._cut(1)

    def _search(self, *, final: bool) -> None:
        """Scan for valid frames after the damage, only to read their durable lsn."""
        at = 0
        while True:
            found = self._data.find(FRAME_MAGIC, at)
            if found < 0:
                self._cut(max(at, len(self._data) - len(FRAME_MAGIC) + 1))
                return
            at = found
            frame = self._frame_at(self._data, at) if len(self._data) - at >= FRAME_HEADER_BYTES else None
            if isinstance(frame, Frame):
                self._claimed_lsn = max(self._claimed_lsn, frame.durable_lsn)
                at += FRAME_HEADER_BYTES + len(frame.payload)
            elif frame is None and not final:
                self._cut(at)
                return
            else:
                at += 1

    def _cut(self, size: int) -> None:
        self._data = self._data[size:]
        self._position += size
