"""Reads a range's entries by Raft index, to send them to followers.

All CRCs are verified, so damage on one disk is not replicated. See docs/raft.md, "The range log as a Raft log".
"""

from __future__ import annotations

from functools import partial
from typing import Final

from storage.segment.format import (
    CONTROL_ENTRY_FLAGS,
    ENTRY,
    ENTRY_HEADER_BYTES,
    GUARDED_BYTES,
    MEMBERS_FLAG,
    NOOP_FLAG,
    ROLL_FLAG,
    TRANSACTION_FLAG,
    CorruptLog,
    decode_control_entry,
    entry_is_valid,
)
from storage.segment.numbering import MEMBERSHIP, NOOP, NORMAL, POSITION_EVERY_BYTES, Entry
from storage.segment.payloads import Roll, decode, encode_batch
from storage.segment.segment_file import Segment
from wire.errors import KafkaError
from wire.records.batch import BATCH_HEADER_SIZE, check_crc, parse_header

KIND_OF: Final = {NOOP_FLAG: NOOP, MEMBERS_FLAG: MEMBERSHIP, ROLL_FLAG: NORMAL, TRANSACTION_FLAG: NORMAL}


def read_entries(
    segment: Segment, first: int, last: int, max_bytes: int, *, cached_only: bool = False
) -> list[Entry]:
    """Read this segment's entries from `first` to at most `last`: at least one, and more up to `max_bytes`.

    Raises CorruptLog, or as `Segment.read`.
    """
    numbering = segment.load_numbering(cached_only=cached_only)
    index, position = numbering.position_before(first)
    last = min(last, numbering.last_index)
    read = partial(segment.read, cached_only=cached_only)
    data = memoryview(read(min(POSITION_EVERY_BYTES + max_bytes, segment.end - position), position))
    at = 0
    found: list[Entry] = []
    total = 0
    while index <= last:
        if len(data) - at < GUARDED_BYTES:
            if found:
                return found
            position, at = position + at, 0
            data = memoryview(read(min(max(max_bytes, GUARDED_BYTES), segment.end - position), position))
        if len(data) - at < GUARDED_BYTES or not entry_is_valid(
            data[at : at + GUARDED_BYTES], segment.salt, position + at
        ):
            raise CorruptLog(segment.path, position + at, f"entry {index} is damaged")
        _, _, flags, size, partition, term, txn_seq, _ = ENTRY.unpack_from(data, at)
        end = at + ENTRY_HEADER_BYTES + size
        if index >= first:
            if end > len(data):
                if found:
                    return found
                position, at = position + at, 0
                data = memoryview(read(ENTRY_HEADER_BYTES + size, position))
                end = ENTRY_HEADER_BYTES + size
            body = data[at + ENTRY_HEADER_BYTES : end]
            kind, payload = _content(segment, position + at, flags, partition, txn_seq, size, body)
            total += len(payload)
            if found and total > max_bytes:
                return found
            found.append(Entry(term, index, kind, payload))
        elif end > len(data):
            position, at, end = position + end, 0, 0
            data = memoryview(b"")
        at = end
        index += 1
    return found


def read_roll(segment: Segment) -> Roll:
    """Read the entry that ends a rolled segment. Raises CorruptLog or OSError."""
    last = segment.numbering.last_index
    (entry,) = read_entries(segment, last, last, 1)
    if entry.kind != NORMAL or not isinstance(roll := decode(entry.payload, entry.term), Roll):
        raise CorruptLog(segment.path, segment.end, f"entry {last} is not the roll that ends this segment")
    return roll


def _content(
    segment: Segment, position: int, flags: int, partition: int, txn_seq: int, size: int, body: memoryview
) -> tuple[int, bytes]:
    if flags in CONTROL_ENTRY_FLAGS:
        payload = decode_control_entry(body)
        if payload is None:
            raise CorruptLog(segment.path, position, "a control entry is damaged")
        return KIND_OF[flags], payload
    try:
        if flags or len(body) != size or size < BATCH_HEADER_SIZE:
            raise CorruptLog(segment.path, position, "the entry does not contain a complete batch")
        check_crc(body, parse_header(body))
    except KafkaError as error:
        raise CorruptLog(segment.path, position, f"the batch is damaged ({error.message})") from error
    return NORMAL, encode_batch(partition, txn_seq, body, b"")
