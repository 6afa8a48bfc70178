"""Reads a sealed segment file, in place or as a copy, without a broker, event loop or lock.

A sealed segment is immutable. Its footer holds the index and the producer snapshot, and its sidecar
(`storage.segment.sidecar`) the topic name and transaction outcomes. Both the entry CRC and the batch CRC are
verified. `committed` returns what a read_committed consumer would see, or raises if the outcomes are not available
yet.

A running broker may delete a segment at any time, but one that is already open stays readable.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import PurePath
from types import TracebackType
from typing import Any

from storage.io.disk import Disk
from storage.io.real_disk import RealDisk
from storage.log import reader
from storage.log.partition import PartitionLog
from storage.log.partition_transactions import PartitionTransactions
from storage.log.reader import EXTENT_BYTES, Skip, StoredBatch
from storage.segment.cache import SegmentCache
from storage.segment.format import CorruptLog, HeaderBlock
from storage.segment.index import decode_arrays
from storage.segment.log_starts import LogStarts, read_log_starts
from storage.segment.producers import ProducerBudget, ProducerStates, active_producers
from storage.segment.scan import ScannedEntry, scan_sealed
from storage.segment.segment_file import PartitionIndex, Segment
from storage.segment.sidecar import Sidecar, read_sidecar
from wire.errors import KafkaError
from wire.records.batch import check_crc, parse_header

UnsealedIndex = list[tuple[list[Any], bytes]]
"""The summary and the arrays of each partition's index, which can be sent to another process."""


def index_of_unsealed(segment: Segment, partitions: Iterable[int]) -> UnsealedIndex | None:
    """Return what `SealedSegment` needs to read these partitions of a segment, or None if it has a footer."""
    if segment.state == "SEALED":
        return None
    return [
        (segment.indexes[number].summary(), segment.indexes[number].encode_blob()) for number in partitions
    ]


class NotSealed(Exception):
    """The file has no footer: it is still being written, or the broker stopped before sealing it."""


class NotResolved(Exception):
    """The segment's transaction outcomes have not been written to its sidecar yet."""


