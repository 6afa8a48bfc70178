"""The read-only phase of recovery, which classifies a topic's segment files as complete, torn or damaged.

Segments form a graph with parents before children. A roll gives a segment one child, a split several, and a merge
gives one child several parents. Segments without children are the *tails*. See docs/design.md, "Segment files".

Anything that a crash cannot explain raises CorruptLog with the file and position. Everything else is either loaded
into the indexes, offsets and producer states, or marked for truncation.

Truncation is safe because each entry records a durable watermark (`claim` in the code): how much of its file was
durable when it was written, or 0 until all parents were. Invalid bytes below a later entry's watermark, or a gap
before a child with a non-zero watermark, were once durable and are therefore damage. Invalid bytes above all
watermarks are treated as a torn write.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

import msgpack

from storage.io.disk import Disk
from storage.log import checkpoint
from storage.log.checkpoint import producers_snapshot
from storage.log.partition import PartitionLog
from storage.segment.cache import SegmentCache
from storage.segment.format import HEADER_BLOCK_BYTES, CorruptLog
from storage.segment.layout import LogConfig, RangeIdentity, SegmentInfo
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
    sealed: list[int] = field(default_factory=list)
    """The segments that recovery sealed. `on_sealed` is called for them too."""
    entries_scanned: int = 0
    bytes_scanned: int = 0
    checkpoints_used: int = 0


@dataclass(slots=True)
class Found:
    """The result of scanning one segment."""

    info: SegmentInfo
    segment: Segment
    entries: int = 0
    torn: Cut | None = None
    """Trailing bytes that are not valid entries."""
    gap: Cut | None = None
    """The first entry that leaves a gap in its partition's offsets, and everything after it."""
    ended: bool = False
    """Whether the file has an end mark, so that only the rest of its footer is missing."""
    claim: int = 0
    """The highest durable watermark found. A non-zero value proves that all earlier segments were durable."""
    own_claim: int = 0
    """The position up to which this file's entries or checkpoint show it to be durable."""
    producers: bytes = b""
    """The encoded producer snapshot at the end of an unsealed segment that has children."""
    transactions: checkpoint.Transactions | None = None
    """From the segment's checkpoint."""


