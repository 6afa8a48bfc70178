"""What came before a replicated range: the sealed segments of the ranges whose partitions it took over.

A range that a split or a merge began has a log of its own, from entry 1 on, and beside it, in its folder, the segments
of its parents and of theirs, as other names of the same files. The file `ancestors` lists them: in the order in which
they are read, each with the partitions of it that count, and where each partition ended in them.

    links, the first file of the own log      durable; a start throws them away
    listed                                    `ancestors` has its name, durably: the folder is whole

Compaction in the range makes files of the range's own in their place, under higher generations, which hold what counts
alone; the file `compacted` names them, and `ancestors` stays as it is. Where two parents have a file of one segment
under the same generation, but not the one that its range wrote, the second gets another one: a generation says which
file it is in this folder, and no more.

Guarantees: a power cut at any place leaves no range or a whole one; what is listed was committed and sealed where it
comes from; no file of an ancestor is ever written to. A segment that is listed and not there is part of a file that
compaction made of it and what follows it, or was dropped, as it lies below the log starts: they go in their order, so
none is missing behind one that is there.
"""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

import msgpack
from crc32c import crc32c

from storage.io.disk import Disk, File
from storage.log.replicated.compacted_names import (
    Compacted,
    Names,
    Slot,
    generation_of,
    name_durably,
    packed_names,
    write_aside,
)
from storage.segment.cache import SegmentCache
from storage.segment.files import delete_files, start_dir_chain
from storage.segment.format import (
    ANCESTORS_NAME,
    COMPACTED_NAME,
    HEADER_BLOCK_BYTES,
    TEMPORARY_SUFFIX,
    CorruptLog,
    segment_name,
)
from storage.segment.scan import ScannedEntry, Scanner
from storage.segment.segment_file import Segment

CHECK_STEP_BYTES: Final = 1 << 20
"""So much of a copy is checked per turn of the loop."""

Span = tuple[int, int]
"""(first, last) partition."""
Done = Callable[[OSError | None], None]


class Ancestor(NamedTuple):
    """One segment. `spans`: its partitions that count. `listed`: its generation in the file `ancestors`."""

    segment_id: int
    generation: int
    spans: tuple[Span, ...]
    listed: int

    @property
    def name(self) -> str:
        return segment_name(self.segment_id, self.generation)

    @property
    def file(self) -> tuple[int, int]:
        """(segment id, generation): which file it is."""
        return self.segment_id, self.generation

    @property
    def slot(self) -> Slot:
        return self.segment_id, self.listed


@dataclass(frozen=True, slots=True)
class Ancestry:
    """`ends`: where each partition of the range ended in them, if it had anything. `lasts`: the segments that ended a
    parent, whose footers have the producers."""

    segments: tuple[Ancestor, ...]
    ends: Mapping[int, int]
    lasts: tuple[int, ...]

    def packed(self) -> bytes:
        """As the file `ancestors` of a folder with these files."""
        segments = [[one.segment_id, one.generation, one.spans] for one in self.segments]
        body: bytes = msgpack.packb([segments, dict(self.ends), self.lasts])
        return crc32c(body).to_bytes(4, "big") + body

    @classmethod
    def unpacked(cls, data: bytes, path: str) -> Ancestry:
        """Raises CorruptLog."""
        if len(data) < 5 or crc32c(data[4:]) != int.from_bytes(data[:4], "big"):
            raise CorruptLog(path, 0, "the list of the segments that came before is damaged")
        segments, ends, lasts = msgpack.unpackb(data[4:], strict_map_key=False)
        return cls(
            tuple(
                Ancestor(segment_id, generation, tuple((first, last) for first, last in spans), generation)
                for segment_id, generation, spans in segments
            ),
            ends,
            tuple(lasts),
        )

    @property
    def ids(self) -> set[int]:
        return {one.segment_id for one in self.segments}

    @property
    def by_file(self) -> dict[tuple[int, int], Ancestor]:
        """By (segment id, generation)."""
        return {one.file: one for one in self.segments}

    def now(self, names: Names) -> Ancestry:
        """With the files that count by what compaction has made of them."""
        return self.with_segments(
            one._replace(generation=generation_of(names, *one.slot)) for one in self.segments
        )

    def with_segments(self, segments: Iterable[Ancestor]) -> Ancestry:
        return dataclasses.replace(self, segments=tuple(segments))


NONE: Final = Ancestry((), {}, ())


class Parent(NamedTuple):
    """A range that has ended: its partitions, its segments in order without the one behind the end, what came before
    it, the ends of its partitions, and what compaction has made of the segments."""

    span: Span
    segments: Sequence[Segment]
    ancestry: Ancestry
    ends: Mapping[int, int]
    names: Names


