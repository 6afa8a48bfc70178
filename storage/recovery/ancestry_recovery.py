"""What came before a replicated range, looked at when it is opened: the ancestors' footers, before the own log."""

from __future__ import annotations

from storage.log.replicated import ancestry
from storage.log.replicated.ancestry import Ancestor
from storage.log.replicated.compacted_names import Names
from storage.recovery.range_recovery import Recovery
from storage.segment.format import ANCESTORS_NAME, CorruptLog
from storage.segment.segment_file import Segment


class AncestryRecovery(Recovery):
    """Offsets, indexes, leader epochs and producers begin where the ancestors ended."""

    before: tuple[Segment, ...] = ()
    """The segments that are there still."""

    def read_ancestry(self, names: Names) -> None:
        """`names`: what compaction has made of the segments. Raises CorruptLog, OSError."""
        self.ancestry = ancestry.read(self.disk, self.directory).now(names)
        self.ancestor_ids = self.ancestry.ids

    def close(self) -> None:
        for segment in self.before:
            segment.close()
        super().close()

    def take_ancestors(self) -> None:
        """Where the own log has lost its begin, they are of no use any more: they lie below the log starts, too."""
        path = f"{self.directory}/{ANCESTORS_NAME}"
        files: dict[Ancestor, Segment] = {}
        for one in filter(self._is_there, self.ancestry.segments):
            files[one] = self._opened(one)
            self.before = (*self.before, files[one])
        # Of what compaction has made one file of, the others may be there still, and count no more.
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
                    path, 0, f"partition {log.partition} ends at offset {log.end_offset} there, not at {end}"
                )

    def _is_there(self, one: Ancestor) -> bool:
        return self.disk.exists(f"{self.directory}/{one.name}" if self.directory else one.name)

    def _opened(self, one: Ancestor) -> Segment:
        """With what counts of it. Raises CorruptLog, OSError."""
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
            raise CorruptLog(segment.path, 0, "it is no sealed segment of this topic")
        ancestry.keep_partitions(segment, one.spans)
        return segment

    def _take_ancestor(self, segment: Segment) -> None:
        for partition, index in sorted(segment.indexes.items()):
            self.snapshots[partition] = segment
            self._take_index(segment, partition, index)
