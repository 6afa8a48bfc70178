"""Read-only access to a node's data directory, for `recover-unsafe`, `check` and `dump`.

The metadata is replayed to the end of the node's log, so it may include uncommitted entries.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from uuid import UUID

import msgpack

from broker.metadata.data_directory import HARD_STATES, METADATA_DIRECTORY
from broker.metadata.records import FIRST_GROUP, RangeRecord, directory
from broker.replicas.raft.hard_states import HardStateTable
from broker.replicas.raft.raft_log import CorruptRaftLog, FileLog, NoRaftLog
from raftish.core import membership
from raftish.core.entries import Entry, Kind
from raftish.core.membership import Membership
from storage.io.disk import Disk
from storage.io.real_disk import RealDisk
from storage.log.replicated import ancestry
from storage.log.replicated.install_snapshot import is_taking_over
from storage.recovery.replica_recovery import ReplicaRecovery
from storage.segment.cache import SegmentCache
from storage.segment.format import SEGMENT_SUFFIX
from storage.segment.layout import LogConfig, RangeIdentity
from storage.segment.segment_file import Segment
from txn import keys
from txn.store.replicated_snapshots import read_newest

_READ_BYTES: Final = 4 << 20

Records = dict[str, Any]


class NullScheduler:
    """A scheduler for offline tools. It never runs a callback."""

    def now_ms(self) -> int:
        return 0

    def monotonic_ms(self) -> int:
        return 0

    def call_soon(self, callback: Callable[..., Any], *args: Any) -> None:
        pass

    def call_later(self, delay_ms: float, callback: Callable[..., Any], *args: Any) -> NullScheduler:
        return self

    def cancel(self) -> None:
        """`call_later` returns the scheduler itself as the timer."""


def open_directory(path: str | Path) -> RealDisk:
    """Return the disk of an existing directory, for a tool without an event loop."""
    return RealDisk(path, lambda callback, *args: callback(*args), make=False)


class Metadata:
    """The metadata, loaded from its snapshot and log.

    Raises:
        OSError, CorruptRaftLog, txn.store.CorruptStore: A file cannot be read or is damaged.
        ValueError: A batch cannot be decoded.
    """

    def __init__(self, disk: Disk) -> None:
        image = read_newest(disk, METADATA_DIRECTORY)
        self.snapshot_lsn = self.last_index = image.lsn
        self.snapshot_term = self.last_term = 0
        self.records: Records = {key: record.value for key, record in image.records.items()}
        self.members: Membership | None = None
        """None if neither snapshot nor log has a membership; the founders are then the members."""
        if image.note is not None:
            self.snapshot_term, _, packed = image.note
            self.last_term = self.snapshot_term
            self.members = membership.decode(packed) if packed else None
        self.log_goes_on = False
        """Whether the log continues the snapshot. If not, a snapshot installation was interrupted."""
        self.terms: list[int] = []
        """The term of each log entry, starting at `first_index - 1`."""
        self.torn: tuple[str, int] | None = None
        try:
            log = FileLog(disk, NullScheduler(), f"{METADATA_DIRECTORY}/log", readonly=True)
        except NoRaftLog:
            return
        try:
            self._take(log)
        finally:
            log.close()

    def _take(self, log: FileLog) -> None:
        if log.first_index > self.snapshot_lsn + 1:
            raise CorruptRaftLog(
                f"the log begins with entry {log.first_index}, and the snapshot ends with {self.snapshot_lsn}"
            )
        self.torn = log.torn
        self.terms = [log.term_at(index) or 0 for index in range(log.first_index - 1, log.last_index + 1)]
        self.log_goes_on = log.term_at(self.snapshot_lsn) == self.snapshot_term
        index = self.snapshot_lsn + 1
        while self.log_goes_on and index <= log.last_index:
            for entry in log.entries(index, log.last_index, _READ_BYTES):
                self._apply(entry)
            index = entry.index + 1

    def _apply(self, entry: Entry) -> None:
        self.last_index, self.last_term = entry.index, entry.term
        if entry.kind is Kind.MEMBERSHIP:
            self.members = membership.decode(entry.payload)
        elif entry.kind is Kind.NORMAL:
            _, flat, deletes = msgpack.unpackb(entry.payload, strict_map_key=False)
            self.records.update(zip(flat[::2], flat[1::2], strict=True))
            for key in deletes:
                self.records.pop(key, None)

    @property
    def ranges(self) -> dict[int, RangeRecord]:
        """The range records by Raft group."""
        return ranges_in(self.records)


def ranges_in(records: Records) -> dict[int, RangeRecord]:
    """Return the range records by Raft group."""
    return {
        keys.parse_range(key): RangeRecord.of(value)
        for key, value in sorted(records.items())
        if key.startswith(keys.RANGES)
    }


def open_hard_states(disk: Disk) -> HardStateTable:
    """Open the hard state table, which must exist, read-only. Raises OSError or `Fatal`."""
    return HardStateTable(disk, NullScheduler(), HARD_STATES, readonly=True)


def is_range(group: int) -> bool:
    return group >= FIRST_GROUP


def has_files(disk: Disk, group: int, record: RangeRecord) -> bool:
    """Whether a start would find a log in the range's directory."""
    folder = directory(group)
    if record.parents:
        return ancestry.is_whole(disk, folder)
    return any(name.endswith(SEGMENT_SUFFIX) for name in disk.list(folder)) or is_taking_over(disk, folder)


@dataclass(frozen=True, slots=True)
class Replica:
    """A summary of this node's log of one range."""

    last_index: int
    last_term: int
    known_term: int
    """The term of the last entry that is known to be committed."""
    members: Membership
    ends: dict[int, int]
    """The end offset of each partition."""
    has_ended: bool
    """The log ends with the final roll of a split or merge."""
    unresolved: Mapping[keys.TxnKey, bool]
    """The unresolved transactions at the end of the log, and whether each is prepared."""


@contextmanager
def scanned(disk: Disk, folder: str, topic_id: UUID, first: int, last: int) -> Iterator[ReplicaRecovery]:
    """Scan a replica without changing it, and treat all its entries as committed. Raises CorruptLog or OSError."""
    identity = RangeIdentity(folder, topic_id, first, last)
    scan = ReplicaRecovery(disk, identity, LogConfig(), SegmentCache(), 0, readonly=True)
    try:
        scan.scan_chain()
        for record in scan.uncommitted:
            record.commit(scan.transactions)
        yield scan
    finally:
        scan.close()


def inspect_replica(disk: Disk, group: int, record: RangeRecord) -> Replica:
    """Summarize a replica. Raises CorruptLog or OSError."""
    with scanned(disk, directory(group), record.id, record.first, record.last) as scan:
        own = [found.segment for found in scan.found]
        numbering, header = own[-1].numbering, own[-1].header.numbered
        return Replica(
            numbering.last_index,
            numbering.last_term if numbering.last_term is not None else header.previous_term,
            _term_at(own, scan.commit_index),
            membership.decode(own[-1].members_at_end),
            {log.partition: log.end_offset for log in scan.partitions},
            scan.retired_at > 0,
            {key: scan.transactions.is_prepared(key) for key in scan.transactions.unresolved()},
        )


def _term_at(segments: list[Segment], index: int) -> int:
    """Return the term at `index`, or 0 if it is before the start of the log."""
    found = [one.numbering.term_at(index) for one in segments]
    return next((term for term in found if term is not None), 0)
