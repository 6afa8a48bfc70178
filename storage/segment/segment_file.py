"""One segment file and its indexes: creating, opening, filling and sealing it.

Space is reserved before it is written, so a full disk fails `reserve` and not a write. Reserved space reads as
zeros. A sealed segment is never appended to, and a footer is trusted only if it is complete.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import closing
from typing import Any, Final, Literal

import msgpack
from crc32c import crc32c

from storage.io import small_files
from storage.io.disk import Disk, File, join
from storage.io.disk_guard import NO_SPACE
from storage.segment.cache import SegmentCache
from storage.segment.format import (
    GUARDED_BYTES,
    HEADER_BLOCK_BYTES,
    TRAILER_BYTES,
    CorruptLog,
    HeaderBlock,
    Numbered,
    Trailer,
    decode_header_block,
    decode_trailer,
    encode_end_mark,
    encode_header_block,
    encode_trailer,
    segment_name,
    unpack,
)
from storage.segment.index import BYTES_PER_RUN, OffsetIndex
from storage.segment.layout import LogConfig, RangeIdentity
from storage.segment.numbering import BYTES_PER_POSITION, Numbering
from storage.segment.payloads import Roll

State = Literal["WRITABLE", "FULL", "SEALED"]

TRANSITIONS: Final[Mapping[State, frozenset[State]]] = {
    "WRITABLE": frozenset({"FULL"}),
    "FULL": frozenset({"WRITABLE", "SEALED"}),
    "SEALED": frozenset(),
}
"""WRITABLE accepts entries. SEALED has a durable footer.

