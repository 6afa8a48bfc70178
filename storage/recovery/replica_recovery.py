"""Opens a replica from its directory, determining its Raft log and how much is known to be committed.

Recovery starts at the oldest segment and follows the roll entries.

Invariants:

- Losing an entry that is known to be durable raises CorruptLog.
- The remains of a truncation that a power cut interrupted are treated as the end of the log.
- All retained data is durable when recovery returns.
- Only data known to be committed is sealed or below a high watermark.
"""

from __future__ import annotations

import uuid
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import closing, suppress

from storage.io.clock import Scheduler
from storage.io.disk import Disk, join
from storage.log.replicated.compacted_names import generation_of, read_names
from storage.log.replicated.entry_reader import read_roll
from storage.log.replicated.install_snapshot import is_taking_over, take_over
from storage.log.replicated.range_chain import Recovered
from storage.log.replicated.replica import RangeReplica
from storage.log.replicated.uncommitted import Rolled, Uncommitted
from storage.log.transactions import RangeTransactions
from storage.recovery.chain_scan import ChainScan, Found, RecoveryReport, empty_partitions
from storage.recovery.repair import repair
from storage.segment.cache import SegmentCache
from storage.segment.files import delete_files, flush_first, read_header, segment_files
from storage.segment.format import (
    ENTRY_HEADER_BYTES,
    HEADER_BLOCK_BYTES,
    MEMBERS_FLAG,
    ROLL_FLAG,
    TRANSACTION_FLAG,
    CorruptLog,
    HeaderBlock,
    Numbered,
    UnknownFormat,
    segment_name,
)
from storage.segment.layout import LogConfig, RangeHooks, RangeIdentity
from storage.segment.log_ends import LogEnds
from storage.segment.payloads import BadPayload, Roll, decode, decode_transaction_entry
from storage.segment.scan import ControlEntry, ScannedEntry, Scanner
from storage.segment.segment_file import Segment


