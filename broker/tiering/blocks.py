"""Remote record batches in memory: loading one block in a worker thread, and answering a fetch from it."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from typing import Final

from typing_extensions import Buffer

from storage.tiered import manifest as layout
from storage.tiered.jobs import Bucket
from storage.tiered.reader import read_blocks, split_batches
from txn.participant.partition import Slice
from wire.records.batch import control_batch, parse_header

_OVERHEAD_BYTES: Final = 1_024
_BYTES_PER_BATCH: Final = 17


class CachedBlock:
    """All batches of one partition that lie within offsets `start` to `end`, exclusive. There may be none."""

    __slots__ = ("_aborted", "_data", "_last_offsets", "_positions", "end", "start")

    def __init__(
        self, start: int, end: int, data: bytes = b"", aborted: tuple[tuple[int, int, int], ...] = ()
    ) -> None:
        self.start = start
        self.end = end
        self._data = memoryview(data)
        self._last_offsets = array("q")
        self._positions = array("q", [0])
        self._aborted = bytearray()
        for batch in split_batches(data, aborted):
            self._last_offsets.append(batch.last_offset)
            self._positions.append(self._positions[-1] + len(batch.data))
            self._aborted.append(batch.is_aborted)

    @property
    def size_bytes(self) -> int:
        return len(self._data)

    @property
    def memory_bytes(self) -> int:
        return self.size_bytes + _BYTES_PER_BATCH * len(self._aborted) + _OVERHEAD_BYTES

    def has_batches_from(self, offset: int) -> bool:
        return bool(self._last_offsets) and self._last_offsets[-1] >= offset

    def fetch(self, offset: int, *, read_committed: bool, max_bytes: int, at_least_one: bool) -> Slice:
        """Like `Partition.fetch`, up to the end of the block."""
        positions, count = self._positions, len(self._aborted)
        number = first = bisect_left(self._last_offsets, offset)
        records: list[Buffer] = []
        size = 0
        while number < count:
            if read_committed and self._aborted[number]:
                number += 1
                continue
            # Take the whole run of visible batches that fits, as one buffer.
            run_end = self._aborted.find(1, number) if read_committed else -1
            run_end = count if run_end < 0 else run_end
            fitting = (
                bisect_left(positions, positions[number] + max_bytes - size + 1, number, run_end + 1) - 1
            )
            stop = max(fitting, number + 1 if at_least_one and not records else number)
            if stop > number:
                records.append(self._data[positions[number] : positions[stop]])
                size += positions[stop] - positions[number]
            if stop < run_end:
                return Slice(records, size, self._last_offsets[stop - 1] + 1 if records else -1)
            number = stop
        if first < count and read_committed and self._aborted[-1]:
            last = parse_header(self._data[positions[-2] :])
            records.append(
                control_batch(
                    last.last_offset,
                    last.leader_epoch,
                    last.producer_id,
                    last.producer_epoch,
                    last.max_timestamp,
                )
            )
            size += len(memoryview(records[-1]))
        return Slice(records, size, self._last_offsets[-1] + 1 if records else -1)


def load_block(directory: str, manifest: str, partition: int, offset: int, bucket: Bucket) -> CachedBlock:
    """Read the block that contains `offset`, or the first one after it."""
    log = bucket.log(directory, manifest)
    for entry, _ in log.segments(partition, offset):
        stored = log.index(entry).partitions[partition]
        for block in stored.blocks:
            if block.end > offset:
                data = bytes(read_blocks(bucket.store, layout.data_key(directory, entry.name), [block]))
                aborted = tuple(one for one in stored.aborted if one[2] >= block.start and one[1] < block.end)
                return CachedBlock(min(offset, block.start), block.end, data, aborted)
    return CachedBlock(offset, log.manifest.partitions[partition].end)