FULL accepts none and waits for its footer or for its roll entry to be committed or truncated.
"""


class PartitionIndex(OffsetIndex):
    """An `OffsetIndex` and the segment that it describes."""

    __slots__ = ("segment",)

    def __init__(self, segment: Segment, partition: int, start_offset: int) -> None:
        super().__init__(partition, start_offset)
        self.segment = segment

    @classmethod
    def from_summary(cls, segment: Segment, summary: list[Any]) -> PartitionIndex:
        index = cls(segment, 0, 0)
        index.restore(summary)
        return index


class Segment:
    """A segment file and its in-memory state. Positions are byte offsets in the file."""

    __slots__ = (
        "_cache",
        "_disk",
        "_file",
        "_trailer",
        "_unresolved_at",
        "aborted",
        "allocated",
        "committed_end",
        "durable_end",
        "end",
        "entries",
        "file_size",
        "generation",
        "header",
        "indexes",
        "numbering",
        "path",
        "producers_at",
        "runs",
        "salt",
        "scanned_from",
        "segment_id",
        "state",
        "unresolved",
    )

    def __init__(
        self, disk: Disk, path: str, header: HeaderBlock, file: File | None, cache: SegmentCache, state: State
    ) -> None:
        self._disk = disk
        self._cache = cache
        self._file = file
        self._trailer: Trailer | None = None
        self.path = path
        self.header = header
        self.segment_id = header.segment_id
        self.salt = header.salt
        self.generation = header.generation
        """The generation in the file's name, which for an inherited file can differ from the header's."""
        self.state: State = state
        self.end = HEADER_BLOCK_BYTES
        """The position of the next entry. Everything before it is written."""
        self.durable_end = 0
        """Everything before this position is durable.

        It stays 0 until all parents are durable, so an entry with a non-zero watermark proves that they are
        complete.
        """
        self.committed_end = 0
        """Everything before this position is committed.

        Later entries may still be truncated, so the watermark in entry headers is capped at this position.
        """
        self.numbering = Numbering(header.numbered.first_index)
        self.allocated = HEADER_BLOCK_BYTES
        self.file_size = 0
        """The size of a sealed segment's file, including the footer."""
        self.indexes: dict[int, PartitionIndex] = {}
        self.runs = 0
        self.scanned_from = HEADER_BLOCK_BYTES
        """Where the startup scan began, which is after the checkpoint if there was one."""
        self.entries = 0
        """The number of entries scanned or written since `scanned_from`, including truncated ones."""
        self.producers_at: tuple[int, int, int] | None = None
        """For a sealed segment: the position, size and CRC of the producer snapshot."""
        self.aborted: dict[int, list[int]] = {}
        """By partition: (producer id, first offset, last offset, ...) of the ranges that this segment's committed
        Outcomes entries abort. The batches may lie in earlier segments."""
        self.unresolved = b""
        """The `RangeTransactions.snapshot` at the segment's end, from its committed roll until the footer has it."""
        self._unresolved_at: tuple[int, int, int] | None = None

    # Creating and opening.

    @classmethod
    def create(
        cls,
        disk: Disk,
        identity: RangeIdentity,
        segment_id: int,
        parents: tuple[int, ...],
        created_ms: int,
        config: LogConfig,
        cache: SegmentCache,
        numbered: Numbered,
    ) -> Segment:
        """Create the file and write its header block. The caller must flush the file and its directory.

        Raises OSError, after removing the partial file.
        """
        path = f"{identity.directory}/{segment_name(segment_id)}"
        block = encode_header_block(
            identity.topic_id,
            segment_id,
            identity.first,
            identity.last,
            numbered.previous_term,
            created_ms,
            parents,
            numbered=numbered,
        )
        file = disk.open(path, create=True)
        try:
            file.allocate(0, HEADER_BLOCK_BYTES + config.preallocate_first_bytes)
            file.pwritev((block,), 0)
        except OSError:
            file.close()
            disk.remove(path)
            raise
        segment = cls(disk, path, decode_header_block(block, path), file, cache, "WRITABLE")
        segment.allocated = HEADER_BLOCK_BYTES + config.preallocate_first_bytes
        return segment

    def create_child(self, roll: Roll, index: int, term: int, config: LogConfig) -> Segment:
        """Like `create`, for the segment that the roll entry at `index` names. It is identical on every replica."""
        header = self.header
        identity = RangeIdentity(self.directory, header.topic_id, header.first, header.last)
        numbered = Numbered(index + 1, term, self.members_at_end)
        return Segment.create(
            self._disk,
            identity,
            roll.child_id,
            (self.segment_id,),
            roll.created_ms,
            config,
            self._cache,
            numbered,
        )

    def child_header_block(self, roll: Roll, index: int, term: int) -> bytes:
        """Return the header block that `create_child` writes."""
        header, numbered = self.header, Numbered(index + 1, term, self.members_at_end)
        span, parents = (header.first, header.last), (self.segment_id,)
        return encode_header_block(
            header.topic_id, roll.child_id, *span, term, roll.created_ms, parents, 0, numbered
        )

    @classmethod
    def open(
        cls,
        disk: Disk,
        directory: str,
        segment_id: int,
        cache: SegmentCache,
        *,
        readonly: bool = False,
        generation: int = 0,
        is_ancestor: bool = False,
    ) -> Segment:
        """Open a segment and read its header and footer, but not its entries.

        The result is SEALED if the footer is complete, and WRITABLE otherwise.

        Args:
            is_ancestor: The file was inherited from another range, where it may have had another generation.

        Raises:
            CorruptLog: The file is missing, damaged or belongs to another segment.
            OSError: Reading failed.
        """
        name = segment_name(segment_id, generation)
        path = join(directory, name)
        try:
            segment = cls.open_path(disk, path, cache, readonly=readonly)
        except FileNotFoundError:
            raise CorruptLog(path, 0, "the log names this segment, but its file is absent") from None
        header = segment.header
        is_it = header.generation == generation or (is_ancestor and min(header.generation, generation) > 0)
        if header.segment_id != segment_id or not is_it:
            segment.close()
            raise CorruptLog(
                path,
                0,
                f"the header block names segment {header.segment_id}, generation {header.generation}",
            )
        segment.generation = generation
        return segment

    @classmethod
    def open_path(cls, disk: Disk, path: str, cache: SegmentCache, *, readonly: bool = True) -> Segment:
        """Like `open`, for a file at any path. Raises CorruptLog or OSError, including FileNotFoundError."""
        file = disk.open_readonly(path) if readonly else disk.open(path)
        try:
            header = decode_header_block(file.pread(HEADER_BLOCK_BYTES, 0), path)
            segment = cls(disk, path, header, file, cache, "WRITABLE")
            segment.allocated = segment.file_size = file.size()
            segment._open_footer(file)
        except BaseException:
            file.close()
            raise
        return segment

    def _open_footer(self, file: File) -> None:
        size = self.file_size
        if size < HEADER_BLOCK_BYTES + TRAILER_BYTES:
            return
        trailer = decode_trailer(file.pread(TRAILER_BYTES, size - TRAILER_BYTES), self.salt)
        if trailer is None:
            return
        packed = file.pread(trailer.summary_size, trailer.summary_position)
        if len(packed) != trailer.summary_size or crc32c(packed) != trailer.summary_crc:
            raise CorruptLog(
                self.path, trailer.summary_position, "the footer of this sealed segment is damaged"
            )
        partitions, producers_at, *numbers = unpack(packed)
        self.numbering = Numbering.from_summary(self.header.numbered, numbers[0])
        if len(numbers) > 1:
            self.aborted, self._unresolved_at = numbers[1], tuple(numbers[2])
        self.indexes = {summary[0]: PartitionIndex.from_summary(self, summary) for summary in partitions}
        self.runs = sum(index.runs for index in self.indexes.values())
        self.producers_at = tuple(producers_at)
        self.end = self.durable_end = trailer.footer_position
        self.state = "SEALED"
        self._cache.used_file(self)

    # Files.

    @property
    def directory(self) -> str:
        return self.path.rpartition("/")[0]

    def file(self) -> File:
        """Return the open file. A sealed segment's file is opened on demand and closed by the cache."""
        file = self._file
        if self.state == "SEALED":
            if file is None:
                file = self._file = self._disk.open_readonly(self.path)
            self._cache.used_file(self)
        if file is None:
            raise ValueError(f"{self.path} is closed")
        return file

    def reopen(self) -> None:
        """Replace the open file of an unsealed segment whose entries are all durable. Raises OSError."""
        old, self._file = self.file(), self._disk.open(self.path)
        old.close()

    def release_file(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None
        if self.state == "SEALED":
            self.numbering.unload()

    def close(self) -> None:
        self._cache.forget(self, self.indexes.values())
        self.release_file()

    # Filling.

    @property
    def members_at_end(self) -> bytes:
        """The encoded Raft membership after the last entry."""
        changes = self.numbering.members
        return changes[-1][1] if changes else self.header.numbered.members

    def change_state(self, state: State) -> None:
        if state not in TRANSITIONS[self.state]:
            raise ValueError(f"{self.path}: a {self.state} segment cannot become {state}")
        self.state = state

    def index_of(self, partition: int, start_offset: int) -> PartitionIndex:
        """Return the partition's index, creating it with `start_offset` if it does not exist."""
        index = self.indexes.get(partition)
        if index is None:
            index = self.indexes[partition] = PartitionIndex(self, partition, start_offset)
        return index

    def add_aborted(self, ranges: Iterable[tuple[int, int, int, int]]) -> None:
        """Add (partition, producer id, first offset, last offset) items to `aborted`."""
        for partition, *values in ranges:
            self.aborted.setdefault(partition, []).extend(values)

    def aborted_ranges(self) -> Iterator[tuple[int, int, int, int]]:
        """Yield the items of `aborted`, as `add_aborted` takes them."""
        for partition in self.aborted:
            for producer_id, first, last in self.aborted_of(partition):
                yield partition, producer_id, first, last

    def aborted_of(self, partition: int) -> Iterator[tuple[int, int, int]]:
        """Return (producer id, first offset, last offset) for each of a partition's items in `aborted`."""
        flat = self.aborted.get(partition, ())
        return zip(flat[::3], flat[1::3], flat[2::3], strict=True)

    def growth(self, needed: int, config: LogConfig) -> int:
        """Return how many bytes `reserve` adds to the file. The steps double, up to a limit."""
        step = max(config.preallocate_first_bytes, min(self.allocated, config.preallocate_max_bytes))
        return max(step, needed - self.allocated)

    def reserve(self, needed: int, config: LogConfig) -> None:
        """Grow the reserved space to at least `needed` bytes. Raises OSError (ENOSPC)."""
        step = self.growth(needed, config)
        self.file().allocate(self.allocated, step)
        self.allocated += step

    def reserve_at_least(self, needed: int, config: LogConfig) -> None:
        """Like `reserve`, but settle for `needed` bytes if the disk has no room for a whole step."""
        try:
            self.reserve(needed, config)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            self.file().allocate(self.allocated, needed - self.allocated)
            self.allocated = needed

    def cut(self, position: int, config: LogConfig) -> None:
        """Truncate the file at `position` and block until that is durable. Raises OSError.

        The flush must precede any overwrite, or a power cut could leave a mix of old and new sectors.
        """
        file = self.file()
        file.truncate(position)
        self.allocated = self.end = position
        self.reserve_at_least(position + 1, config)
        file.flush()
        self.durable_end = min(self.durable_end, position)

    def rewrite(self, start: int, end: int) -> None:
        """Write a byte range again, unchanged, and block until the file is durable. Raises OSError.

        After a failed flush the kernel may mark unwritten pages as clean. A flush alone would not write them.
        """
        with closing(self._disk.open(self.path)) as file:
            small_files.rewrite(file, start, end)

    # Sealing.

    # Sealing has three steps, each followed by a flush: end mark, footer body, trailer. The end mark asserts that
    # all entries are durable and the trailer that the body is, regardless of the device's write order.

    def write_end_mark(self) -> None:
        """Begin the footer. All entries must be durable. Raises OSError."""
        assert self.state == "FULL"
        self.file().append((encode_end_mark(self.header, self.end),), self.end)

    def footer_steps(self, producers: bytes, step_bytes: int) -> Iterator[None]:
        """Write the footer's body, about `step_bytes` per iteration. Iterating may raise OSError."""
        file = self.file()
        position = self.end + GUARDED_BYTES
        pending: list[bytes] = []
        pending_size = 0
        for partition in sorted(self.indexes):
            index = self.indexes[partition]
            blob = index.encode_blob()
            index.blob_position = position + pending_size
            index.blob_crc = crc32c(blob)
            pending.append(blob)
            pending_size += len(blob)
            if pending_size >= step_bytes:
                position += file.pwritev(pending, position)
                pending, pending_size = [], 0
                yield
        self.producers_at = (position + pending_size, len(producers), crc32c(producers))
        pending.append(producers)
        summary_position = position + pending_size + len(producers)
        content = [
            [self.indexes[partition].summary() for partition in sorted(self.indexes)],
            list(self.producers_at),
        ]
        places = self.numbering.encode_positions()
        self.numbering.stored = (summary_position, len(self.numbering.places), crc32c(places))
        pending.append(places)
        summary_position += len(places)
        content.append(self.numbering.summary())
        if self.aborted or self.unresolved:
            self._unresolved_at = (summary_position, len(self.unresolved), crc32c(self.unresolved))
            pending.append(self.unresolved)
            summary_position += len(self.unresolved)
            content += self.aborted, self._unresolved_at
        summary = msgpack.packb(content)
        pending.append(summary)
        position += file.pwritev(pending, position)
        file.truncate(position)
        self.allocated = position
        self._trailer = Trailer(self.end, summary_position, len(summary), crc32c(summary))
        yield

    def write_trailer(self) -> None:
        """Write the footer's last bytes. Raises OSError."""
        assert self._trailer is not None
        self.file().append((encode_trailer(self.salt, self._trailer),), self.allocated)
        self.allocated += TRAILER_BYTES
        self.file_size = self.allocated

    def sealed(self) -> None:
        """Mark the segment as sealed, once its footer is durable."""
        self.change_state("SEALED")
        self.unresolved = b""
        self._cache.used_file(self)
        for index in self.indexes.values():
            self._cache.used_index(index)

    def read(self, size_bytes: int, position: int, *, cached_only: bool) -> bytes | bytearray:
        """Read from the file. Raises OSError, and with `cached_only` raises `ColdRead` instead of waiting."""
        file = self.file()
        return file.pread_cached(size_bytes, position) if cached_only else file.pread(size_bytes, position)

    def load(self, index: PartitionIndex, *, cached_only: bool = False) -> None:
        """Load an index's arrays if necessary and mark them as recently used. Raises CorruptLog, or as `read`."""
        if self.state != "SEALED":
            return
        if index.runs and not index.bases:
            blob = bytes(self.read(index.runs * BYTES_PER_RUN, index.blob_position, cached_only=cached_only))
            index.decode_blob(blob, self.path)
        self._cache.used_index(index)

    def load_numbering(self, *, cached_only: bool = False) -> Numbering:
        """Return the Raft numbering with its samples loaded. Raises CorruptLog, or as `read`."""
        numbering = self.numbering
        if self.state == "SEALED" and not numbering.places and numbering.stored is not None:
            position, count, _ = numbering.stored
            places = self.read(count * BYTES_PER_POSITION, position, cached_only=cached_only)
            numbering.decode_positions(bytes(places), self.path)
        return numbering

    def load_producers(self) -> list[Any]:
        """Return the footer's producer snapshot as [partition, states] pairs. Raises CorruptLog or OSError."""
        producers: list[Any] = unpack(self.load_producers_packed())
        return producers

    def load_producers_packed(self) -> bytes:
        """Return the footer's producer snapshot, still encoded."""
        assert self.producers_at is not None
        return self._load_blob(*self.producers_at, "producer")

    def load_unresolved(self) -> bytes:
        """Return the footer's `RangeTransactions.snapshot`. Raises CorruptLog or OSError."""
        return self._load_blob(*self._unresolved_at, "transaction") if self._unresolved_at else b""

    def _load_blob(self, position: int, size: int, crc: int, subject: str) -> bytes:
        packed = self.file().pread(size, position)
        if len(packed) != size or crc32c(packed) != crc:
            raise CorruptLog(self.path, position, f"the {subject} snapshot of this sealed segment is damaged")
        return packed

    def keep(self, partitions: Container[int]) -> None:
        """Drop the indexes and aborted ranges of all partitions except `partitions`."""
        self.indexes = {number: index for number, index in self.indexes.items() if number in partitions}
        self.aborted = {number: ranges for number, ranges in self.aborted.items() if number in partitions}
        self.runs = sum(index.runs for index in self.indexes.values())

    def end_offsets(self) -> dict[int, int]:
        """Return the end offset of each partition that has an index in this segment."""
        return {partition: index.end_offset for partition, index in self.indexes.items()}
