"""The binary format of segment files and checkpoints. See docs/design.md, "Segment files".

Everything is protected by CRC32C. An entry's CRC is seeded with the CRC of the file's header block and with the
entry's position, so an entry is valid only where it was written. Bytes from another file, or an entry embedded in a
record value, cannot pass for one. All integers are big-endian.

    header block    4096 bytes that identify the file, with a CRC in the last 4
    entries         a 32-byte entry header followed by a Kafka record batch, without gaps
    control entries the same header with a flag, followed by a Raft payload
    zeros           preallocated space (ACTIVE only)
    footer          end mark, index blobs, producers, unresolved transactions, summary, trailer (SEALED only)

The transaction outcomes of a sealed segment are stored in a sidecar file; see `storage.segment.sidecar`.

The end mark is an entry without a batch. It is flushed before the rest of the footer is written, which lets
recovery tell an unfinished footer from a damaged entry.
"""

from __future__ import annotations

import re
import struct
import uuid
from typing import Any, Final, NamedTuple

import msgpack
from crc32c import crc32c
from typing_extensions import Buffer

FORMAT_VERSION: Final = 2
_FRAME_VERSION: Final = 1
"""The version of trailers and checkpoints. Both are tied to a segment, whose version determines their content."""
HEADER_BLOCK_BYTES: Final = 4096
ENTRY_HEADER_BYTES: Final = 32
BATCH_PREFIX_BYTES: Final = 61
"""The size of a record batch header, which the entry's CRC covers in full.

The fields that readers act on (attributes, producer, sequence) are thus verified with every entry. The batch's own
CRC, which covers all but the first 21 bytes, is verified when a file is scanned, and by clients.
"""
GUARDED_BYTES: Final = ENTRY_HEADER_BYTES + BATCH_PREFIX_BYTES
"""The size of the entry prefix that the entry's CRC protects, including the CRC itself."""
TRAILER_BYTES: Final = 64
END_FLAG: Final = 1
NOOP_FLAG: Final = 2
MEMBERS_FLAG: Final = 4
ROLL_FLAG: Final = 8
TRANSACTION_FLAG: Final = 16
CONTROL_ENTRY_FLAGS: Final = frozenset({NOOP_FLAG, MEMBERS_FLAG, ROLL_FLAG, TRANSACTION_FLAG})
"""Flags of control entries. They belong to no partition, use no offset (D5) and are skipped by readers."""
ENTRY_MAGIC: Final = 0xE5A7
SEGMENT_SUFFIX: Final = ".seg"
CHECKPOINT_SUFFIX: Final = ".ckpt"
SIDECAR_SUFFIX: Final = ".settled"
TEMPORARY_SUFFIX: Final = ".tmp"
LOG_STARTS_NAME: Final = "log-starts"
TAKING_OVER_NAME: Final = "taking-over"
COMPACTED_NAME: Final = "compacted"
ANCESTORS_NAME: Final = "ancestors"
MAX_PARENTS: Final = 256
MAX_MEMBERS_BYTES: Final = 512

_SEGMENT_MAGIC: Final = b"SEALOGSG"
_TRAILER_MAGIC: Final = b"SEALOGFT"
_CHECKPOINT_MAGIC: Final = b"SEALOGCP"

# magic, version, number of parents, topic id, segment id, first, last, term, created_ms, generation
_HEADER: Final = struct.Struct(">8sHH16sQIIIQI")
# first Raft index, previous entry's term, size of the membership that follows
_NUMBERED: Final = struct.Struct(">QQH")
_NUMBERED_AT: Final = 3072
_MEMBERS_AT: Final = _NUMBERED_AT + _NUMBERED.size
# the first segment id that compaction merged into this file, or 0
_FIRST_COVERED_ID: Final = struct.Struct(">Q")
_FIRST_COVERED_ID_AT: Final = 3064
_CRC: Final = struct.Struct(">I")
# payload CRC, payload size; followed by the payload, zero-padded to BATCH_PREFIX_BYTES
_CONTROL_BODY: Final = struct.Struct(">II")
# magic, version, salt, footer position, summary position, summary size, summary CRC
_TRAILER: Final = struct.Struct(">8sH2xIIIII")
# magic, version, salt, body size, body CRC
_CHECKPOINT: Final = struct.Struct(">8sH2xIII")

