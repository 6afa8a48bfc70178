"""Reads the segments that a cleanup job replaces, and writes the sealed file that replaces them.

The new file keeps the old ones' place in the Raft log: the index range, the terms, the membership
changes, the state of transactions and the final roll entry. Its other entries can no longer be read by Raft index.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from crc32c import crc32c

from storage.cleanup.compaction_job import JobSegment
from storage.io.disk import Disk
from storage.io.disk_guard import check_space
from storage.io.small_files import write_anew
from storage.log.replicated.entry_reader import read_entries
from storage.segment.cache import SegmentCache
from storage.segment.format import (
    BATCH_PREFIX_BYTES,
    ENTRY_HEADER_BYTES,
    ENTRY_MAGIC,
    ROLL_FLAG,
    CorruptLog,
    encode_control_entry,
    encode_header_block,
    pack_crc,
    pack_entry_body,
    segment_name,
)
from storage.segment.layout import LogConfig
from storage.segment.producers import active_producers
from storage.segment.scan import ScannedEntry, Scanner
from storage.segment.segment_file import Segment
from storage.segment.sidecar import Owner, ResolvedPartition, write_now
from wire.records.batch import parse_header

WRITE_BYTES: Final = 4 << 20
RUN_BYTES: Final = LogConfig().run_bytes
STEP_BYTES: Final = LogConfig().footer_step_bytes


def open_segment(disk: Disk, directory: str, one: JobSegment) -> Segment:
    """Open a job's segment, restricted to the partitions that count. Raises CorruptLog, OSError."""
    segment = Segment.open(
        disk,
        directory,
        one.segment_id,
        SegmentCache(),
        readonly=True,
        generation=one.generation,
        is_ancestor=one.is_ancestor,
    )
    if segment.state != "SEALED":
        # Without its footer the segment has no index, and a join would leave out all its records.
        segment.close()
        raise CorruptLog(segment.path, segment.file_size, "the trailer of this sealed segment is damaged")
    if one.is_ancestor:
        segment.keep(one.outcomes)
    return segment


def entries_of(segment: Segment, partitions: Iterable[int]) -> Iterator[ScannedEntry]:
    """Yield the entries of these partitions in file order, without reading those of the others.

    Raises:
        CorruptLog: One of the entries is damaged.
    """
    runs: list[tuple[int, int]] = []
    for partition in partitions:
        index = segment.indexes[partition]
        segment.load(index)
        runs += zip(index.positions, index.sizes, strict=True)
    spans: list[list[int]] = []
    for position, size in sorted(runs):
        if spans and spans[-1][1] == position:
            spans[-1][1] += size
        else:
            spans.append([position, position + size])
    for start, end in spans:
        scanner = Scanner(segment.file(), segment.header, start, end)
        yield from scanner
        if scanner.position != end:
            raise CorruptLog(segment.path, scanner.position, scanner.reason)


def batch_of(segment: Segment, entry: ScannedEntry) -> bytes:
    return segment.file().pread(entry.size, entry.position + ENTRY_HEADER_BYTES)


