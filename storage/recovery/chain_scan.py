"""The parts of recovery that read one segment: its footer, its checkpoint, and the bytes after its valid entries.

`storage.recovery.replica_recovery` walks the chain. See docs/design.md, "Segment files".

Anything that a crash cannot explain raises CorruptLog with the file and position. Everything else is either loaded
into the indexes, offsets and producer states, or marked for truncation.

Truncation is safe because each entry records a durable watermark (`claim` in the code): how much of its file was
durable when it was written, or 0 until all parents were. Invalid bytes below a later entry's watermark, or before
a child with a non-zero watermark, were once durable and are therefore damage. Invalid bytes above all watermarks are
treated as a torn write.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from storage.io.disk import Disk, join
from storage.log import checkpoint
from storage.log.partition import PartitionLog
from storage.log.replicated import ancestry
from storage.log.replicated.ancestry import Ancestor
from storage.log.replicated.compacted_names import Names
from storage.segment.cache import SegmentCache
from storage.segment.format import ANCESTORS_NAME, CorruptLog
from storage.segment.layout import LogConfig, RangeIdentity
from storage.segment.producers import ProducerBudget, ProducerStates
from storage.segment.scan import Scanner
from storage.segment.segment_file import PartitionIndex, Segment


@dataclass(frozen=True, slots=True)
class Cut:
    """A truncated file tail: `dropped` bytes from `position` on, which were not known to be durable."""

    path: str
    position: int
    dropped: int
    entries_kept: int
    reason: str


@dataclass(slots=True)
class RecoveryReport:
    """A summary of what recovery found and changed."""

    cuts: list[Cut] = field(default_factory=list)
    orphans_removed: list[str] = field(default_factory=list)
    entries_scanned: int = 0
    bytes_scanned: int = 0
    checkpoints_used: int = 0


@dataclass(slots=True)
class Found:
    """The result of scanning one segment."""

    segment: Segment
    torn: Cut | None = None
    """Trailing bytes that are not valid entries."""
    ended: bool = False
    """Whether the file has an end mark, so that only the rest of its footer is missing."""
    claim: int = 0
    """The highest durable watermark found. A non-zero value proves that all earlier segments were durable."""
    own_claim: int = 0
    """The position up to which this file's entries or checkpoint show it to be durable."""


def empty_partitions(identity: RangeIdentity, config: LogConfig) -> list[PartitionLog]:
    budget = ProducerBudget(config.max_producers, config.producer_idle_ms)
    return [
        PartitionLog(number, 0, ProducerStates(budget)) for number in range(identity.first, identity.last + 1)
    ]