pack_crc: Final = _CRC.pack
pack_entry_body: Final = struct.Struct(">HHIIIQI").pack
"""magic, flags, batch size, partition, term, txn_seq, durable position: the entry header without its CRC."""

ENTRY: Final = struct.Struct(">IHHIIIQI")
"""crc, magic, flags, batch size, partition, term, txn_seq, durable position."""


class CorruptLog(Exception):
    """A file is damaged or inconsistent, so continuing would lose or invent data. Includes the path and position."""

    def __init__(self, path: str, position: int, reason: str) -> None:
        super().__init__(f"{path} at byte {position}: {reason}")
        self.path: Final = path
        self.position: Final = position
        self.reason: Final = reason


class UnknownFormat(CorruptLog):
    """A file of a format version that this program does not read."""


class Numbered(NamedTuple):
    """A segment's position in the Raft log of its range. See docs/raft.md, "The range log as a Raft log"."""

    first_index: int
    """The Raft index of the segment's first entry. A range's log starts at index 1."""
    previous_term: int
    """The term of the preceding entry, or 0 if there is none."""
    members: bytes
    """The encoded Raft membership at the start of the segment."""


LOG_START: Final = Numbered(1, 0, b"")


class HeaderBlock(NamedTuple):
    """The identity of a segment file. `salt` is the block's CRC, which ties every entry to this file."""

    topic_id: uuid.UUID
    segment_id: int
    first: int
    last: int
    term: int
    created_ms: int
    parents: tuple[int, ...]
    generation: int
    """How often compaction has rewritten the segment. Generation 0 is the original, without offset gaps.

    A range that inherited a compacted file may use a different non-zero generation in the file name; see
    `storage.log.replicated.ancestry`.
    """
    salt: int
    numbered: Numbered
    """In a compacted file, only the last entry has a known Raft index."""
    first_covered_id: int = 0
    """The first id of the segments that compaction merged into this file, or 0."""

    @property
    def ids(self) -> range:
        """The ids of the segments whose data this file holds."""
        return range(self.first_covered_id or self.segment_id, self.segment_id + 1)


def segment_name(segment_id: int, generation: int = 0) -> str:
    """Return a segment's file name. Each compaction generation has its own file."""
    return f"{segment_id:020d}{f'.{generation}' if generation else ''}{SEGMENT_SUFFIX}"


def sidecar_path(segment_path: str) -> str:
    """Return the sidecar's path for a segment file."""
    return segment_path.removesuffix(SEGMENT_SUFFIX) + SIDECAR_SUFFIX


def checkpoint_name(segment_id: int) -> str:
    return f"{segment_id:020d}{CHECKPOINT_SUFFIX}"


class FileName(NamedTuple):
    """A parsed file name. `generation` is positive for files written by compaction."""

    segment_id: int
    suffix: str
    generation: int


_FILE_NAME: Final = re.compile(
    r"([0-9]{20})(?:\.([1-9][0-9]{0,8})(?=\.se))?(\.seg|\.seg\.tmp|\.ckpt|\.ckpt\.tmp|\.settled|\.settled\.tmp)"
)


def parse_name(name: str) -> FileName | None:
    """Parse the name of a segment, checkpoint or sidecar file. Returns None for any other name."""
    found = _FILE_NAME.fullmatch(name)
    return FileName(int(found[1]), found[3], int(found[2] or 0)) if found else None


