"""The ancestors of a range: the sealed segments that it inherited in a split or merge.

Such a range starts its own Raft log at entry 1. Its directory also holds hard links to the segments of its parents
and their ancestors. The `ancestors` file lists those in read order, each with the partitions that apply to this
range, and records where each partition ended. A directory is created in two steps:

1. The links and the range's first own segment are made durable. Startup discards a directory in this state.
2. `ancestors` is durably renamed into place, which completes the directory.

Compaction replaces ancestors with new files of a higher generation that hold only this range's partitions. The
`compacted` file lists those; `ancestors` does not change. If two parents have compacted the same segment to the
same generation, the second file gets another number, because a generation only identifies a file within one
directory.

Invariants:

- A power cut leaves either no range or a complete one.
- Every ancestor was committed and sealed in its original range, and its file is never modified.
- A listed segment may be missing only if compaction merged it into a later file or it lies below the log starts.
  Segments are dropped oldest first, so dropping leaves no gap.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

import msgpack

from storage.io.disk import Disk, join
from storage.io.small_files import read_file, with_crc, without_crc
from storage.log.replicated.compacted_names import (
    Compacted,
    Names,
    Slot,
    generation_of,
)
from storage.segment.files import delete_files
from storage.segment.format import (
    ANCESTORS_NAME,
    CorruptLog,
    segment_name,
)
from storage.segment.segment_file import Segment

Span = tuple[int, int]
"""(first, last) partition."""


class Ancestor(NamedTuple):
    """One inherited segment.

    `spans` are its partitions that apply to this range. `listed` is its generation in the `ancestors` file, and
    `generation` that of its current file.
    """

    segment_id: int
    generation: int
    spans: tuple[Span, ...]
    listed: int

    @property
    def name(self) -> str:
        return segment_name(self.segment_id, self.generation)

    @property
    def file(self) -> tuple[int, int]:
        """(segment id, generation), which identifies the file."""
        return self.segment_id, self.generation

    @property
    def slot(self) -> Slot:
        return self.segment_id, self.listed


@dataclass(frozen=True, slots=True)
class Ancestry:
    """The inherited segments of a range.

    `ends` has the end offset of each non-empty partition in them. `lasts` has the id of each parent's last segment,
    whose footer holds the producer state and the unresolved transactions.
    """

    segments: tuple[Ancestor, ...]
    ends: Mapping[int, int]
    lasts: tuple[int, ...]

    def packed(self) -> bytes:
        """Encode the `ancestors` file, listing the current generations."""
        segments = [[one.segment_id, one.generation, one.spans] for one in self.segments]
        return with_crc(msgpack.packb([segments, dict(self.ends), self.lasts]))

    @classmethod
    def unpacked(cls, data: bytes, path: str) -> Ancestry:
        """Decode an `ancestors` file. Raises CorruptLog."""
        if (body := without_crc(data)) is None:
            raise CorruptLog(path, 0, "the list of ancestor segments is damaged")
        segments, ends, lasts = msgpack.unpackb(body, strict_map_key=False)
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
        """The ancestors by (segment id, generation)."""
        return {one.file: one for one in self.segments}

    def now(self, names: Names) -> Ancestry:
        """Return the ancestry with each segment's generation updated from the `compacted` file."""
        return self.with_segments(
            one._replace(generation=generation_of(names, *one.slot)) for one in self.segments
        )

    def with_segments(self, segments: Iterable[Ancestor]) -> Ancestry:
        return dataclasses.replace(self, segments=tuple(segments))


NONE: Final = Ancestry((), {}, ())


class Parent(NamedTuple):
    """A retired range, as input for creating its children.

    `segments` are its sealed segments in order, `ends` its partitions' end offsets and `names` its compaction
    state.
    """

    span: Span
    segments: Sequence[Segment]
    ancestry: Ancestry
    ends: Mapping[int, int]
    names: Names


class Before(NamedTuple):
    """The inheritance of a new range: its ancestry, the source paths by (segment id, generation), and compaction
    state.
    """

    ancestry: Ancestry
    paths: Mapping[tuple[int, int], str]
    names: Names


def of_child(parents: Iterable[Parent], first: int, last: int) -> Before:
    """Compute what partitions `first` to `last` inherit from adjacent `parents`, given in partition order.

    Segments without data for these partitions are omitted, except each parent's last one. A segment's id is always
    greater than its parents' ids, so id order is log order for every partition.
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
                # Both parents have a compacted file of this generation. The files may differ, so renumber this one.
                generation = 1 + max(at for number, at in found if number == segment.segment_id)
            elif other is not None:
                # The parents share this file, each for its own partitions.
                spans = (*other.spans, *spans)
                made = _of_both(names.pop(other.slot, None), made)
            one = Ancestor(segment.segment_id, generation, spans, generation)
            found[one.file], paths[one.file] = one, segment.path
            if made is not None:
                names[one.slot] = made._replace(generation=generation)
    return Before(Ancestry(tuple(found[one] for one in sorted(found)), ends, tuple(lasts)), paths, names)


def _of_both(one: Compacted | None, other: Compacted | None) -> Compacted | None:
    """Merge the compaction state of a file that two parents share."""
    if one is None or other is None or one.cleaned_ms is None or other.cleaned_ms is None:
        return None
    return Compacted(
        0,
        max(one.cleaned_ms, other.cleaned_ms),
        one.tombstones or other.tombstones,
        tuple(sorted({*one.dirty, *other.dirty})),
    )


def _within(spans: Iterable[Span], first: int, last: int) -> tuple[Span, ...]:
    cut = ((max(begin, first), min(end, last)) for begin, end in spans)
    return tuple((begin, end) for begin, end in cut if begin <= end)


# fault point: ancestry.has-any
def _has_any(segment: Segment, spans: Sequence[Span]) -> bool:
    """Return whether the segment covers or aborts any offset of the partitions in `spans`.

    Offsets whose batches were removed count too, because recovery rejects a gap in a partition's offsets.
    """
    return any(counts(spans, partition) for partition in segment.aborted) or any(
        index.start_offset < index.end_offset and counts(spans, partition)
        for partition, index in segment.indexes.items()
    )


def counts(spans: Iterable[Span], partition: int) -> bool:
    return any(first <= partition <= last for first, last in spans)


def is_whole(disk: Disk, directory: str) -> bool:
    """Return whether the directory holds a completely created range with ancestors."""
    return disk.exists(f"{directory}/{ANCESTORS_NAME}")


def read(disk: Disk, directory: str) -> Ancestry:
    """Read a range's ancestry, which is `NONE` without an `ancestors` file. Raises CorruptLog or OSError."""
    path = join(directory, ANCESTORS_NAME)
    data = read_file(disk, path)
    return Ancestry.unpacked(data, path) if data is not None else NONE


def begin(disk: Disk, directory: str) -> None:
    """Create an empty directory for a new range, removing any earlier attempt. Raises OSError."""
    delete_files(disk, directory)
    disk.make_dir(directory)


def keep_partitions(segment: Segment, spans: Sequence[Span]) -> None:
    """Drop a newly opened ancestor's indexes for partitions outside `spans`."""
    segment.keep({partition for partition in segment.indexes if counts(spans, partition)})