class ChainScan:
    """A read-only scan of the files of the range `identity`."""

    before: tuple[Segment, ...] = ()
    """The ancestor segments that still exist."""

    def __init__(
        self,
        disk: Disk,
        identity: RangeIdentity,
        config: LogConfig,
        cache: SegmentCache,
        now_ms: int,
        *,
        readonly: bool = False,
    ) -> None:
        self.disk = disk
        self.directory = identity.directory
        self.topic_id = identity.topic_id
        self.first = identity.first
        self.last = identity.last
        self.config = config
        self.cache = cache
        self.now_ms = now_ms
        self.readonly = readonly
        self.report = RecoveryReport()
        self.partitions = empty_partitions(identity, config)
        self.known: set[int] = set()
        """The partitions whose next offset is known, and must be matched by their next entry."""
        self.found: list[Found] = []
        self.snapshots: dict[int, Segment] = {}
        """For each partition, the sealed segment whose producer snapshot must be loaded before the next scan."""

    def close(self) -> None:
        for segment in self.segments:
            segment.close()

    @property
    def segments(self) -> list[Segment]:
        """The ancestors and the range's own segments, in log order."""
        return [*self.before, *(found.segment for found in self.found)]

    # Ancestors.

    def read_ancestry(self, names: Names) -> None:
        """Read `ancestors` and apply the compaction state `names`. Raises CorruptLog or OSError."""
        self.ancestry = ancestry.read(self.disk, self.directory).now(names)
        self.ancestor_ids = self.ancestry.ids

    def take_ancestors(self) -> None:
        """Open the ancestors and load their footers.

        Call this only if the range's own log still starts at entry 1. Otherwise the ancestors are below the log
        starts.
        """
        path = f"{self.directory}/{ANCESTORS_NAME}"
        files: dict[Ancestor, Segment] = {}
        for one in self.ancestry.segments:
            if self.disk.exists(join(self.directory, one.name)):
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
            self._take_footer(segment, segment.indexes)
        self.ancestry = self.ancestry.with_segments(counted)
        self.before = tuple(files[one] for one in counted)
        for log in self.partitions:
            end = self.ancestry.ends.get(log.partition, 0)
            if log.partition in self.known and log.end_offset != end:
                raise CorruptLog(
                    path, 0, f"partition {log.partition} ends at offset {log.end_offset}, not at {end}"
                )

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

    # The range's own segments.

    def _check_identity(self, segment: Segment) -> None:
        header = segment.header
        if header.topic_id != self.topic_id:
            raise CorruptLog(segment.path, 0, f"the file belongs to topic {header.topic_id}")
        if (header.first, header.last) != (self.first, self.last):
            raise CorruptLog(segment.path, 0, f"the file holds partitions {header.first}..{header.last}")

    def _know(self, partition: int, offset: int) -> None:
        log = self.partitions[partition - self.first]
        log.log_start_offset = log.end_offset = offset
        self.known.add(partition)

    def _take_footer(self, segment: Segment, partitions: Iterable[int]) -> None:
        """Continue with the indexes of a sealed segment, which has the producers of `partitions`."""
        self.snapshots |= dict.fromkeys(partitions, segment)
        for _, index in sorted(segment.indexes.items()):
            log = self._continued_by(segment, index)
            if index.runs:
                log.add_index(index)
            elif index.start_offset < index.end_offset:
                # A rewrite dropped these offsets, which it does only below the log start.
                log.log_start_offset = index.end_offset
            log.end_offset = index.end_offset

    def _continued_by(self, segment: Segment, index: PartitionIndex) -> PartitionLog:
        """Return the log of the index's partition. Raises CorruptLog unless it ends where the index starts."""
        partition = index.partition
        log = self.partitions[partition - self.first]
        if partition not in self.known:
            self._know(partition, index.start_offset)
        if index.start_offset != log.end_offset:
            raise CorruptLog(
                segment.path,
                0,
                f"partition {partition} starts at offset {index.start_offset}, the log before it ends at "
                f"{log.end_offset}",
            )
        return log

    def _take_rest(self, found: Found, scanner: Scanner) -> None:
        """Analyze the bytes after the valid entries."""
        segment = found.segment
        self.report.entries_scanned += segment.entries
        self.report.bytes_scanned += scanner.position - segment.scanned_from
        rest = scanner.rest()
        found.claim = max(found.claim, rest.claim)
        found.own_claim = min(found.claim, scanner.position)
        if rest.proof:
            raise CorruptLog(
                segment.path,
                rest.position,
                f"{rest.reason}, but the entry at byte {rest.proof} was written after this position was durable",
            )
        found.ended = rest.ended
        if rest.dropped and not rest.ended:
            found.torn = Cut(segment.path, rest.position, rest.dropped, segment.entries, rest.reason)
        segment.end = rest.position

    def _take_checkpoint(self, found: Found, limit: int) -> checkpoint.Checkpoint | None:
        """Load and return the segment's checkpoint, if it has one. The scan then starts after it."""
        segment = found.segment
        known = checkpoint.load(self.disk, segment)
        if known is None:
            return None
        if known.position > limit:
            raise CorruptLog(
                segment.path, limit, f"the file ends here, but was durable up to byte {known.position}"
            )
        for index in known.indexes:
            segment.indexes[index.partition] = index
            segment.runs += index.runs
            # The checkpointed entries are durable, so a mismatch means that the preceding log has lost data.
            log = self._continued_by(segment, index)
            log.add_index(index)
            log.end_offset = index.end_offset
        self._restore(range(self.first, self.last + 1), known.producers)
        segment.numbering, segment.aborted = known.numbering, known.transactions.aborted
        segment.scanned_from = segment.committed_end = found.claim = known.position
        self.report.checkpoints_used += 1
        return known

    def _restore_producers(self) -> None:
        """Load the producer snapshots of the preceding sealed segments, as the starting point of a scan."""
        for segment in dict.fromkeys(self.snapshots.values()):
            wanted = [partition for partition, source in self.snapshots.items() if source is segment]
            self._restore(wanted, segment.load_producers())
        self.snapshots.clear()

    def _restore(self, partitions: Iterable[int], snapshot: Iterable[tuple[int, list[object]]]) -> None:
        states = dict(snapshot)
        for partition in partitions:
            self.partitions[partition - self.first].producers.restore(states.get(partition, ()))

    def _judge(self) -> None:
        """Raise CorruptLog for a torn tail in a segment that a later one proves to have been durable."""
        torn: Cut | None = None
        for found in self.found:
            if torn is not None and found.claim:
                raise CorruptLog(
                    torn.path,
                    torn.position,
                    f"{torn.reason}, but {found.segment.path} was written to after this was durable",
                )
            torn = torn or found.torn
