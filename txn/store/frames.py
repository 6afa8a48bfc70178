"""The format of a store's snapshot file, and how to read it.

    header   magic | format version u32
    frame    CRC-32C u32 | payload length u32 | kind u32 | the snapshot's lsn u64 | payload

Integers are little-endian. A frame's CRC covers the rest of the frame and is seeded with its position, so a misplaced
frame is detected too. A snapshot is flushed before it gets its name, so it cannot be torn, and any damage is an error.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import repeat
from struct import Struct
from typing import Any, Final, NamedTuple

import msgpack
from crc32c import crc32c

from storage.io.disk import Disk
from txn.store.core.errors import CorruptStore, UnknownFormat
from txn.store.core.ops import Record, Value
from txn.store.core.schema import MAX_FRAME_BYTES

FORMAT_VERSION: Final = 2
FILE_MAGIC: Final = b"metastor"
HEADER: Final = FILE_MAGIC + FORMAT_VERSION.to_bytes(4, "little")
HEADER_BYTES: Final = len(HEADER)

RECORDS: Final = 1
"""A chunk of the records: [key, version, value, ...]."""
END: Final = 2
"""The last frame: [record count, `RESERVED`, the owner's note]."""

_FRAME: Final = Struct("<IIIQ")
FRAME_HEADER_BYTES: Final = _FRAME.size
_new = tuple.__new__  # equivalent to a NamedTuple's constructor, at half the cost


class Frame(NamedTuple):
    kind: int
    lsn: int
    position: int
    content: Any


@dataclass(slots=True)
class Image:
    """The content of a snapshot. The defaults describe an empty store."""

    records: dict[str, Record] = field(default_factory=dict)
    lsn: int = 0
    snapshot_bytes: int = 0
    note: Value = None
    """The owner's data; see `SnapshotFile`."""


def encode_frame_header(position: int, kind: int, lsn: int, payload: bytes) -> bytes:
    """Encode the header for a frame that is written at `position`."""
    rest = _FRAME.pack(0, len(payload), kind, lsn)[4:]
    return crc32c(payload, crc32c(rest, position & 0xFFFFFFFF)).to_bytes(4, "little") + rest


def lsn_of(header: bytes) -> int:
    """Return the lsn in a frame header without validating the frame. Raises ValueError if it is too short."""
    if len(header) < FRAME_HEADER_BYTES:
        raise ValueError("the frame header is incomplete")
    lsn: int = _FRAME.unpack_from(header)[3]
    return lsn


def read_frames(disk: Disk, path: str) -> Iterator[Frame]:
    """Yield a snapshot's frames, of which the last is `END`. Raises `CorruptStore`, `UnknownFormat` or OSError."""
    file = disk.open_readonly(path)
    try:
        header = file.pread(HEADER_BYTES, 0)
        if len(header) < HEADER_BYTES or not header.startswith(FILE_MAGIC):
            raise CorruptStore(path, 0, "the file's header is damaged")
        if header != HEADER:
            raise UnknownFormat(path, int.from_bytes(header[-4:], "little"), FORMAT_VERSION)
        position, kind = HEADER_BYTES, RECORDS
        while kind == RECORDS:
            header = file.pread(FRAME_HEADER_BYTES, position)
            if len(header) < FRAME_HEADER_BYTES:
                raise CorruptStore(path, position, "the snapshot's end is missing")
            _, length, kind, lsn = _FRAME.unpack(header)
            payload = file.pread(min(length, MAX_FRAME_BYTES), position + FRAME_HEADER_BYTES)
            if header != encode_frame_header(position, kind, lsn, payload):
                raise CorruptStore(path, position, "the frame's checksum is wrong")
            if kind not in (RECORDS, END):
                raise CorruptStore(path, position, f"a frame of kind {kind}")
            try:
                content = msgpack.unpackb(payload, strict_map_key=False)
            except (ValueError, TypeError) as error:
                raise _undecodable(path, position, error) from error
            yield Frame(kind, lsn, position, content)
            position += FRAME_HEADER_BYTES + length
        if position < file.size():
            raise CorruptStore(path, position, "bytes follow the snapshot's end")
    finally:
        file.close()


def load_snapshot(disk: Disk, path: str) -> Image:
    """Read a whole snapshot. Raises like `read_frames`."""
    image = Image()
    for kind, lsn, position, content in read_frames(disk, path):
        try:
            if kind == RECORDS:
                made = map(_new, repeat(Record), zip(content[2::3], content[1::3], strict=True))
                image.records.update(zip(content[::3], made, strict=True))
                continue
            count, _, image.note = content
        except (ValueError, TypeError) as error:
            raise _undecodable(path, position, error) from error
        if count != len(image.records):
            raise CorruptStore(
                path, position, f"the snapshot has {len(image.records)} records instead of {count}"
            )
        image.lsn, image.snapshot_bytes = lsn, position
    return image


def _undecodable(path: str, position: int, error: Exception) -> CorruptStore:
    return CorruptStore(path, position, f"its content cannot be decoded: {error}")