class ReplicaRecovery(ChainScan):
    """Scans a replica's segment chain."""

    ends = LogEnds()
    """What the owner knows about the log. The scan only reads it."""
    commit_index = 0
    """The last index known to be committed, because it is in a sealed segment or covered by a checkpoint."""

    def scan_chain(self) -> None:
        """Scan the chain from its oldest segment. Raises CorruptLog or OSError."""
        self.uncommitted: deque[Uncommitted] = deque()
        self.unreadable: dict[int, CorruptLog] = {}
        """The files without a valid header block, by the segment id in their name."""
        self.names = read_names(self.disk, self.directory)
        self.rolls: list[Rolled] = []
        """The rolls of unsealed parents."""
        self.retired_at = 0
        self.transactions = RangeTransactions({log.partition: log.transactions for log in self.partitions})
        self._footers: list[Segment] = []
        """The sealed segments whose unresolved transactions must be loaded before the next scan."""
        self.read_ancestry(self.names)
        headers = self._headers()
        if not headers:
            raise CorruptLog(self.directory, 0, "no segment of the range is here")
        oldest = min(headers.values(), key=lambda header: header.numbered.first_index)
        inherited = [one.name for one in self.ancestry.segments if one.segment_id in self.ancestry.lasts]
        if oldest.numbered.first_index == 1:
            self.take_ancestors()
            self._footers = [one for one in self.before if one.segment_id in self.ancestry.lasts]
        else:
            self.ancestry = self.ancestry.with_segments(())
        next_id: int | None = oldest.segment_id
        if not oldest.parents:
            # Otherwise retention has dropped the start of the log, and the first offsets in the files are trusted.
            for partition in sorted(set(range(self.first, self.last + 1)) - self.known):
                self._know(partition, self.ancestry.ends.get(partition, 0))
        for log in self.partitions:
            log.high_watermark = log.end_offset
        while next_id is not None:
            found = Found(self._open(next_id, readonly=self.readonly))
            self.found.append(found)
            self._check_continues()
            self._check_identity(found.segment)
            is_sealed = found.segment.state == "SEALED"
            next_id = self._take_sealed(found, headers) if is_sealed else self._scan_numbered(found, headers)
        # Only one segment follows a retire entry.
        if len(self.found) > 1 and read_roll(parent := self.found[-2].segment).retires:
            self.retired_at = parent.numbering.last_index
        self._check_left_over(headers)
        self._check_start(inherited)
        self._judge()
        self._load_aborted()

    # fault point: recovery.load-aborted
    def _load_aborted(self) -> None:
        for segment in self.segments:
            for partition, producer_id, first, last in segment.aborted_ranges():
                log = self.partitions[partition - self.first]
                if last >= log.log_start_offset:
                    log.transactions.add_aborted(producer_id, first, last)

    def _check_start(self, inherited: list[str]) -> None:
        """Check that retention can explain a missing start of the log. `inherited` names the parents' last segments.

        Retention drops the oldest file first, and keeps the newest sealed one for the offsets in its footer.
        """
        oldest = self.found[0].segment
        if oldest.header.numbered.first_index == 1:
            return
        if oldest.state != "SEALED":
            raise CorruptLog(oldest.path, 0, "this segment is not sealed, but the one before it is absent")
        for name in inherited:
            if self.disk.exists(join(self.directory, name)):
                raise CorruptLog(oldest.path, 0, f"the segments between {name} and this one are absent")

    def _check_left_over(self, headers: Mapping[int, HeaderBlock]) -> None:
        """Check that unreachable files hold nothing committed. They must come from lost or truncated rolls."""
        tail = self.found[-1].segment
        for segment_id, error in self.unreadable.items():
            if segment_id < tail.segment_id:
                # Ids grow along a chain, so this was part of the log and not a child being created.
                raise error
        for segment_id in headers.keys() - {found.segment.segment_id for found in self.found}:
            with closing(self._open(segment_id, readonly=True)) as segment:
                scanner = Scanner(segment.file(), segment.header, HEADER_BLOCK_BYTES, segment.file_size)
                has_claim = any(entry.durable for entry in scanner.all())
            if segment.state == "SEALED" or has_claim:
                raise CorruptLog(
                    tail.path, tail.end, f"entries are missing here: {segment.path} was written to after them"
                )

    def _headers(self) -> dict[int, HeaderBlock]:
        """Return the valid headers of the current own segments. A file without one may be a half-created child."""
        headers: dict[int, HeaderBlock] = {}
        for path, (segment_id, _, generation) in segment_files(self.disk, self.directory):
            # Another generation was left by an interrupted compaction, or replaced by one.
            if segment_id in self.ancestor_ids or generation != generation_of(self.names, segment_id):
                continue
            try:
                header = read_header(self.disk, path)
                headers[header.segment_id] = header
            except UnknownFormat:
                raise
            except CorruptLog as error:
                self.unreadable[segment_id] = error
        # Ignore leftover segments that compaction merged into another file.
        for header in list(headers.values()):
            for part in header.ids[:-1]:
                headers.pop(part, None)
        return headers

    def _open(self, segment_id: int, *, readonly: bool) -> Segment:
        generation = generation_of(self.names, segment_id)
        segment = Segment.open(
            self.disk, self.directory, segment_id, self.cache, readonly=readonly, generation=generation
        )
        if generation and segment.state != "SEALED":
            segment.close()
            raise CorruptLog(segment.path, 0, "this compacted segment has no footer")
        return segment

    def _check_continues(self) -> None:
        if len(self.found) < 2:
            return
        before, segment = self.found[-2].segment, self.found[-1].segment
        numbered = segment.header.numbered
        if (
            numbered.first_index != before.numbering.last_index + 1
            or numbered.previous_term != before.numbering.last_term
            or segment.header.parents != (before.segment_id,)
        ):
            raise CorruptLog(segment.path, 0, f"this does not continue {before.path}")

    def _take_sealed(self, found: Found, headers: Mapping[int, HeaderBlock]) -> int:
        segment = found.segment
        found.claim = segment.end
        self._take_footer(segment, range(self.first, self.last + 1))
        self._all_committed(segment)
        self._footers = [segment]
        children = [one.segment_id for one in headers.values() if one.parents == (segment.segment_id,)]
        if len(children) != 1:
            raise CorruptLog(
                segment.path, 0, "the segment is sealed, but the file that continues it is absent"
            )
        return children[0]

    def _all_committed(self, segment: Segment) -> None:
        self.commit_index = segment.numbering.last_index
        for record in self.uncommitted:
            record.commit(self.transactions)
        self.uncommitted.clear()
        for log in self.partitions:
            log.high_watermark = log.end_offset
        for rolled in self.rolls:
            rolled.committed = True

    def _scan_numbered(self, found: Found, headers: Mapping[int, HeaderBlock]) -> int | None:
        """Scan an unsealed segment and return its child's id if it ends with a roll."""
        segment = found.segment
        file = segment.file()
        limit = file.size()
        self._restore_producers()
        if self._footers:
            self.transactions.restore(one.load_unresolved() for one in self._footers)
            self._footers = []
        if (known := self._take_checkpoint(found, limit)) is not None:
            self._all_committed(segment)
            self.transactions.restore([known.transactions.unresolved])
        numbering = segment.numbering
        scanner = Scanner(file, segment.header, segment.scanned_from, limit)
        roll: Roll | None = None
        for entry in scanner.all():
            found.claim = max(found.claim, entry.durable)
            if entry.term < (numbering.last_term or 0):
                raise CorruptLog(
                    segment.path, entry.position, f"an entry of term {entry.term} after a later one"
                )
            if roll is not None:
                raise CorruptLog(segment.path, entry.position, "an entry follows the roll that ends the file")
            record = self._record(segment, entry)
            record.index = numbering.last_index + 1
            numbering.add(record.index, entry.position, entry.term)
            segment.entries += 1
            record.into_index(segment, entry.position, entry.term, self.config.run_bytes)
            self.uncommitted.append(record)
            if isinstance(entry, ControlEntry):
                if entry.flag == MEMBERS_FLAG:
                    numbering.members.append((record.index, entry.payload))
                elif entry.flag == ROLL_FLAG:
                    roll = self._roll(segment, entry, record)
        self._take_rest(found, scanner)
        if roll is None:
            return None
        if roll.child_id not in headers:
            self._check_child_was_not_durable(found, roll)
            if self.readonly:
                return None
            self._recreate_child(segment, roll, self.uncommitted[-1])
        return roll.child_id

    def _record(self, segment: Segment, entry: ScannedEntry | ControlEntry) -> Uncommitted:
        if isinstance(entry, ControlEntry):
            record = Uncommitted(None, 0, 0, ENTRY_HEADER_BYTES + entry.size)
            if entry.flag == TRANSACTION_FLAG:
                try:
                    record.closing = decode_transaction_entry(entry.payload)
                except BadPayload as error:
                    raise CorruptLog(segment.path, entry.position, str(error)) from error
            return record
        partition, header = entry.partition, entry.header
        if not self.first <= partition <= self.last:
            raise CorruptLog(segment.path, entry.position, f"an entry of partition {partition} in this range")
        log = self.partitions[partition - self.first]
        if partition not in self.known:
            self._know(partition, header.base_offset)
            log.high_watermark = header.base_offset
        if header.base_offset != log.end_offset:
            raise CorruptLog(
                segment.path,
                entry.position,
                f"partition {partition} continues at offset {header.base_offset}, not {log.end_offset}",
            )
        return Uncommitted.of_batch(log, header, b"", entry.txn_seq, 0, self.now_ms)

    def _roll(self, segment: Segment, entry: ControlEntry, record: Uncommitted) -> Roll:
        try:
            roll = decode(entry.payload, entry.term)
        except BadPayload as error:
            raise CorruptLog(segment.path, entry.position, str(error)) from error
        if not isinstance(roll, Roll):
            raise CorruptLog(segment.path, entry.position, "a roll that names no segment")
        record.roll = Rolled(segment, self.partitions)
        self.rolls.append(record.roll)
        segment.change_state("FULL")
        return roll

    def _check_child_was_not_durable(self, parent: Found, roll: Roll) -> None:
        """Raise CorruptLog unless a crash can explain that the child of a roll has no valid header block.

        A child is created before its roll entry is written and removed after that is truncated, so only a power cut
        can take it. The parent gets its end mark after a flush that covers the child.
        """
        path = join(self.directory, segment_name(roll.child_id))
        is_absent = not self.disk.exists(path)
        if self.ends.durable_bytes(roll.child_id) or (is_absent and parent.ended):
            raise CorruptLog(path, 0, "the file is absent or without a header block, but was durable")

    def _recreate_child(self, segment: Segment, roll: Roll, record: Uncommitted) -> None:
        """Recreate the child of a roll entry, or only its header block.

        A torn header block cannot be told from a damaged one, behind which there may be acknowledged entries. The
        roll determines the block, so it is written again, and the entries are then scanned like any others.
        """
        path = f"{self.directory}/{segment_name(roll.child_id)}"
        if self.disk.exists(path):
            self.unreadable.pop(roll.child_id, None)
            with closing(self.disk.open(path)) as file:
                file.pwritev((segment.child_header_block(roll, record.index, record.term),), 0)
                file.flush()
        else:
            with closing(segment.create_child(roll, record.index, record.term, self.config)) as child:
                child.file().flush()
        self.disk.flush_dir(self.directory)


