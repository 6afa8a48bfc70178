"""Checks that a segment's `.settled` sidecar is consistent with the segment."""

from __future__ import annotations

from bisect import bisect_left, insort

from storage.io.disk import Disk
from storage.segment.format import CorruptLog, sidecar_path
from storage.segment.scan import ScannedEntry
from storage.segment.segment_file import Segment
from storage.segment.sidecar import Sidecar, read_sidecar


class SidecarCheck:
    """Compares a sidecar with its segment. Call `add` for every entry, then `verdict`."""

    def __init__(self, disk: Disk, segment: Segment) -> None:
        """Read the segment's sidecar, if it has one. Raises OSError."""
        self._segment = segment
        self._path = sidecar_path(segment.path)
        self._settled: Sidecar | None = None
        self._damage: CorruptLog | None = None
        try:
            self._settled = read_sidecar(disk, segment.path, segment.salt)
        except CorruptLog as error:
            self._damage = error
        self._written: dict[tuple[int, int], list[int]] = {}
        """For each (partition, producer id) with an aborted range, the base offsets of its transactional batches."""
        if self._settled is not None:
            for partition, found in self._settled.partitions.items():
                self._written |= {(partition, one.producer_id): [] for one in found.aborted}

    def add(self, entry: ScannedEntry) -> None:
        header = entry.header
        bases = self._written.get((entry.partition, header.producer_id))
        if bases is not None and header.is_transactional:
            insort(bases, header.base_offset)

    def verdict(self) -> bool:
        """Return True for a valid sidecar and False if there is none. Raises CorruptLog for an invalid one."""
        if self._damage is not None:
            raise self._damage
        settled, segment = self._settled, self._segment
        if settled is None:
            return False
        header = segment.header
        if segment.state != "SEALED":
            raise self._wrong("the sidecar's segment is not sealed")
        if settled.owner[1:] != (header.topic_id, header.segment_id, header.generation):
            raise self._wrong("the sidecar names another segment")
        # A range that inherited the segment from a split knows the outcomes of its own partitions only.
        if not settled.partitions.keys() <= segment.indexes.keys():
            raise self._wrong("the sidecar has other partitions than its segment")
        for partition, found in settled.partitions.items():
            index = segment.indexes[partition]
            if found.end != index.end_offset or not index.start_offset <= found.first <= found.end:
                raise self._wrong(f"partition {partition} has other offsets than its segment")
            for producer_id, first, last in found.aborted:
                what = f"partition {partition}: the aborted range {first}..{last} of producer {producer_id}"
                if not index.start_offset <= first <= last < index.end_offset:
                    raise self._wrong(f"{what} is outside the segment")
                bases = self._written[partition, producer_id]
                at = bisect_left(bases, first)
                # Compaction removes aborted batches but keeps their ranges.
                if not header.generation and (at == len(bases) or bases[at] > last):
                    raise self._wrong(f"{what} has no batch")
        return True

    def _wrong(self, reason: str) -> CorruptLog:
        return CorruptLog(self._path, 0, reason)