class Before(NamedTuple):
    """What comes before a range that is to be made: which files, their paths where they are, by (segment id,
    generation), and what compaction has made of them there."""

    ancestry: Ancestry
    paths: Mapping[tuple[int, int], str]
    names: Names


def of_child(parents: Iterable[Parent], first: int, last: int) -> Before:
    """What came before partitions `first`..`last`, of neighbours in their order.

    A segment without anything of them is left out, but for the last one of each parent. Ids grow from a segment to what
    continues it, in its range or in others, so their order is that of every partition.
    """
    found: dict[tuple[int, int], Ancestor] = {}
    paths: dict[tuple[int, int], str] = {}
    ends: dict[int, int] = {}
    lasts: list[int] = []
    names: Names = {}
    for parent in parents:
        if parent.span[0] > last or parent.span[1] < first:
            continue
        before = parent.ancestry.by_file
        ends |= {partition: end for partition, end in parent.ends.items() if first <= partition <= last}
        lasts.append(parent.segments[-1].segment_id)
        for segment in parent.segments:
            known = before.get((segment.segment_id, segment.generation))
            spans = _within(known.spans if known is not None else (parent.span,), first, last)
            if not spans or not (segment.segment_id in lasts or _has_any(segment, spans)):
                continue
            generation = segment.generation
            made = parent.names.get((segment.segment_id, known.listed if known is not None else 0))
            other = found.get((segment.segment_id, generation))
            if other is not None and generation:
                # Compaction has made one in each: two files, or one by two names.
                generation = 1 + max(at for number, at in found if number == segment.segment_id)
            elif other is not None:
                # What several parents share may begin earlier in one of them than in another.
                spans = (*other.spans, *spans)
                made = _of_both(names.pop(other.slot, None), made)
            one = Ancestor(segment.segment_id, generation, spans, generation)
            found[one.file], paths[one.file] = one, segment.path
            if made is not None:
                names[one.slot] = made._replace(generation=generation)
    return Before(Ancestry(tuple(found[one] for one in sorted(found)), ends, tuple(lasts)), paths, names)


def _of_both(one: Compacted | None, other: Compacted | None) -> Compacted | None:
    """What is known of a file that two parents share, each with its own partitions."""
    if one is None or other is None or one.cleaned_ms is None or other.cleaned_ms is None:
        return None
    return Compacted(
        0,
        max(one.cleaned_ms, other.cleaned_ms),
        one.tombstones or other.tombstones,
        one.pending or other.pending,
        tuple(sorted({*one.dirty, *other.dirty})),
    )


def _within(spans: Iterable[Span], first: int, last: int) -> tuple[Span, ...]:
    cut = ((max(begin, first), min(end, last)) for begin, end in spans)
    return tuple((begin, end) for begin, end in cut if begin <= end)


def _has_any(segment: Segment, spans: Sequence[Span]) -> bool:
    """Offsets count even if their batches were trimmed: recovery requires each partition's offsets to have no gap."""
    return any(
        index.start_offset < index.end_offset and counts(spans, partition)
        for partition, index in segment.indexes.items()
    )


def counts(spans: Iterable[Span], partition: int) -> bool:
    return any(first <= partition <= last for first, last in spans)


def is_whole(disk: Disk, directory: str) -> bool:
    """Whether a range with ancestors was made here, to its end."""
    return disk.exists(f"{directory}/{ANCESTORS_NAME}")


def read(disk: Disk, directory: str) -> Ancestry:
    """What came before the range in this folder. Raises CorruptLog, OSError."""
    path = f"{directory}/{ANCESTORS_NAME}" if directory else ANCESTORS_NAME
    if not disk.exists(path):
        return NONE
    file = disk.open_readonly(path)
    try:
        return Ancestry.unpacked(file.pread(file.size(), 0), path)
    finally:
        file.close()


def begin(disk: Disk, directory: str) -> None:
    """An empty folder for a range that is to be made. Raises OSError."""
    delete_files(disk, directory)
    disk.make_dir(directory)


def link_all(disk: Disk, directory: str, before: Before, done: Done) -> None:
    """The files get names in this folder, and what is known of them is written down there: `done(None)`, or with the
    error. Raises OSError."""
    for one in before.ancestry.segments:
        disk.link(before.paths[one.file], f"{directory}/{one.name}")

    def written(error: OSError | None) -> None:
        if error is None:
            try:
                name_durably(disk, directory, COMPACTED_NAME, done)
                return
            except OSError as failure:
                error = failure
        done(error)

    if before.names:
        write_aside(disk, directory, COMPACTED_NAME, packed_names(before.names), written)
    else:
        done(None)