def open_replica(
    disk: Disk,
    scheduler: Scheduler,
    *,
    directory: str,
    topic_id: uuid.UUID,
    first: int,
    last: int,
    hooks: RangeHooks,
    config: LogConfig | None = None,
    cache: SegmentCache | None = None,
    is_flushed: bool = False,
) -> tuple[RangeReplica, RecoveryReport]:
    """Recover and open the replica of partitions `first` to `last`. Blocks on disk I/O.

    An interrupted snapshot installation is completed first.

    Args:
        is_flushed: This process has just created and flushed the directory, so nothing is flushed again.

    Raises:
        CorruptLog: A file is damaged, missing or has an unknown format (`UnknownFormat`).
        OSError: A disk operation failed.
    """
    config = config or LogConfig()
    cache = cache or SegmentCache()
    ends = hooks.ends or LogEnds()
    if is_taking_over(disk, directory):
        ends.clear()
        take_over(disk, directory, config)
    identity = RangeIdentity(directory, topic_id, first, last)
    opening = ReplicaRecovery(disk, identity, config, cache, scheduler.now_ms())
    try:
        opening.ends = ends
        opening.scan_chain()
        repair(opening, ends, is_flushed=is_flushed)
    except BaseException:
        opening.close()
        raise
    recovered = Recovered(
        identity,
        config,
        opening.segments,
        opening.partitions,
        opening.commit_index,
        opening.uncommitted,
        opening.rolls,
        opening.ancestry,
        opening.names,
        opening.retired_at,
        opening.transactions,
    )
    return RangeReplica(disk, scheduler, hooks, recovered), opening.report


