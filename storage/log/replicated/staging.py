"""Receives and verifies sealed segments that are copied from another node."""

from __future__ import annotations

import uuid
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing
from typing import Final

from storage.io.disk import Disk, File
from storage.log.replicated.ancestry import NONE, Ancestry, Span, begin, keep_partitions
from storage.segment.cache import SegmentCache
from storage.segment.format import ANCESTORS_NAME, SEGMENT_SUFFIX, CorruptLog, parse_name, segment_name
from storage.segment.scan import ScannedEntry, scan_sealed
from storage.segment.segment_file import Segment

CHECK_STEP_BYTES: Final = 1 << 20
"""Bytes of a copy that are verified per event-loop iteration."""

SegmentFile = tuple[int, int]
"""(segment id, generation)"""


class Staging:
    """Holds the copies until they are complete. Methods raise OSError, or CorruptLog for an invalid copy."""

    suffix = ""
    """What follows the final name of a copy."""
    ancestors_only = False
    """Whether it takes only the segments that the range inherited from its parents."""
    last_index = 0
    """The Raft index of the last verified entry, or 0 if there is none."""

    def __init__(self, disk: Disk, directory: str, topic_id: uuid.UUID) -> None:
        self.chain: list[SegmentFile] = []
        """The verified files: the ancestors, then the range's own consecutive segments."""
        self.ancestry = NONE
        self._disk = disk
        self._directory = directory
        self._topic_id = topic_id

    def listed(self, packed: bytes | None) -> bool:
        """Set the sender's `ancestors` file, if any, and return whether the files received so far are still valid."""
        before, path = self.ancestry, f"{self._directory}/{ANCESTORS_NAME}"
        self.ancestry = Ancestry.unpacked(packed, path) if packed is not None else NONE
        return before == self.ancestry

    def path(self, file: SegmentFile) -> str:
        return f"{self._directory}/{segment_name(*file)}{self.suffix}"

    def create(self, file: SegmentFile) -> File:
        return self._disk.open(self.path(file), create=True)

    def start_over(self) -> None:
        """Remove the verified files, because the sender has dropped or replaced them."""
        for file in self.chain:
            self._disk.remove(self.path(file))
        self.chain.clear()
        self.last_index = 0

    def discard(self) -> None:
        """Remove all copies, including incomplete ones and those of earlier attempts."""
        self.start_over()
        for name in self._disk.list(self._directory):
            parsed = parse_name(name)
            if parsed is not None and parsed.suffix == SEGMENT_SUFFIX + self.suffix:
                self._disk.remove(f"{self._directory}/{name}")

    def check(self, file: SegmentFile) -> Iterator[None]:
        """Verify a received file, one piece per iteration, and append it to `chain`."""
        with closing(Segment.open_path(self._disk, self.path(file), SegmentCache())) as segment:
            if (segment.header.topic_id, segment.segment_id) != (self._topic_id, file[0]):
                raise CorruptLog(segment.path, 0, "the file belongs to another topic or segment")
            if segment.state != "SEALED":
                raise CorruptLog(segment.path, 0, "the file is not a sealed segment")
            if (ancestor := self.ancestry.by_file.get(file)) is not None:
                yield from check_content(segment, ancestor.spans)
            else:
                yield from self._check_own(segment, file)
        self.chain.append(file)

    def _check_own(self, segment: Segment, file: SegmentFile) -> Iterator[None]:
        raise CorruptLog(self._directory, 0, f"segment {file[0]} is not an ancestor of this range")


class AncestorStaging(Staging):
    """Receives the ancestors of a new range, under their final names in its emptied directory."""

    ancestors_only = True

    def __init__(self, disk: Disk, directory: str, topic_id: uuid.UUID) -> None:
        super().__init__(disk, directory, topic_id)
        begin(disk, directory)

    def listed(self, packed: bytes | None) -> bool:
        if packed is None:
            raise CorruptLog(self._directory, 0, "the sender has no list of ancestors for this range")
        return super().listed(packed)


def check_content(segment: Segment, spans: Sequence[Span]) -> Generator[None, None, int]:
    """Verify all entries, and the footer of the partitions in `spans`. Returns the number of entries."""
    count, pause_at = 0, CHECK_STEP_BYTES
    ends: dict[int, int] = {}
    for entry in scan_sealed(segment):
        count += 1
        if isinstance(entry, ScannedEntry):
            if entry.header.base_offset < ends.get(entry.partition, 0):
                raise CorruptLog(
                    segment.path, entry.position, f"the offsets of partition {entry.partition} decrease"
                )
            ends[entry.partition] = entry.header.last_offset + 1
        if entry.end > pause_at:
            pause_at = entry.end + CHECK_STEP_BYTES
            yield
    keep_partitions(segment, spans)
    for partition, index in segment.indexes.items():
        segment.load(index)
        if index.runs and ends.get(partition) != index.end_offset:
            raise CorruptLog(segment.path, segment.end, f"the end of partition {partition} is missing")
    segment.load_producers()
    segment.load_unresolved()
    return count
