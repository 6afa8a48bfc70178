"""Checkpoints of an active segment's index and producer state, which let a restart scan only the tail.

A checkpoint describes only entries that were durable before it was written, and replaces its predecessor
atomically. A damaged, mismatched or missing checkpoint only causes a longer scan.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, Literal, NamedTuple

from crc32c import crc32c

from storage.io.disk import Disk, File, join
from storage.io.small_files import read_file, write_anew
from storage.log.partition import PartitionLog
from storage.segment.format import TEMPORARY_SUFFIX, checkpoint_name, decode_checkpoint, encode_checkpoint
from storage.segment.numbering import BYTES_PER_POSITION, Numbering
from storage.segment.segment_file import PartitionIndex, Segment

State = Literal["IDLE", "CAPTURED", "WRITING", "STOPPED"]

TRANSITIONS: Final[Mapping[State, frozenset[State]]] = {
    "IDLE": frozenset({"CAPTURED", "STOPPED"}),
    "CAPTURED": frozenset({"IDLE", "WRITING", "STOPPED"}),
    "WRITING": frozenset({"IDLE", "STOPPED"}),
    "STOPPED": frozenset(),
}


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
    transactions: Transactions | None = None


def producers_snapshot(partitions: Iterable[PartitionLog]) -> list[Any]:
    """Return [partition, producer states] for every partition that has producers."""
    return [[log.partition, log.producers.snapshot()] for log in partitions if len(log.producers)]


def capture(
    segment: Segment, partitions: Iterable[PartitionLog], transactions: Transactions | None = None
) -> bytes:
    """Encode a checkpoint of all written entries. No batch may be queued, or the producer state would be ahead."""
    indexes = [[index.summary(), index.encode_blob()] for index in segment.indexes.values()]
    numbering = [segment.numbering.summary(), segment.numbering.encode_positions()]
    body = [segment.end, indexes, producers_snapshot(partitions), numbering]
    if transactions is not None:
        body.append(transactions)
    return encode_checkpoint(segment.salt, body)


def load(disk: Disk, directory: str, segment: Segment) -> Checkpoint | None:
    """Return the segment's checkpoint, or None if it has no usable one."""
    path = join(directory, checkpoint_name(segment.segment_id))
    body = decode_checkpoint(read_file(disk, path) or b"", segment.salt)
    if body is None:
        return None
    position, packed, producers, (numbers, places), *rest = body
    indexes = []
    for summary, blob in packed:
        index = PartitionIndex.from_summary(segment, summary)
        index.blob_crc = crc32c(blob)
        index.decode_blob(blob, path)
        indexes.append(index)
    numbers[3] = [0, len(places) // BYTES_PER_POSITION, crc32c(places)]
    numbering = Numbering.from_summary(segment.header.numbered, numbers)
    numbering.decode_positions(places, path)
    transactions = Transactions(*rest[0]) if rest else None
    return Checkpoint(position, indexes, producers, numbering, transactions)


def write_now(disk: Disk, directory: str, segment: Segment, packed: bytes) -> None:
    """Write a checkpoint without flushing it. If it is lost, the next startup only scans more."""
    path = f"{directory}/{checkpoint_name(segment.segment_id)}"
    write_anew(disk, path + TEMPORARY_SUFFIX, packed).close()
    disk.rename(path + TEMPORARY_SUFFIX, path)


class Checkpointer:
    """Writes checkpoints in the background, one at a time. Each is captured before a flush and written after it."""

    def __init__(self, disk: Disk, directory: str) -> None:
        self._disk = disk
        self._directory = directory
        self._state: State = "IDLE"
        self._packed = b""
        self._segment: Segment | None = None
        self._file: File | None = None
        self.position = 0
        """The position of the active segment's last checkpoint, or of the last attempt."""
        self.entries = 0
        """The value of `Segment.entries` at that position."""

    @property
    def state(self) -> State:
        return self._state

    def _change_state(self, state: State) -> None:
        if state not in TRANSITIONS[self._state]:
            raise ValueError(f"a checkpoint that is {self._state} cannot become {state}")
        self._state = state

    def follow(self, segment: Segment) -> None:
        """Start tracking a new active segment.

        Bytes scanned at startup count towards the next checkpoint. Otherwise a broker that keeps crashing before it
        reaches the threshold would never checkpoint, and each restart would scan more.
        """
        self.position, self.entries = segment.scanned_from, 0

    def capture(
        self, segment: Segment, partitions: Iterable[PartitionLog], transactions: Transactions | None = None
    ) -> None:
        """Capture a checkpoint of all written entries, which are about to be flushed."""
        self._change_state("CAPTURED")
        self._segment = segment
        self._packed = capture(segment, partitions, transactions)
        self.position, self.entries = segment.end, segment.entries

    def discard(self, position: int) -> None:
        """Discard any unwritten capture, because the active segment was truncated to `position`."""
        if self._state == "CAPTURED":
            self._end()
        self.position = min(self.position, position)

    def flushed(self) -> None:
        """Write the captured checkpoint, now that the flush that covers it has completed."""
        if self._state != "CAPTURED":
            return
        assert self._segment is not None
        self._change_state("WRITING")
        path = f"{self._directory}/{checkpoint_name(self._segment.segment_id)}"
        try:
            self._file = write_anew(self._disk, path + TEMPORARY_SUFFIX, self._packed)
        except OSError:
            # A checkpoint is only an optimization. Try again when the next one is due.
            self._end()
            return
        self._disk.start_flush(self._file, self._then(self._rename))

    def _then(self, step: Callable[[], None]) -> Callable[[OSError | None], None]:
        def done(error: OSError | None) -> None:
            if self._state != "WRITING":
                return
            if error is not None:
                self._end()
                return
            step()

        return done

    def _rename(self) -> None:
        assert self._segment is not None
        path = f"{self._directory}/{checkpoint_name(self._segment.segment_id)}"
        try:
            if self._segment.state != "SEALED":
                self._disk.rename(path + TEMPORARY_SUFFIX, path)
        except OSError:
            self._end()
            return
        self._disk.start_flush_dir(self._directory, self._then(self._end))

    def _end(self) -> None:
        self._release()
        self._change_state("IDLE")

    def stop(self) -> None:
        self._release()
        self._change_state("STOPPED")

    def _release(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None
        if self._segment is not None and self._state == "WRITING":
            path = f"{self._directory}/{checkpoint_name(self._segment.segment_id)}{TEMPORARY_SUFFIX}"
            with contextlib.suppress(OSError):
                self._disk.remove(path)
        self._segment = None
        self._packed = b""
