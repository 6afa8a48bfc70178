"""The sparse offset index of one partition in one segment.

Each index entry describes a *run*: adjacent log entries of the partition, up to a fixed size. Runs cover all of the
partition's entries in offset order without overlap, so an offset maps to exactly one run. A partition that writes
alone needs few runs; interleaved partitions need one per batch.
"""

from __future__ import annotations

import sys
from array import array
from typing import Any, Final

from crc32c import crc32c

from storage.segment.format import CorruptLog

BYTES_PER_RUN: Final = 24
NO_TIMESTAMP: Final = -1


class OffsetIndex:
    """Offsets, positions and timestamps of one partition in one segment.

    Four parallel arrays hold, per run, the first offset, position, size and running maximum timestamp. For a sealed
    segment the arrays are loaded on demand; the other fields are always in memory.
    """

    __slots__ = (
        "bases",
        "blob_crc",
        "blob_position",
        "end_offset",
        "epochs",
        "has_untimed",
        "max_timestamp",
        "partition",
        "positions",
        "runs",
        "size_bytes",
        "sizes",
        "start_offset",
        "timestamps",
        "untimed_seen_ms",
    )

    def __init__(self, partition: int, start_offset: int) -> None:
        self.partition = partition
        self.start_offset = start_offset
        """The partition's lowest possible offset in this segment."""
        self.end_offset = start_offset
        self.max_timestamp = NO_TIMESTAMP
        self.has_untimed = False
        """Some batch has no timestamp, so `max_timestamp` does not tell the age of the records."""
        self.untimed_seen_ms: int | None = None
        """A time by which all such batches had been appended. Set by retention, and not stored."""
        self.epochs: list[tuple[int, int]] = []
        """(term, first offset written under it), in order."""
        self.runs = 0
        self.size_bytes = 0
        """The total size of the partition's entries."""
        self.blob_position = 0
        self.blob_crc = 0
        self.bases = array("Q")
        self.positions = array("I")
        self.sizes = array("I")
        self.timestamps = array("q")

    def add(
        self, base_offset: int, end_offset: int, position: int, size: int, term: int, timestamp: int, run: int
    ) -> bool:
        """Index an entry of `size` bytes and return whether it began a new run. `run` is the maximum run size."""
        if timestamp > self.max_timestamp:
            self.max_timestamp = timestamp
        elif timestamp < 0:
            self.has_untimed, self.untimed_seen_ms = True, None
        self.end_offset = end_offset
        self.size_bytes += size
        sizes = self.sizes
        if not self.epochs or self.epochs[-1][0] != term:
            self.epochs.append((term, base_offset))
        elif sizes and self.positions[-1] + (last := sizes[-1]) == position and last + size <= run:
            sizes[-1] = last + size
            self.timestamps[-1] = self.max_timestamp
            return False
        self.bases.append(base_offset)
        self.positions.append(position)
        sizes.append(size)
        self.timestamps.append(self.max_timestamp)
        self.runs += 1
        return True

    def roll_back(self, base_offset: int, size: int, max_timestamp: int, has_untimed: bool) -> None:
        """Undo the last `add`, of an entry of `size` bytes. The last two arguments are the fields' values before it."""
        self.end_offset = base_offset
        self.size_bytes -= size
        self.max_timestamp, self.has_untimed = max_timestamp, has_untimed
        if self.epochs[-1][1] == base_offset:
            self.epochs.pop()
        if self.bases[-1] == base_offset:
            for part in (self.bases, self.positions, self.sizes, self.timestamps):
                part.pop()
            self.runs -= 1
        else:
            self.sizes[-1] -= size
            self.timestamps[-1] = max_timestamp

    # Footers and checkpoints.

    def encode_blob(self) -> bytes:
        return encode_arrays(self.bases, self.positions, self.sizes, self.timestamps)

    def decode_blob(self, blob: bytes, path: str) -> None:
        if len(blob) != self.runs * BYTES_PER_RUN or crc32c(blob) != self.blob_crc:
            raise CorruptLog(path, self.blob_position, f"the index of partition {self.partition} is damaged")
        decode_arrays(blob, self.runs, self.bases, self.positions, self.sizes, self.timestamps)

    def unload(self) -> None:
        """Free the arrays of a sealed segment. `Segment.load` reloads them."""
        self.bases = array("Q")
        self.positions = array("I")
        self.sizes = array("I")
        self.timestamps = array("q")

    def summary(self) -> list[Any]:
        """Return all fields except the arrays, for msgpack."""
        return [
            self.partition,
            self.start_offset,
            self.end_offset,
            self.max_timestamp,
            self.runs,
            self.size_bytes,
            self.blob_position,
            self.blob_crc,
            [[term, offset] for term, offset in self.epochs],
            self.has_untimed,
        ]

    def restore(self, summary: list[Any]) -> None:
        """Set the fields that `summary` returned. The arrays stay unloaded."""
        self.partition, self.start_offset, self.end_offset, self.max_timestamp = summary[:4]
        self.runs, self.size_bytes, self.blob_position, self.blob_crc, epochs, self.has_untimed = summary[
            4:10
        ]
        self.epochs = [(term, offset) for term, offset in epochs]


def encode_arrays(*parts: array[int]) -> bytes:
    """Encode arrays consecutively, little-endian."""
    if sys.byteorder == "big":
        parts = tuple(part[:] for part in parts)
        for part in parts:
            part.byteswap()
    return b"".join(parts)


def decode_arrays(blob: bytes, count: int, *parts: array[int]) -> None:
    """The inverse of `encode_arrays`, for arrays of `count` items each."""
    view = memoryview(blob)
    for part in parts:
        size = count * part.itemsize
        del part[:]
        part.frombytes(view[:size])
        view = view[size:]
        if sys.byteorder == "big":
            part.byteswap()
