"""Read-only access to a node's data directory, for `recover-unsafe`, `check` and `dump`.

The metadata is replayed to the end of the node's log, so it may include uncommitted entries.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from uuid import UUID

from broker.metadata.data_directory import HARD_STATES, METADATA_DIRECTORY
from broker.metadata.records import FIRST_GROUP, RangeRecord, directory
from broker.replicas.raft.hard_states import HardStateTable
from broker.replicas.raft.metadata_log import METADATA_TOPIC_ID, replay
from raftish.core import membership
from raftish.core.membership import Membership
from storage.io.disk import Disk
from storage.io.real_disk import RealDisk
from storage.log.replicated import ancestry
from storage.log.replicated.install_snapshot import is_taking_over, named_chain
from storage.recovery.replica_recovery import ReplicaRecovery
from storage.segment.cache import SegmentCache
from storage.segment.format import SEGMENT_SUFFIX
from storage.segment.layout import LogConfig, RangeIdentity
from storage.segment.segment_file import Segment
from txn import keys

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
    """The metadata as of the end of its log. The constructor raises OSError or CorruptLog."""

    def __init__(self, disk: Disk) -> None:
        self.last_index = self.last_term = 0
        self.records: Records = {}
        self.members: Membership | None = None
        """None if the log has no membership; the founders are then the members."""
        with ExitStack() as files:
            if segments := _metadata_segments(disk, files):
                tail = segments[-1]
                self.last_index = tail.numbering.last_index
                self.last_term = tail.numbering.last_term or tail.header.numbered.previous_term
                image, _ = replay(segments, self.last_index)
                self.records = {key: record.value for key, record in image.records.items()}
                self.members = membership.decode(tail.members_at_end) if tail.members_at_end else None

    @property
    def ranges(self) -> dict[int, RangeRecord]:
        """The range records by Raft group."""
        return ranges_in(self.records)

    def leader_epoch(self, group: int) -> int:
        """Return the highest leader epoch of a range that was reported to a client, or 0 if none is recorded."""
        return int(self.records.get(keys.leader_epochs(group), {}).get(str(group), 0))


def _metadata_segments(disk: Disk, files: ExitStack) -> list[Segment]:
    """Open the segments that the next start would find. They are the copies if a snapshot is being installed."""
    names = disk.list(METADATA_DIRECTORY)
    if (chain := named_chain(disk, METADATA_DIRECTORY)) is not None:
        paths = [
            f"{METADATA_DIRECTORY}/{copy if copy in names else name}" for copy, name in chain.copies().items()
        ]
        return [files.enter_context(closing(Segment.open_path(disk, path, SegmentCache()))) for path in paths]
    if not any(name.endswith(SEGMENT_SUFFIX) for name in names):
        return []
    return files.enter_context(scanned(disk, METADATA_DIRECTORY, METADATA_TOPIC_ID, 0, 0)).segments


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
    starts: Mapping[int, int] = field(default_factory=dict)
    """The first offset of each partition that is still in a file."""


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
    with scanned(disk, directory(group), record.id, *record.log_span) as scan:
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
            {log.partition: log.log_start_offset for log in scan.partitions},
        )


def _term_at(segments: list[Segment], index: int) -> int:
    """Return the term at `index`, or 0 if it is before the start of the log."""
    found = [one.numbering.term_at(index) for one in segments]
    return next((term for term in found if term is not None), 0)