def create_replica(
    disk: Disk,
    scheduler: Scheduler,
    done: Callable[[RangeReplica | None, OSError | None], None],
    *,
    directory: str,
    topic_id: uuid.UUID,
    first: int,
    last: int,
    segment_id: int,
    created_ms: int,
    members: bytes,
    hooks: RangeHooks,
    config: LogConfig | None = None,
    cache: SegmentCache | None = None,
) -> None:
    """Create a replica's directory and first segment, and call `done(replica, None)` once they are durable.

    On failure, the file is removed and `done(None, error)` is called. Does not block. `segment_id`, `created_ms`
    and `members` (the encoded initial Raft membership) must be the same on every replica.
    """
    config = config or LogConfig()
    cache = cache or SegmentCache()
    identity = RangeIdentity(directory, topic_id, first, last)
    try:
        disk.make_dir(directory)
        numbered = Numbered(1, 0, members)
        segment = Segment.create(disk, identity, segment_id, (), created_ms, config, cache, numbered)
    except OSError as error:
        scheduler.call_soon(done, None, error)
        return
    segment.durable_end = segment.end

    def flushed(error: OSError | None) -> None:
        if error is None:
            recovered = Recovered(identity, config, [segment], empty_partitions(identity, config))
            done(RangeReplica(disk, scheduler, hooks, recovered), None)
            return
        segment.close()
        with suppress(OSError):
            delete_files(disk, directory)
        done(None, error)

    flush_first(disk, segment, flushed)
