"""Turns queued batches into segment entries.

Batches of one partition keep their append order and are written next to each other, which makes index runs long. An
entry's header is built once, when its file position is known.
"""

from __future__ import annotations

from typing import Final

from crc32c import crc32c
from msgspec import Struct
from typing_extensions import Buffer

from storage.log.partition import PartitionLog
from storage.segment.format import ENTRY_HEADER_BYTES, ENTRY_MAGIC, pack_crc, pack_entry_body
from storage.segment.segment_file import Segment

JOIN_BELOW_BYTES: Final = 4096
"""If a write's buffers are smaller than this on average, joining them is cheaper than a long I/O vector."""

ASSIGNED_BYTES: Final = 16
"""The size of the batch prefix that is rewritten when offsets are assigned."""

Queued = tuple[bytes, bytes | memoryview, int, int, int, int, int]
"""(rewritten prefix, rest of the batch, size, base offset, end offset, txn_seq, max timestamp)"""


class Framed(Struct, frozen=True):
    """Entries ready to be written at the end of a segment."""

    buffers: list[Buffer]
    end: int
    """The segment's end position after the write."""
    ends: dict[PartitionLog, int]
    """Each partition's end offset after the write."""


def frame(segment: Segment, queue: dict[PartitionLog, list[Queued]], term: int, run_bytes: int) -> Framed:
    """Build the entries for all queued batches at the end of the segment, and add them to its indexes."""
    salt = segment.salt
    split = segment.guarded_bytes - ENTRY_HEADER_BYTES - ASSIGNED_BYTES
    claim = segment.durable_end
    start = position = segment.end
    runs = 0
    buffers: list[Buffer] = []
    ends: dict[PartitionLog, int] = {}
    for log, entries in queue.items():
        partition = log.partition
        index = segment.indexes.get(partition)
        if index is None:
            index = segment.index_of(partition, entries[0][3])
            log.add_index(index)
        end_offset = 0
        for prefix, rest, size, base_offset, end_offset, txn_seq, timestamp in entries:
            guarded = (
                pack_entry_body(ENTRY_MAGIC, 0, size, partition, term, txn_seq, claim) + prefix + rest[:split]
            )
            buffers.append(pack_crc(crc32c(guarded, salt ^ position)) + guarded)
            buffers.append(rest[split:])
            size += ENTRY_HEADER_BYTES
            runs += index.add(base_offset, end_offset, position, size, term, timestamp, run_bytes)
            if txn_seq:
                index.mark_transactional(base_offset, end_offset)
            position += size
            segment.entries += 1
        ends[log] = end_offset
    segment.runs += runs
    if position - start < JOIN_BELOW_BYTES * len(buffers):
        buffers = [b"".join(buffers)]
    return Framed(buffers, position, ends)