def encode_header_block(
    topic_id: uuid.UUID,
    segment_id: int,
    first: int,
    last: int,
    term: int,
    created_ms: int,
    parents: tuple[int, ...],
    generation: int = 0,
    numbered: Numbered = LOG_START,
    first_covered_id: int = 0,
) -> bytes:
    if len(parents) > MAX_PARENTS:
        raise ValueError(f"a segment has at most {MAX_PARENTS} parents")
    if len(numbered.members) > MAX_MEMBERS_BYTES:
        raise ValueError(f"an encoded Raft membership may have at most {MAX_MEMBERS_BYTES} bytes")
    block = bytearray(HEADER_BLOCK_BYTES)
    _HEADER.pack_into(
        block,
        0,
        _SEGMENT_MAGIC,
        FORMAT_VERSION,
        len(parents),
        topic_id.bytes,
        segment_id,
        first,
        last,
        term,
        created_ms,
        generation,
    )
    struct.pack_into(f">{len(parents)}Q", block, _HEADER.size, *parents)
    _FIRST_COVERED_ID.pack_into(block, _FIRST_COVERED_ID_AT, first_covered_id)
    first_index, previous_term, members = numbered
    _NUMBERED.pack_into(block, _NUMBERED_AT, first_index, previous_term, len(members))
    block[_MEMBERS_AT : _MEMBERS_AT + len(members)] = members
    _CRC.pack_into(block, HEADER_BLOCK_BYTES - 4, crc32c(memoryview(block)[:-4]))
    return bytes(block)


def decode_header_block(block: bytes, path: str) -> HeaderBlock:
    """Decode a header block. Raises CorruptLog, or UnknownFormat for an unsupported version."""
    if len(block) < HEADER_BLOCK_BYTES:
        raise CorruptLog(path, 0, f"the file ends after {len(block)} bytes, inside its header block")
    (salt,) = _CRC.unpack_from(block, HEADER_BLOCK_BYTES - 4)
    # All versions keep the magic, version and CRC in place, so damage can be told from a newer format.
    if block[:8] != _SEGMENT_MAGIC:
        raise CorruptLog(path, 0, "this is not a segment file")
    if crc32c(memoryview(block)[: HEADER_BLOCK_BYTES - 4]) != salt:
        raise CorruptLog(path, 0, "the header block is damaged")
    (version,) = struct.unpack_from(">H", block, 8)
    if version != FORMAT_VERSION:
        raise UnknownFormat(
            path, 0, f"format version {version} is unknown, this program reads {FORMAT_VERSION}"
        )
    # fmt: off
    (
        _, _, parent_count, topic, segment_id, first, last, term, created_ms, generation,
    ) = _HEADER.unpack_from(block, 0)
    # fmt: on
    parents = struct.unpack_from(f">{min(parent_count, MAX_PARENTS)}Q", block, _HEADER.size)
    first_index, previous_term, size = _NUMBERED.unpack_from(block, _NUMBERED_AT)
    if not first_index:
        raise UnknownFormat(path, 0, "the segment has no Raft index; read it with the release that wrote it")
    numbered = Numbered(first_index, previous_term, block[_MEMBERS_AT : _MEMBERS_AT + size])
    (first_covered_id,) = _FIRST_COVERED_ID.unpack_from(block, _FIRST_COVERED_ID_AT)
    # fmt: off
    return HeaderBlock(
        uuid.UUID(bytes=topic), segment_id, first, last, term, created_ms, parents, generation, salt, numbered,
        first_covered_id,
    )
    # fmt: on


def entry_is_valid(guarded: memoryview, salt: int, position: int) -> bool:
    """Return whether `guarded`, the first `GUARDED_BYTES` of an entry, is valid at this file position."""
    crc, magic = ENTRY.unpack_from(guarded, 0)[:2]
    return bool(magic == ENTRY_MAGIC and crc == crc32c(guarded[4:], salt ^ position))


