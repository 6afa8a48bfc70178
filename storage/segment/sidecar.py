"""The sidecar file with a sealed segment's transaction outcomes: `<segment>[.<generation>].settled`.

Together with its sidecar, a sealed segment can be read without a broker. A sidecar is written only when
all outcomes in the segment are final, so it never changes. It is flushed before it is renamed, is protected by
CRCs, and is tied to one segment file by that file's salt. A lost sidecar is written again.

    header    64 bytes: magic, version, the segment's salt, body size, body CRC, and a header CRC in the last 4
    body      a sequence of msgpack objects:
              [topic, topic id, segment id, generation]
              then for each partition, in chunks: [partition, first, end, [producer id, first, last, ...]]

The segment's owner supplies the outcomes.
"""

from __future__ import annotations

import struct
import uuid
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

import msgpack
from crc32c import crc32c

from storage.io.disk import Disk
from storage.io.small_files import read_file, replace_file
from storage.segment.format import TEMPORARY_SUFFIX, CorruptLog, UnknownFormat, sidecar_path

SIDECAR_VERSION: Final = 1
SIDECAR_HEADER_BYTES: Final = 64
RANGES_PER_STEP: Final = 2_000
"""Aborted ranges written per event-loop iteration."""

_MAGIC: Final = b"SEALOGST"
# magic, version, salt, body size, body CRC
_HEADER: Final = struct.Struct(">8sH2xIQI")
_CRC: Final = struct.Struct(">I")


class Aborted(NamedTuple):
    """Every transactional batch of this producer id with a base offset within first..last is aborted."""

    producer_id: int
    first: int
    last: int


class ResolvedPartition(NamedTuple):
    """The outcomes of the offsets in [first, end). Everything that is not in `aborted` is committed.

    Offsets below `first` were deleted before the file was written, and their outcomes are unknown.
    """

    first: int
    end: int
    aborted: list[Aborted]


class Owner(NamedTuple):
    """Identifies the segment that a sidecar describes."""

    topic: str
    topic_id: uuid.UUID
    segment_id: int
    generation: int


class Sidecar(NamedTuple):
    """The contents of a sidecar."""

    owner: Owner
    partitions: dict[int, ResolvedPartition]


Partitions = Iterable[tuple[int, ResolvedPartition]]


def _pieces(owner: Owner, partitions: Partitions) -> Iterator[bytes]:
    """Yield the encoded body in pieces of bounded size."""
    yield msgpack.packb([owner.topic, owner.topic_id.bytes, owner.segment_id, owner.generation])
    for partition, found in partitions:
        for at in range(0, max(1, len(found.aborted)), RANGES_PER_STEP):
            flat = [value for one in found.aborted[at : at + RANGES_PER_STEP] for value in one]
            yield msgpack.packb([partition, found.first, found.end, flat])


def encode_sidecar(salt: int, owner: Owner, partitions: Partitions) -> Iterator[tuple[int, bytes]]:
    """Yield the file as (position, data) pieces of bounded size. The header comes last."""
    position, crc = SIDECAR_HEADER_BYTES, 0
    for piece in _pieces(owner, partitions):
        yield position, piece
        position, crc = position + len(piece), crc32c(piece, crc)
    header = _HEADER.pack(_MAGIC, SIDECAR_VERSION, salt, position - SIDECAR_HEADER_BYTES, crc)
    header += bytes(SIDECAR_HEADER_BYTES - _CRC.size - len(header))
    yield 0, header + _CRC.pack(crc32c(header))


def write_now(disk: Disk, segment_path: str, salt: int, owner: Owner, partitions: Partitions) -> None:
    """Write, flush and rename the sidecar synchronously. The caller must flush the directory. Raises OSError."""
    data = b"".join(piece for _, piece in sorted(encode_sidecar(salt, owner, partitions)))
    replace_file(disk, sidecar_path(segment_path), data, TEMPORARY_SUFFIX)


def read_sidecar(disk: Disk, segment_path: str, salt: int) -> Sidecar | None:
    """Read a segment's sidecar, or return None if it has none. Raises CorruptLog, UnknownFormat or OSError."""
    path = sidecar_path(segment_path)
    data = read_file(disk, path)
    return decode_sidecar(data, path, salt) if data is not None else None


def decode_sidecar(data: bytes, path: str, salt: int | None) -> Sidecar:
    """Decode a sidecar. `salt` is that of the expected segment, or None to accept any.

    Raises:
        CorruptLog: The file is damaged or belongs to another segment.
        UnknownFormat: The file has an unsupported version.
    """
    if len(data) < SIDECAR_HEADER_BYTES:
        raise CorruptLog(path, len(data), "the file ends inside its header")
    if data[:8] != _MAGIC:
        raise CorruptLog(path, 0, "this is not a .settled file")
    (crc,) = _CRC.unpack_from(data, SIDECAR_HEADER_BYTES - _CRC.size)
    if crc != crc32c(data[: SIDECAR_HEADER_BYTES - _CRC.size]):
        raise CorruptLog(path, 0, "the header is damaged")
    _, version, found_salt, size, body_crc = _HEADER.unpack_from(data)
    if version != SIDECAR_VERSION:
        raise UnknownFormat(
            path, 0, f"format version {version} is unknown, this program reads {SIDECAR_VERSION}"
        )
    body = memoryview(data)[SIDECAR_HEADER_BYTES:]
    if len(body) != size or crc32c(body) != body_crc:
        raise CorruptLog(path, SIDECAR_HEADER_BYTES, "the outcomes are damaged")
    if salt not in (None, found_salt):
        raise CorruptLog(path, 0, "the sidecar belongs to another segment file")
    unpacker = msgpack.Unpacker(use_list=True, max_buffer_size=len(body) + 1)
    unpacker.feed(body)
    topic, topic_id, segment_id, generation = next(unpacker)
    partitions: dict[int, ResolvedPartition] = {}
    for partition, first, end, flat in unpacker:
        found = partitions.setdefault(partition, ResolvedPartition(first, end, []))
        values = iter(flat)
        found.aborted.extend(map(Aborted, values, values, values))
    return Sidecar(Owner(topic, uuid.UUID(bytes=topic_id), segment_id, generation), partitions)