class ChainScan:
    """A read-only scan of the adjacent ranges that cover the partitions of `identity`."""

    producer_states: type[ProducerStates] = ProducerStates
    has_all_writes = False
    """No power cut or I/O error can have lost a write, so only a killed process can have left an invalid tail."""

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
        self.identity = identity
        self.directory = identity.directory
        self.topic_id = identity.topic_id
        self.first = identity.first
        self.last = identity.last
        self.term = identity.term
        self.config = config
        self.cache = cache
        self.now_ms = now_ms
        self.readonly = readonly
        self.report = RecoveryReport()
        self.budget = ProducerBudget(config.max_producers, config.producer_idle_ms)
        self.partitions = [
            PartitionLog(partition, 0, self.producer_states(self.budget))
            for partition in range(self.first, self.last + 1)
        ]
        self.known: set[int] = set()
        """The partitions whose next offset is known, and must be matched by their next entry."""
        self.found: list[Found] = []
        self.continued: set[int] = set()
        """Segments that have children."""
        self.snapshots: dict[int, Segment] = {}
        """For each partition, the sealed segment whose producer snapshot must be loaded before the next scan."""

    def close(self) -> None:
        for found in self.found:
            found.segment.close()

    # Scanning.

    def look(self, infos: Sequence[SegmentInfo]) -> None:
        """Scan these segments, which must be ordered parents first. Raises CorruptLog or OSError."""
        listed = {info.segment_id for info in infos}
        self.continued = {parent for info in infos for parent in info.parents}
        for info in infos:
            segment = Segment.open(
                self.disk,
                self.directory,
                info.segment_id,
                self.cache,
                readonly=self.readonly,
                generation=info.generation,
            )
            found = Found(info, segment)
            self.found.append(found)
            self._check_identity(info, segment)
            self._start(info, bool(listed & set(info.parents)))
            if segment.state == "SEALED":
                self._take_footer(found)
            else:
                self._scan(found)
            self._check_ends(found)
            if not self.is_tail(found) and segment.state != "SEALED":
                self._prepare_footer(found)
        self._judge()

    def is_tail(self, found: Found) -> bool:
        """Return whether the segment has no children, and so is the active segment of a range."""
        return found.segment.segment_id not in self.continued

    def _check_identity(self, info: SegmentInfo, segment: Segment) -> None:
        header = segment.header
        if header.topic_id != self.topic_id:
            raise CorruptLog(segment.path, 0, f"the file belongs to topic {header.topic_id}")
        if (header.first, header.last) != (info.first, info.last):
            raise CorruptLog(segment.path, 0, f"the file holds partitions {header.first}..{header.last}")
        if header.term > self.term:
            raise CorruptLog(segment.path, 0, f"the file is of term {header.term}, later than {self.term}")

    def _start(self, info: SegmentInfo, has_parents: bool) -> None:
        """Set the start offsets for a segment whose parents are not in the layout."""
        if has_parents:
            return
        for partition in range(max(info.first, self.first), min(info.last, self.last) + 1):
            if partition in self.known:
                continue
            if info.start_offsets is None and info.parents:
                continue
            self._know(partition, (info.start_offsets or {}).get(partition, 0))

    def _know(self, partition: int, offset: int) -> None:
        log = self.partitions[partition - self.first]
        log.log_start_offset = log.end_offset = offset
        self.known.add(partition)

    def _take_footer(self, found: Found) -> None:
        segment = found.segment
        found.claim = segment.end
        for partition in range(segment.header.first, segment.header.last + 1):
            self.snapshots[partition] = segment
        for partition, index in sorted(segment.indexes.items()):
            if not self.first <= partition <= self.last:
                continue
            self._take_index(segment, partition, index)

    def _take_index(self, segment: Segment, partition: int, index: PartitionIndex) -> None:
        """Continue a partition with its index from a sealed segment's footer. Raises CorruptLog."""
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
        if index.runs:
            log.add_index(index)
        elif index.start_offset < index.end_offset:
            # A rewrite dropped these offsets, which it does only below the log start.
            log.log_start_offset = index.end_offset
        log.end_offset = index.end_offset

    def _scan(self, found: Found) -> None:
        segment = found.segment
        file = segment.file()
        limit = file.size()
        self._restore_producers()
        position = self._take_checkpoint(found, limit)
        scanner = Scanner(file, segment.header, position, limit)
        run_bytes = self.config.run_bytes
        for entry in scanner:
            found.claim = max(found.claim, entry.durable)
            found.entries += 1
            if found.gap is not None:
                continue
            partition, header = entry.partition, entry.header
            if not segment.header.first <= partition <= segment.header.last:
                raise CorruptLog(
                    segment.path, entry.position, f"an entry of partition {partition} in this range"
                )
            if entry.term > self.term:
                raise CorruptLog(
                    segment.path, entry.position, f"an entry of term {entry.term}, later than {self.term}"
                )
            if not self.first <= partition <= self.last:
                continue
            log = self.partitions[partition - self.first]
            if partition not in self.known:
                self._know(partition, header.base_offset)
            if header.base_offset < log.end_offset:
                raise CorruptLog(
                    segment.path,
                    entry.position,
                    f"partition {partition} goes back from offset {log.end_offset} to {header.base_offset}",
                )
            if header.base_offset > log.end_offset:
                reason = (
                    f"partition {partition} continues at offset {header.base_offset}, not {log.end_offset}"
                )
                found.gap = Cut(
                    segment.path, entry.position, limit - entry.position, found.entries - 1, reason
                )
                continue
            index = segment.index_of(partition, header.base_offset)
            if not index.runs:
                log.add_index(index)
            size = entry.end - entry.position
            end_offset = header.last_offset + 1
            if index.add(
                header.base_offset,
                end_offset,
                entry.position,
                size,
                entry.term,
                header.max_timestamp,
                run_bytes,
            ):
                segment.runs += 1
            if entry.txn_seq:
                index.mark_transactional(header.base_offset, end_offset)
            segment.entries += 1
            log.end_offset = end_offset
            if header.producer_id >= 0:
                log.producers.update(header, header.base_offset, self.now_ms)
        self._take_rest(found, scanner, position)

    def _take_rest(self, found: Found, scanner: Scanner, position: int) -> None:
        """Analyze the bytes after the valid entries. `position` is where the scan began."""
        segment = found.segment
        self.report.entries_scanned += found.entries
        self.report.bytes_scanned += scanner.position - position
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
        if self.has_all_writes and not (rest.ended or rest.is_prefix):
            raise CorruptLog(
                segment.path, rest.position, f"{rest.reason}, and no power cut can have torn this write"
            )
        if rest.dropped and not rest.ended:
            found.torn = Cut(segment.path, rest.position, rest.dropped, found.entries, rest.reason)
        segment.end = found.gap.position if found.gap is not None else rest.position

    def _take_checkpoint(self, found: Found, limit: int) -> int:
        """Load the segment's checkpoint, if it has one, and return the position at which to start scanning."""
        segment = found.segment
        known = checkpoint.load(self.disk, self.directory, segment)
        if known is None:
            return HEADER_BLOCK_BYTES
        if known.position > limit:
            raise CorruptLog(
                segment.path, limit, f"the file ends here, but was durable up to byte {known.position}"
            )
        for index in known.indexes:
            partition = index.partition
            segment.indexes[partition] = index
            segment.runs += index.runs
            if not self.first <= partition <= self.last:
                continue
            if partition not in self.known:
                self._know(partition, index.start_offset)
            log = self.partitions[partition - self.first]
            if index.start_offset != log.end_offset:
                # The checkpointed entries are durable, so the preceding log must have lost data.
                raise CorruptLog(
                    segment.path,
                    0,
                    f"partition {partition} starts at offset {index.start_offset}, the log before it ends at "
                    f"{log.end_offset}",
                )
            log.add_index(index)
            log.end_offset = index.end_offset
        for log in self._partitions_of(segment):
            log.producers.clear()
        self._restore(known.producers)
        if known.numbering is not None:
            segment.numbering = known.numbering
        found.transactions = known.transactions
        segment.scanned_from = found.claim = known.position
        self.report.checkpoints_used += 1
        return known.position

    def _restore_producers(self) -> None:
        """Load the producer snapshots of the preceding sealed segments, as the starting point of a scan."""
        for segment in {id(segment): segment for segment in self.snapshots.values()}.values():
            wanted = [partition for partition, source in self.snapshots.items() if source is segment]
            for partition in wanted:
                if self.first <= partition <= self.last:
                    self.partitions[partition - self.first].producers.clear()
            self._restore(pair for pair in segment.load_producers() if pair[0] in wanted)
        self.snapshots.clear()

    def _restore(self, snapshot: Iterable[tuple[int, list[object]]]) -> None:
        for partition, states in snapshot:
            if self.first <= partition <= self.last:
                self.partitions[partition - self.first].producers.restore(states)

    def _partitions_of(self, segment: Segment) -> list[PartitionLog]:
        """Return the scanned partitions that the segment can contain."""
        first = max(segment.header.first, self.first)
        return self.partitions[first - self.first : segment.header.last + 1 - self.first]

    def _prepare_footer(self, found: Found) -> None:
        segment = found.segment
        partitions = self._partitions_of(segment)
        for log in partitions:
            if log.end_offset:
                segment.index_of(log.partition, log.end_offset)
        found.producers = msgpack.packb(producers_snapshot(partitions))

    def _check_ends(self, found: Found) -> None:
        for partition, expected in (found.info.end_offsets or {}).items():
            if not self.first <= partition <= self.last:
                continue
            actual = self.partitions[partition - self.first].end_offset
            if actual != expected:
                raise CorruptLog(
                    found.segment.path,
                    found.segment.end,
                    f"partition {partition} ends at offset {actual}, the layout says {expected}",
                )

    def _judge(self) -> None:
        """Raise CorruptLog for any torn tail or gap that a crash cannot explain."""
        by_id = {found.info.segment_id: found for found in self.found}
        # Only unsealed ancestors can have lost a tail, and there are few of them.
        unsealed: dict[int, dict[int, Found]] = {}
        for found in self.found:
            parents = [by_id[parent] for parent in found.info.parents if parent in by_id]
            known: dict[int, Found] = {}
            for parent in parents:
                known |= unsealed[parent.info.segment_id]
                if parent.segment.state != "SEALED":
                    known[parent.info.segment_id] = parent
            unsealed[found.info.segment_id] = known
            earlier = list(known.values())
            gap = found.gap
            if gap is not None and all(before.ended for before in earlier):
                raise CorruptLog(
                    gap.path, gap.position, f"{gap.reason}, though all earlier segments are complete"
                )
            if not found.claim:
                continue
            # This file was written to after its parents were known to be durable.
            for before in earlier:
                if before.torn is not None:
                    raise CorruptLog(
                        before.torn.path,
                        before.torn.position,
                        f"{before.torn.reason}, but {found.segment.path} was written to after this was durable",
                    )
            if gap is not None:
                before = parents[-1]
                raise CorruptLog(
                    before.segment.path,
                    before.segment.end,
                    f"entries are missing here: in {gap.path}, written to after they were durable, {gap.reason}",
                )
