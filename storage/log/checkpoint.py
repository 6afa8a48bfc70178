"""Checkpoints of an active segment's index and producer state, which let a restart scan only the tail.

A checkpoint describes only entries that were durable before it was written, and replaces its predecessor
atomically. A damaged, mismatched or missing checkpoint only causes a longer scan.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from crc32c import crc32c

from storage.io.disk import Disk, File, join
from storage.io.small_files import read_file, write_anew
from storage.log.partition import PartitionLog
from storage.segment.format import TEMPORARY_SUFFIX, checkpoint_name, decode_checkpoint, encode_checkpoint
from storage.segment.numbering import BYTES_PER_POSITION, Numbering
from storage.segment.segment_file import PartitionIndex, Segment


class Transactions(NamedTuple):
    """`Segment.aborted` and the `RangeTransactions.snapshot` at a checkpoint's position."""

    aborted: dict[int, list[int]]
    unresolved: bytes


class Checkpoint(NamedTuple):
    """A segment's checkpoint. Everything before `position` is durable and described by the other fields."""

    position: int
    indexes: list[PartitionIndex]
    producers: list[Any]
    """[partition, states] pairs, as `ProducerStates.restore` takes them."""
    numbering: Numbering
    """All checkpointed entries were committed."""
    transactions: Transactions


def producers_snapshot(partitions: Iterable[PartitionLog]) -> list[Any]:
    """Return [partition, producer states] for every partition that has producers."""
    return [
        [log.partition, log.producers.snapshot()]
        for log in partitions
        if log.producers.states or log.producers.expired
    ]


def capture(segment: Segment, partitions: Iterable[PartitionLog], transactions: Transactions) -> bytes:
    """Encode a checkpoint of all written entries. No batch may be queued, or the producer state would be ahead."""
    indexes = [[index.summary(), index.encode_blob()] for index in segment.indexes.values()]
    numbering = [segment.numbering.summary(), segment.numbering.encode_positions()]
    body = [segment.end, indexes, producers_snapshot(partitions), numbering, transactions]
    return encode_checkpoint(segment.salt, body)


def path_of(segment: Segment) -> str:
    return join(segment.directory, checkpoint_name(segment.segment_id))


def load(disk: Disk, segment: Segment) -> Checkpoint | None:
    """Return the segment's checkpoint, or None if it has no usable one."""
    path = path_of(segment)
    body = decode_checkpoint(read_file(disk, path) or b"", segment.salt)
    if body is None:
        return None
    position, packed, producers, (numbers, places), transactions = body
    indexes = []
    for summary, blob in packed:
        index = PartitionIndex.from_summary(segment, summary)
        index.blob_crc = crc32c(blob)
        index.decode_blob(blob, path)
        indexes.append(index)
    numbers[3] = [0, len(places) // BYTES_PER_POSITION, crc32c(places)]
    numbering = Numbering.from_summary(segment.header.numbered, numbers)
    numbering.decode_positions(places, path)
    return Checkpoint(position, indexes, producers, numbering, Transactions(*transactions))


def write_now(disk: Disk, segment: Segment, packed: bytes) -> None:
    """Write a checkpoint without flushing it. If it is lost, the next startup only scans more."""
    path = path_of(segment)
    write_anew(disk, path + TEMPORARY_SUFFIX, packed).close()
    disk.rename(path + TEMPORARY_SUFFIX, path)


class Checkpointer:
    """Writes checkpoints in the background, one at a time. Each is captured before a flush and written after it."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._captured: bytes | None = None
        self._file: File | None = None
        """The temporary file of the checkpoint that is being written."""
        self.position = 0
        """The position of the active segment's last checkpoint, or of the last attempt."""
        self.entries = 0
        """The value of `Segment.entries` at that position."""

    @property
    def is_idle(self) -> bool:
        return self._captured is None and self._file is None

    def follow(self, segment: Segment) -> None:
        """Start tracking a new active segment, and discard any unwritten capture.

        Bytes scanned at startup count towards the next checkpoint. Otherwise a broker that keeps crashing before it
        reaches the threshold would never checkpoint, and each restart would scan more.
        """
        self._segment, self._captured = segment, None
        self.position, self.entries = segment.scanned_from, 0

    def capture(self, partitions: Iterable[PartitionLog], transactions: Transactions) -> None:
        """Capture a checkpoint of all written entries, which are about to be flushed. Requires `is_idle`."""
        self._captured = capture(self._segment, partitions, transactions)
        self.position, self.entries = self._segment.end, self._segment.entries

    def discard(self) -> None:
        """Discard any unwritten capture, because the active segment was truncated."""
        self._captured = None
        self.position = min(self.position, self._segment.end)

    def flushed(self) -> None:
        """Write the captured checkpoint, now that the flush that covers it has completed."""
        if self._captured is None:
            return
        packed, self._captured = self._captured, None
        # A checkpoint is only an optimization. After any error, try again when the next one is due.
        with suppress(OSError):
            self._file = write_anew(self._disk, path_of(self._segment) + TEMPORARY_SUFFIX, packed)
            self._disk.start_flush(self._file, partial(self._rename, self._segment))

    def _rename(self, segment: Segment, error: OSError | None) -> None:
        if self._file is not None and error is None and segment.state != "SEALED":
            with suppress(OSError):
                self._disk.rename(self._file.path, path_of(segment))
                self._disk.start_flush_dir(segment.directory, lambda _: self.stop())
                return
        self.stop()

    def stop(self) -> None:
        """End the write in progress, if any, and remove its temporary file."""
        file, self._file, self._captured = self._file, None, None
        if file is not None:
            file.close()
            with suppress(OSError):
                self._disk.remove(file.path)