def finish(disk: Disk, directory: str, ancestry: Ancestry, first: Segment, done: Done) -> None:
    """All ancestors have their names here, and are durable themselves; `first` is the one file of the own log. Make
    that a whole range, off the loop. On an error nobody knows what a start would find: it makes it anew."""
    waiting = 1
    failed: OSError | None = None

    def flushed(error: OSError | None) -> None:
        nonlocal waiting, failed
        waiting -= 1
        failed = failed or error
        if not waiting:
            _list(disk, directory, ancestry, done) if failed is None else done(failed)

    disk.start_flush(first.file(), flushed)
    waiting += start_dir_chain(disk, directory, flushed)


def _list(disk: Disk, directory: str, ancestry: Ancestry, done: Done) -> None:
    path = f"{directory}/{ANCESTORS_NAME}"

    def written(error: OSError | None) -> None:
        file.close()
        if error is None:
            try:
                disk.rename(path + TEMPORARY_SUFFIX, path)
                disk.start_flush_dir(directory, done)
                return
            except OSError as failure:
                error = failure
        done(error)

    try:
        file = disk.open(path + TEMPORARY_SUFFIX, create=True)
        file.pwritev((ancestry.packed(),), 0)
        disk.start_flush(file, written)
    except OSError as error:
        done(error)


def keep_what_counts(segment: Segment, spans: Sequence[Span]) -> None:
    """Of an ancestor as it was opened: nothing else of it is known to the range."""
    segment.keep({partition for partition in segment.indexes if counts(spans, partition)})


def check_copy(
    disk: Disk, path: str, topic_id: uuid.UUID, segment_id: int, spans: Sequence[Span]
) -> Iterator[None]:
    """Read the whole copy of an ancestor, a piece per `next`. Raises CorruptLog, OSError."""
    segment = Segment.open_path(disk, path, SegmentCache())
    try:
        header = segment.header
        if (header.topic_id, header.segment_id) != (topic_id, segment_id):
            raise CorruptLog(segment.path, 0, "it is of another topic, or another segment")
        if segment.state != "SEALED":
            raise CorruptLog(segment.path, 0, "it is not sealed")
        scanner = Scanner(segment.file(), header, HEADER_BLOCK_BYTES, segment.end)
        pause_at = CHECK_STEP_BYTES
        ends: dict[int, int] = {}
        for entry in scanner.all():
            if isinstance(entry, ScannedEntry):
                ends[entry.partition] = entry.header.last_offset + 1
            if entry.end > pause_at:
                pause_at = entry.end + CHECK_STEP_BYTES
                yield
        if scanner.position != segment.end:
            raise CorruptLog(segment.path, scanner.position, "its entries end here")
        keep_what_counts(segment, spans)
        for index in segment.indexes.values():
            segment.load(index)
            if index.runs and ends.get(index.partition) != index.end_offset:
                raise CorruptLog(
                    segment.path, scanner.position, f"the end of partition {index.partition} is missing"
                )
        segment.load_producers()
    finally:
        segment.close()


class AncestorsAside:
    """The ancestors of a range that is to be made here, as they come from another node. Files are (segment id,
    generation). Methods raise OSError; what is wrong with a copy is a CorruptLog."""

    last_index = 0

    def __init__(self, disk: Disk, directory: str, topic_id: uuid.UUID) -> None:
        self.ancestry = NONE
        self._disk = disk
        self._directory = directory
        self._topic_id = topic_id
        self.chain: list[tuple[int, int]] = []
        """Those that were checked."""
        begin(disk, directory)

    def listed(self, packed: bytes | None) -> bool:
        """Which they are; whether those that are here are still of use. Raises CorruptLog."""
        path = f"{self._directory}/{ANCESTORS_NAME}"
        if packed is None:
            raise CorruptLog(path, 0, "the range has none")
        before, self.ancestry = self.ancestry, Ancestry.unpacked(packed, path)
        return before == self.ancestry

    def path(self, file: tuple[int, int]) -> str:
        return f"{self._directory}/{self._known(file).name}"

    def _known(self, file: tuple[int, int]) -> Ancestor:
        known = self.ancestry.by_file.get(file)
        if known is None:
            raise CorruptLog(self._directory, 0, f"segment {file[0]} is none of those before the range")
        return known

    def create(self, file: tuple[int, int]) -> File:
        return self._disk.open(self.path(file), create=True)

    def start_over(self) -> None:
        """They are of no use any more."""
        for file in self.chain:
            self._disk.remove(f"{self._directory}/{segment_name(*file)}")
        self.chain.clear()

    def check(self, file: tuple[int, int]) -> Iterator[None]:
        """Read the whole copy, a piece per `next`."""
        known = self._known(file)
        yield from check_copy(self._disk, self.path(file), self._topic_id, file[0], known.spans)
        self.chain.append(file)