def encode_end_mark(header: HeaderBlock, position: int) -> bytes:
    """Encode the end mark for `position`. All earlier entries must be durable before it is written."""
    guarded = pack_entry_body(ENTRY_MAGIC, END_FLAG, 0, 0, 0, 0, position)
    guarded += bytes(BATCH_PREFIX_BYTES)
    return pack_crc(crc32c(guarded, header.salt ^ position)) + guarded


def encode_control_entry(flag: int, payload: bytes, term: int, claim: int, salt: int, position: int) -> bytes:
    """Encode a control entry with its header. `claim` is the durable position to record."""
    body = _CONTROL_BODY.pack(crc32c(payload), len(payload)) + payload
    body = body.ljust(BATCH_PREFIX_BYTES, b"\0")
    header = pack_entry_body(ENTRY_MAGIC, flag, len(body), 0, term, 0, claim)
    crc = pack_crc(crc32c(header + body[:BATCH_PREFIX_BYTES], salt ^ position))
    return crc + header + body


def control_entry_size(payload: bytes) -> int:
    """Return the total size of a control entry with this payload."""
    return ENTRY_HEADER_BYTES + max(BATCH_PREFIX_BYTES, _CONTROL_BODY.size + len(payload))


def decode_control_entry(body: Buffer) -> bytes | None:
    """Return the payload of a control entry's body, or None if it is damaged."""
    view = memoryview(body)
    if len(view) < BATCH_PREFIX_BYTES:
        return None
    crc, size = _CONTROL_BODY.unpack_from(view)
    payload = bytes(view[_CONTROL_BODY.size : _CONTROL_BODY.size + size])
    whole = len(payload) == size and len(view) == max(BATCH_PREFIX_BYTES, _CONTROL_BODY.size + size)
    return payload if whole and crc32c(payload) == crc else None


class Trailer(NamedTuple):
    """The location of a sealed segment's footer and summary, in bytes."""

    footer_position: int
    summary_position: int
    summary_size: int
    summary_crc: int


def encode_trailer(salt: int, trailer: Trailer) -> bytes:
    packed = _TRAILER.pack(_TRAILER_MAGIC, _FRAME_VERSION, salt, *trailer)
    packed += bytes(TRAILER_BYTES - 4 - len(packed))
    return packed + _CRC.pack(crc32c(packed))


def decode_trailer(data: bytes, salt: int) -> Trailer | None:
    """Decode a trailer, or return None if `data` is not a valid trailer of this segment."""
    if len(data) != TRAILER_BYTES or data[:8] != _TRAILER_MAGIC:
        return None
    (crc,) = _CRC.unpack_from(data, TRAILER_BYTES - 4)
    if crc32c(memoryview(data)[: TRAILER_BYTES - 4]) != crc:
        return None
    _, version, found_salt, *fields = _TRAILER.unpack_from(data, 0)
    if version != _FRAME_VERSION or found_salt != salt:
        return None
    return Trailer(*fields)


def encode_checkpoint(salt: int, body: Any) -> bytes:
    packed: bytes = msgpack.packb(body)
    return _CHECKPOINT.pack(_CHECKPOINT_MAGIC, _FRAME_VERSION, salt, len(packed), crc32c(packed)) + packed


def decode_checkpoint(data: bytes, salt: int) -> Any | None:
    """Return a checkpoint's body, or None if it is damaged or belongs to another version or segment."""
    if len(data) < _CHECKPOINT.size:
        return None
    magic, version, found_salt, size, crc = _CHECKPOINT.unpack_from(data, 0)
    if magic != _CHECKPOINT_MAGIC or version != _FRAME_VERSION or found_salt != salt:
        return None
    body = memoryview(data)[_CHECKPOINT.size :]
    if len(body) != size or crc32c(body) != crc:
        return None
    return unpack(body)


def unpack(data: Buffer) -> Any:
    """Decode msgpack data whose CRC has already been verified."""
    return msgpack.unpackb(data, strict_map_key=False, use_list=True)
