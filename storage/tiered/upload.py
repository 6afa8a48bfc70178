"""Copies a segment to the bucket: a sealed, resolved one for tiered storage, or any part of one for a backup.

The copy groups the batches by partition, so that reading one partition takes one ranged request and transfers no
other partition's data. Every batch's CRC is checked on the way out, and the copy is read back and checked too. The
segment is not part of the remote log until a manifest that lists it is committed.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from crc32c import crc32c

from storage.io.disk import Disk
from storage.log.reader import StoredBatch
from storage.log.sealed import SealedSegment, UnsealedIndex
from storage.segment.format import CorruptLog
from storage.tiered import manifest as layout
from storage.tiered.manifest import Block, Entry, Extent, PartitionBlocks, SegmentIndex
from storage.tiered.reader import READ_BYTES, read_blocks
from storage.tiered.store import CorruptObject, ObjectStore
from wire.records.batch import BATCH_HEADER_SIZE

BLOCK_BYTES: Final = 1 << 20
"""The unit of reading and caching. A block is larger only if it consists of one larger batch."""
BLOCK_BATCHES: Final = 4_000
"""Bounds the time that a broker needs to parse one block."""


class PartitionUpload(NamedTuple):
    """The offsets `start` to `end` (exclusive) to copy of one partition, and their aborted ranges."""

    start: int
    end: int
    newest_ms: int
    aborted: tuple[tuple[int, int, int], ...]
    local_start: int = 0
    """The local log start offset. The outcomes below it are unknown, so batches below it are never copied."""


class Upload(NamedTuple):
    """One segment to copy.

    Attributes:
        path: The local file, relative to the disk's root.
        directory: The topic's or the backup's directory in the bucket.
        version: The version of the topic's manifest when the upload was planned.
        nonce: Random hexadecimal digits that no other upload uses.
        unsealed: Needed if the file is still being written.
    """

    path: str
    directory: str
    version: int
    nonce: str
    partitions: Mapping[int, PartitionUpload]
    unsealed: UnsealedIndex | None = None


def upload_segment(store: ObjectStore, disk: Disk, upload: Upload) -> Entry:
    """Copy and verify a segment, and return its manifest entry.

    Raises:
        StoreError: A request failed, or the copy differs from the original.
        CorruptLog: The local file is damaged.
        OSError: The local file could not be read, for example because it has been deleted or rewritten.
    """
    first = min(upload.partitions)
    name = layout.segment_name(upload.version, first, upload.partitions[first].start, upload.nonce)
    key = layout.data_key(upload.directory, name)
    blocks: dict[int, list[Block]] = {partition: [] for partition in sorted(upload.partitions)}
    local_errors: list[Exception] = []

    def chunks(segment: SealedSegment) -> Iterator[bytes]:
        position = 0
        try:
            for partition, found in blocks.items():
                for batches in _blocks(segment, partition, upload.partitions[partition]):
                    data = b"".join(batch.data for batch in batches)
                    start, end = batches[0].base_offset, batches[-1].last_offset + 1
                    newest = max(batch.max_timestamp for batch in batches)
                    found.append(Block(start, end, position, len(data), crc32c(data), newest))
                    position += len(data)
                    yield data
        except (CorruptLog, OSError) as error:
            local_errors.append(error)
            raise

    with SealedSegment(disk, upload.path, upload.unsealed) as segment:
        header = segment.header
        try:
            store.put(key, chunks(segment))
        finally:
            # A store reports any failure of its input as its own, which would send the operator the wrong way.
            if local_errors:
                raise local_errors[0]
    _verify(store, key, [block for found in blocks.values() for block in found])
    index = SegmentIndex(
        segment_id=header.segment_id,
        parents=header.parents,
        first_partition=header.first,
        last_partition=header.last,
        partitions={
            partition: PartitionBlocks(tuple(found), upload.partitions[partition].aborted)
            for partition, found in blocks.items()
        },
    )
    extents = (_extent(partition, upload.partitions[partition], found) for partition, found in blocks.items())
    entry = Entry(name, 0, tuple(extents))
    put_verified(store, layout.entry_key(upload.directory, entry), layout.encode(index))
    return entry


def put_verified(store: ObjectStore, key: str, data: bytes) -> None:
    """Write a small object and read it back. Raises StoreError."""
    store.put(key, [data])
    if store.get(key) != data:
        raise CorruptObject(f"{key} differs from what was written")


def _blocks(segment: SealedSegment, partition: int, wanted: PartitionUpload) -> Iterator[list[StoredBatch]]:
    block: list[StoredBatch] = []
    size_bytes = 0
    for batch in segment.batches(partition, max(wanted.start, wanted.local_start), wanted.end):
        if len(batch.data) == BATCH_HEADER_SIZE:
            continue  # left by compaction or by a restore
        if block and (size_bytes + len(batch.data) > BLOCK_BYTES or len(block) >= BLOCK_BATCHES):
            yield block
            block, size_bytes = [], 0
        block.append(batch)
        size_bytes += len(batch.data)
    if block:
        yield block


# fault point: tiering.verify-upload
def _verify(store: ObjectStore, key: str, blocks: list[Block]) -> None:
    step = READ_BYTES // BLOCK_BYTES
    for at in range(0, len(blocks), step):
        read_blocks(store, key, blocks[at : at + step])


def _extent(partition: int, wanted: PartitionUpload, blocks: list[Block]) -> Extent:
    size_bytes = sum(block.size_bytes for block in blocks)
    max_timestamp = max((block.max_timestamp for block in blocks), default=-1)
    return Extent(partition, wanted.start, wanted.end, size_bytes, max_timestamp, wanted.newest_ms)