class CompactedFile:
    """A new generation of the last of `olds`, which covers the offsets of all of them."""

    def __init__(
        self, disk: Disk, directory: str, olds: Sequence[Segment], generation: int, reserve_bytes: int = 0
    ) -> None:
        self._reserve_bytes = reserve_bytes
        header = olds[-1].header
        first_id = olds[0].header.ids[0]
        self._path = f"{directory}/{segment_name(header.segment_id, generation)}"
        block = encode_header_block(
            header.topic_id,
            header.segment_id,
            header.first,
            header.last,
            header.term,
            header.created_ms,
            olds[0].header.parents,
            generation,
            olds[0].header.numbered,
            first_id if first_id < header.segment_id else 0,
        )
        self._disk = disk
        write_anew(disk, self._path, block).close()
        self.segment = Segment.open(disk, directory, header.segment_id, SegmentCache(), generation=generation)
        self._olds = olds
        self._starts: dict[int, int] = {}
        for old in olds:
            for partition, index in old.indexes.items():
                self._starts.setdefault(partition, index.start_offset)
        self._aborting = {(one[0], one[1]): list[int]() for old in olds for one in old.aborted_ranges()}
        """By (partition, producer id) with an aborted range: the base offsets of its batches in the new file."""
        self._pending: list[bytes] = []
        self._position = self.segment.end
        self._written = self.segment.end

    def close(self) -> None:
        self.segment.close()

    def add(self, entry: ScannedEntry, batch: bytes) -> None:
        """Append `batch` in place of the old entry's. Both cover the same offsets."""
        max_timestamp = parse_header(batch).max_timestamp
        guarded = (
            pack_entry_body(ENTRY_MAGIC, 0, len(batch), entry.partition, entry.term, entry.txn_seq, 0)
            + batch[:BATCH_PREFIX_BYTES]
        )
        self._pending += (
            pack_crc(crc32c(guarded, self.segment.salt ^ self._position)),
            guarded,
            batch[BATCH_PREFIX_BYTES:],
        )
        size = ENTRY_HEADER_BYTES + len(batch)
        index = self.segment.index_of(entry.partition, self._starts[entry.partition])
        base, end = entry.header.base_offset, entry.header.last_offset + 1
        self.segment.runs += index.add(base, end, self._position, size, entry.term, max_timestamp, RUN_BYTES)
        offsets = self._aborting.get((entry.partition, entry.header.producer_id))
        if offsets is not None:
            offsets.append(base)
        self._position += size
        if self._position - self._written >= WRITE_BYTES:
            self._write_out()

    def _write_out(self) -> None:
        check_space(self._disk, self._position - self._written, self._reserve_bytes, use_half=True)
        self.segment.file().pwritev(self._pending, self._written)
        self._pending, self._written = [], self._position

    def finish(self, topic: str, outcomes: Iterable[tuple[int, ResolvedPartition]] | None) -> int:
        """Seal and flush the file, write its sidecar if `outcomes` are given, and return its size. Raises OSError."""
        segment = self.segment
        self._keep_numbers()
        self._keep_transactions()
        self._write_out()
        segment.end = self._position
        for partition, start in self._starts.items():
            index = segment.index_of(partition, start)
            index.epochs = []
            for old in self._olds:
                known = old.indexes.get(partition)
                if known is not None:
                    index.end_offset = known.end_offset
                    last = index.epochs[-1][0] if index.epochs else -1
                    index.epochs += [epoch for epoch in known.epochs if epoch[0] > last]
        segment.change_state("FULL")
        segment.write_end_mark()
        for _ in segment.footer_steps(self._olds[-1].load_producers_packed(), STEP_BYTES):
            pass
        segment.file().flush()
        segment.write_trailer()
        segment.file().flush()
        header = segment.header
        if outcomes is not None:
            owner = Owner(topic, header.topic_id, header.segment_id, header.generation)
            write_now(self._disk, segment.path, segment.salt, owner, outcomes)
        return segment.file_size

    # fault point: compaction.keep-transactions
    def _keep_transactions(self) -> None:
        """Copy the unresolved transactions, and the aborted ranges that may still cover a batch.

        That includes the batches in the producer state: a new batch must not pass for a retry of an aborted one.
        """
        self.segment.unresolved = self._olds[-1].load_unresolved()
        for partition, states in self._olds[-1].load_producers() if self._aborting else ():
            for producer_id, _, _, batches in active_producers(states):
                for _, _, base_offset, _ in batches:
                    insort(self._aborting.get((partition, producer_id), []), base_offset)
        for old in self._olds:
            for partition, producer_id, first, last in old.aborted_ranges():
                offsets = self._aborting[partition, producer_id]
                at = bisect_left(offsets, first)
                if first < self._starts[partition] or (at < len(offsets) and offsets[at] <= last):
                    self.segment.add_aborted([(partition, producer_id, first, last)])

    def _keep_numbers(self) -> None:
        """Copy the Raft terms and membership changes, and the roll entry that ended the last segment."""
        numbering = self.segment.numbering
        for old in self._olds:
            known = old.numbering
            numbering.terms += [one for one in known.terms if one[1] != numbering.last_term]
            numbering.members += known.members
            numbering.last_index = known.last_index
        (roll,) = read_entries(self._olds[-1], numbering.last_index, numbering.last_index, 1)
        numbering.places.append(numbering.last_index)
        numbering.positions.append(self._position)
        entry = encode_control_entry(ROLL_FLAG, roll.payload, roll.term, 0, self.segment.salt, self._position)
        self._pending.append(entry)
        self._position += len(entry)
