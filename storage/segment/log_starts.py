"""The `log-starts` file, which records the log start offsets that DeleteRecords and retention have set.

Without it, a reader that uses only the files (`storage.log.sealed`) would return deleted records. The metadata
store is authoritative; this file is a copy that is replaced shortly after each change. It is flushed before it is
renamed, is protected by CRCs, and includes the topic id so that it never applies to another topic's segments.

    header    32 bytes: magic, version, body size, body CRC, and a header CRC in the last 4
    body      msgpack [topic id, {partition: first offset}]
"""

from __future__ import annotations

import struct
import uuid
from collections.abc import Mapping
from typing import Final, NamedTuple

import msgpack
from crc32c import crc32c

from storage.io.disk import Disk, join
from storage.io.small_files import read_file
from storage.segment.format import LOG_STARTS_NAME, CorruptLog, UnknownFormat

LOG_STARTS_VERSION: Final = 1
_MAGIC: Final = b"SEALOGLS"
# magic, version, body size, body CRC
_HEADER: Final = struct.Struct(">8sH2xII")
_HEADER_BYTES: Final = 32
_CRC: Final = struct.Struct(">I")


class LogStarts(NamedTuple):
    """Log start offsets by partition. A partition that is not listed starts at 0."""

    topic_id: uuid.UUID
    offsets: dict[int, int]


def encode_log_starts(topic_id: uuid.UUID, offsets: Mapping[int, int]) -> bytes:
    body: bytes = msgpack.packb([topic_id.bytes, dict(sorted(offsets.items()))])
    header = _HEADER.pack(_MAGIC, LOG_STARTS_VERSION, len(body), crc32c(body))
    header += bytes(_HEADER_BYTES - _CRC.size - len(header))
    return header + _CRC.pack(crc32c(header)) + body


def decode_log_starts(data: bytes, path: str) -> LogStarts:
    """Decode a `log-starts` file. Raises CorruptLog or UnknownFormat."""
    if len(data) < _HEADER_BYTES or data[:8] != _MAGIC:
        raise CorruptLog(path, 0, "this is not a log-starts file")
    header = data[: _HEADER_BYTES - _CRC.size]
    _, version, size, body_crc = _HEADER.unpack_from(data)
    body = data[_HEADER_BYTES:]
    if (
        _CRC.unpack_from(data, len(header))[0] != crc32c(header)
        or len(body) != size
        or crc32c(body) != body_crc
    ):
        raise CorruptLog(path, 0, "the log starts are damaged")
    if version != LOG_STARTS_VERSION:
        raise UnknownFormat(
            path, 0, f"format version {version} is unknown, this program reads {LOG_STARTS_VERSION}"
        )
    topic_id, offsets = msgpack.unpackb(body, strict_map_key=False)
    return LogStarts(uuid.UUID(bytes=topic_id), offsets)


def log_starts_path(directory: str) -> str:
    return join(directory, LOG_STARTS_NAME)


def read_log_starts(disk: Disk, directory: str) -> LogStarts | None:
    """Read the file, or return None if it does not exist. Raises CorruptLog, UnknownFormat or OSError."""
    path = log_starts_path(directory)
    data = read_file(disk, path)
    return decode_log_starts(data, path) if data is not None else None
