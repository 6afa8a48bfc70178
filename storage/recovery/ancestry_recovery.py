"""Recovers a replicated range's inherited segments from their footers, before its own log is scanned."""

from __future__ import annotations

from storage.log.replicated import ancestry
from storage.log.replicated.ancestry import Ancestor
from storage.log.replicated.compacted_names import Names
from storage.recovery.range_recovery import Recovery
from storage.segment.format import ANCESTORS_NAME, CorruptLog
from storage.segment.segment_file import Segment


class AncestryRecovery(Recovery):
    """Initializes offsets, indexes, leader epochs and producer state from the range's ancestors."""

    before: tuple[Segment, ...] = ()
    """The ancestor segments that still exist."""

    def read_ancestry(self, names: Names) -> None:
        """Read `ancestors` and apply the compaction state `names`. Raises CorruptLog or OSError."""
        self.ancestry = ancestry.read(self.disk, self.directory).now(names)
        self.ancestor_ids = self.ancestry.ids

    def close(self) -> None:
        for segment in self.before:
            segment.close()
        super().close()

    def take_ancestors(self) -> None:
        """Open the ancestors and load their footers.

        Call this only if the range's own log still starts at entry 1. Otherwise the ancestors are below the log
        starts.
        """
        path = f"{self.directory}/{ANCESTORS_NAME}"
        files: dict[Ancestor, Segment] = {}
        for one in filter(self._is_there, self.ancestry.segments):
            files[one] = self._opened(one)
            self.before = (*self.before, files[one])
        # Segments that compaction merged into another file may still exist, and must be ignored.
        parts = {
            (number, one.spans)
            for one, segment in files.items()
            for number in segment.header.ids
            if number != one.segment_id
        }
        counted: list[Ancestor] = []
        for one in self.ancestry.segments:
            segment = files.get(one)
            if (one.segment_id, one.spans) in parts:
                if segment is not None:
                    segment.close()
                continue
            if segment is None:
                if counted:
                    raise CorruptLog(path, 0, f"{one.name} is absent, and {counted[-1].name} is not")
                continue
            counted.append(one)
            self._take_ancestor(segment)
        self.ancestry = self.ancestry.with_segments(counted)
        self.before = tuple(files[one] for one in counted)
        for log in self.partitions:
            end = self.ancestry.ends.get(log.partition, 0)
            if log.partition in self.known and log.end_offset != end:
                raise CorruptLog(
                    path, 0, f"partition {log.partition} ends at offset {log.end_offset}, not at {end}"
                )

    def _is_there(self, one: Ancestor) -> bool:
        return self.disk.exists(f"{self.directory}/{one.name}" if self.directory else one.name)

    def _opened(self, one: Ancestor) -> Segment:
        """Open an ancestor, restricted to this range's partitions. Raises CorruptLog or OSError."""
        segment = Segment.open(
            self.disk,
            self.directory,
            one.segment_id,
            self.cache,
            readonly=True,
            generation=one.generation,
            is_ancestor=True,
        )
        if segment.state != "SEALED" or segment.header.topic_id != self.topic_id:
            segment.close()
            raise CorruptLog(segment.path, 0, "the file is not a sealed segment of this topic")
        ancestry.keep_partitions(segment, one.spans)
        return segment

    def _take_ancestor(self, segment: Segment) -> None:
        for partition, index in sorted(segment.indexes.items()):
            self.snapshots[partition] = segment
            self._take_index(segment, partition, index)