class SealedSegment:
    """A read-only sealed segment. Close it, or use it as a context manager."""

    def __init__(self, disk: Disk, path: str, index: UnsealedIndex | None = None) -> None:
        """Open the segment at `path`, relative to the disk's root. See also `open_sealed`.

        Args:
            index: Stands in for the footer of a file that is still being written. Only `batches` works then, and only
                up to the high watermarks.

        Raises:
            NotSealed: The file has no footer.
            CorruptLog: The file is damaged or has an unknown format (`UnknownFormat`).
            OSError: Reading failed.
        """
        self._disk = disk
        self._segment = Segment.open_path(disk, path, SegmentCache())
        self._settled: Sidecar | CorruptLog | None = None
        if self._segment.state != "SEALED" and index is not None:
            for summary, blob in index:
                extent = PartitionIndex.from_summary(self._segment, summary)
                decode_arrays(
                    blob, extent.runs, extent.bases, extent.positions, extent.sizes, extent.timestamps
                )
                self._segment.indexes[extent.partition] = extent
        elif self._segment.state != "SEALED":
            self._segment.close()
            raise NotSealed(f"{path}: it has no footer, so it is not sealed")
        # Read the sidecar now, because the broker may delete both files later.
        self._read_sidecar()

    def _read_sidecar(self) -> None:
        try:
            self._settled = read_sidecar(self._disk, self.path, self._segment.salt)
        except CorruptLog as error:
            self._settled = error

    def __enter__(self) -> SealedSegment:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        self._segment.close()

    # Metadata.

    @property
    def path(self) -> str:
        return self._segment.path

    @property
    def header(self) -> HeaderBlock:
        """The header block: topic id, segment id, partitions, term, creation time, parents and generation."""
        return self._segment.header

    @property
    def size_bytes(self) -> int:
        return self._segment.file_size

    @property
    def entries_end(self) -> int:
        """The position after the last entry, where the footer begins."""
        return self._segment.end

    @property
    def partitions(self) -> Mapping[int, PartitionIndex]:
        """The index of each partition that had offsets when the segment was sealed.

        A partition whose index has no `runs` has no entries in this segment.
        """
        return self._segment.indexes

    @property
    def settled(self) -> Sidecar | None:
        """The sidecar's contents, or None if it has not been written yet. Raises CorruptLog or OSError."""
        if self._settled is None:
            self._read_sidecar()  # it may have been written since
        if isinstance(self._settled, CorruptLog):
            raise self._settled
        return self._settled

    @property
    def topic(self) -> str | None:
        """The topic's name, or None if there is no sidecar yet. The topic id is always in the header."""
        settled = self.settled
        return settled.owner.topic if settled is not None else None

    def producers(self) -> dict[int, list[list[Any]]]:
        """Return each partition's producers at the time of sealing, as [id, epoch, last use in ms, batches].

        Raises CorruptLog or OSError.
        """
        return {partition: active_producers(rows) for partition, rows in self._segment.load_producers()}

    # Reading. All of these methods may raise CorruptLog or OSError.

    def entries(self) -> Iterator[ScannedEntry]:
        """Yield all batch entries in file order."""
        return (entry for entry in scan_sealed(self._segment) if isinstance(entry, ScannedEntry))

    def batches(self, partition: int, from_offset: int = 0, end: int | None = None) -> Iterator[StoredBatch]:
        """Yield a partition's batches, including aborted ones, from the one that contains `from_offset`.

        No batch reaches the offset `end`. Raises KeyError if the partition is not in `partitions`.
        """
        log = self._log(partition)
        start = min(max(from_offset, log.log_start_offset), log.end_offset)
        try:
            for batch in reader.walk(log, start, log.end_offset if end is None else end, EXTENT_BYTES):
                start = batch.base_offset
                check_crc(batch.data, parse_header(batch.data))
                yield batch
        except KafkaError as error:
            raise self._corrupt(error, partition, start) from error

    def committed(self, partition: int, from_offset: int = 0) -> Iterator[StoredBatch]:
        """Like `batches`, but omit aborted batches and offsets whose outcome is unknown.

        Raises NotResolved if no sidecar covers the partition.
        """
        settled = self.settled
        if settled is None:
            raise NotResolved(f"{self.path}: its transaction outcomes are not in a .settled file yet")
        if partition not in settled.partitions:
            raise NotResolved(f"{self.path}: the sidecar does not cover partition {partition}")
        first = settled.partitions[partition].first
        skip = skip_aborted(settled, partition)
        for batch in self.batches(partition, max(from_offset, first)):
            if batch.is_transactional and skip(batch.producer_id, batch.base_offset):
                continue
            yield batch

    def _corrupt(self, error: KafkaError, partition: int, offset: int) -> CorruptLog:
        """Convert a read error to CorruptLog, with the position of the damage or of the run that contains it."""
        if isinstance(error.__cause__, CorruptLog):
            return error.__cause__
        index = self.partitions[partition]
        run = max(0, bisect_right(index.bases, offset) - 1)
        reason = f"partition {partition} from offset {offset} on is damaged ({error.message})"
        return CorruptLog(self.path, index.positions[run] if index.positions else 0, reason)

    def _log(self, partition: int) -> PartitionLog:
        """Return a `PartitionLog` that consists of this segment alone."""
        index = self.partitions[partition]
        log = PartitionLog(partition, index.start_offset, ProducerStates(ProducerBudget(0, 0)))
        log.add_index(index)
        log.end_offset = log.high_watermark = index.end_offset
        return log


def skip_aborted(settled: Sidecar, partition: int) -> Skip:
    """Return a `Skip` function that selects the partition's aborted batches."""
    transactions = PartitionTransactions()
    if partition in settled.partitions:
        for aborted in settled.partitions[partition].aborted:
            transactions.add_aborted(*aborted)
    return transactions.is_aborted


def open_sealed(path: str) -> SealedSegment:
    """Open a sealed segment by file system path, with its sidecar if present. Raises like `SealedSegment`."""
    where = PurePath(path)
    return SealedSegment(RealDisk(str(where.parent), _no_loop, make=False), where.name)


def log_starts_in(folder: str) -> LogStarts | None:
    """Return the log start offsets stored in a directory of segments, or None if it has no `log-starts` file.

    Raises CorruptLog or OSError.
    """
    return read_log_starts(RealDisk(folder, _no_loop, make=False), "")


def _no_loop(callback: Callable[..., Any], *_: Any) -> None:
    raise AssertionError(f"a reader has no loop to call {callback} on")
