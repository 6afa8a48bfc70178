"""What the folder of a cluster's node holds, read without changing a byte: for `recover-unsafe`, `check` and `dump`.

The metadata are those at the end of the node's log, committed or not: what a start begins with is no more than the
snapshot, and what the group commits behind it is a prefix of this.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import msgpack

from broker.metadata.node_marker import HARD_STATES, MARKER, METADATA_DIRECTORY
from broker.metadata.records import FIRST_GROUP, RangeRecord, directory
from broker.replicas.raft.hard_states import HardStateTable
from broker.replicas.raft.raft_log import CorruptRaftLog, FileLog, NoRaftLog
from raftish.core import membership
from raftish.core.entries import Entry, Kind
from raftish.core.membership import Membership
from storage.io.disk import Disk
from storage.log.reader import batch_at
from storage.log.replicated import ancestry
from storage.log.replicated.install_snapshot import is_taking_over
from storage.recovery.replica_recovery import ANY_TERM, ReplicaRecovery
from storage.segment.cache import SegmentCache
from storage.segment.format import SEGMENT_SUFFIX, CorruptLog
from storage.segment.layout import LogConfig, RangeIdentity
from storage.segment.segment_file import Segment
from txn import keys
from txn.store.files import Folder
from txn.store.loading import Image, load_snapshot
from txn.store.replicated_snapshots import NUMBER

_READ_BYTES: Final = 4 << 20

Records = dict[str, Any]


class Still:
    """The scheduler of a folder that nobody serves: nothing comes later."""

    def now_ms(self) -> int:
        return 0

    def monotonic_ms(self) -> int:
        return 0

    def call_soon(self, callback: Callable[..., Any], *args: Any) -> None:
        pass

    def call_later(self, delay_ms: float, callback: Callable[..., Any], *args: Any) -> Still:
        return self

    def cancel(self) -> None:
        """As the timer that it gives out."""


class Unreadable(Exception):
    """The folder is not that of a cluster's node, or has never taken part; says why."""


def node_of(disk: Disk) -> int:
    """By the folder's marker. Raises Unreadable."""
    words = _marker(disk)
    if (
        words[:4] == ["sealog", "cluster", "of", "ranges"]
        and words[-2:-1] == ["node"]
        and words[-1].isdigit()
    ):
        return int(words[-1])
    raise Unreadable("it is no folder of a cluster's node")


def is_of_a_cluster(disk: Disk) -> bool:
    return _marker(disk)[:4] == ["sealog", "cluster", "of", "ranges"]


def _marker(disk: Disk) -> list[str]:
    if not disk.exists(MARKER):
        return []
    file = disk.open_readonly(MARKER)
    try:
        return file.pread(128, 0).decode("ascii", "replace").split()
    finally:
        file.close()


class Metadata:
    """The metadata's log and snapshot. Raises OSError, `CorruptRaftLog`, `txn.store.CorruptStore`, ValueError (a
    batch that cannot be decoded)."""

    def __init__(self, disk: Disk) -> None:
        image = Image()
        folder = Folder(disk, METADATA_DIRECTORY)
        if disk.exists(folder.snapshot_path(NUMBER)):
            image.snapshot_number = NUMBER
            load_snapshot(folder, image)
        self.snapshot_lsn = self.last_index = image.lsn
        self.snapshot_term = self.last_term = 0
        self.next_sequence = image.next_sequence
        self.records: Records = {key: record.value for key, record in image.records.items()}
        self.members: Membership | None = None
        """None: it is not known from here; those with whom the cluster began."""
        if image.note is not None:
            self.snapshot_term, _, packed = image.note
            self.last_term = self.snapshot_term
            self.members = membership.decode(packed) if packed else None
        self.log_goes_on = False
        """Whether the log continues the snapshot. Otherwise a fetched one has taken its place, or is about to."""
        self.settled: Records = {}
        """What the log has of records of transactions that are gone from the metadata: headers and what they wrote."""
        self.terms: list[int] = []
        """Of the log's entries, the one before the first first."""
        self.torn: tuple[str, int] | None = None
        try:
            log = FileLog(disk, Still(), f"{METADATA_DIRECTORY}/log", readonly=True)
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
        index = log.first_index
        while self.log_goes_on and index <= log.last_index:
            for entry in log.entries(index, log.last_index, _READ_BYTES):
                self._apply(entry)
            index = entry.index + 1
        self.settled = {key: value for key, value in self.settled.items() if key not in self.records}

    def _apply(self, entry: Entry) -> None:
        is_new = entry.index > self.snapshot_lsn
        if is_new:
            self.last_index, self.last_term = entry.index, entry.term
        if entry.kind is Kind.MEMBERSHIP and is_new:
            self.members = membership.decode(entry.payload)
        elif entry.kind is Kind.NORMAL:
            next_sequence, flat, deletes = msgpack.unpackb(entry.payload, strict_map_key=False)
            puts = dict(zip(flat[::2], flat[1::2], strict=True))
            self.settled |= {
                key: value for key, value in puts.items() if key.startswith((keys.TXNS, keys.TXN_OPS))
            }
            if is_new:
                self.next_sequence = next_sequence
                self.records |= puts
                for key in deletes:
                    self.records.pop(key, None)

    @property
    def ranges(self) -> dict[int, RangeRecord]:
        """By group."""
        return {
            keys.parse_range(key): RangeRecord.of(value)
            for key, value in sorted(self.records.items())
            if key.startswith(keys.RANGES)
        }


def open_places(disk: Disk) -> HardStateTable:
    """To look at. Raises Unreadable, OSError, `Fatal`."""
    if not disk.exists(HARD_STATES):
        raise Unreadable("the node has never taken part in a group")
    return HardStateTable(disk, Still(), HARD_STATES, readonly=True)


def is_range(group: int) -> bool:
    return group >= FIRST_GROUP


def has_files(disk: Disk, group: int, record: RangeRecord) -> bool:
    """Whether a start would open what is in the range's folder."""
    folder = directory(group)
    if record.parents:
        return ancestry.is_whole(disk, folder)
    return any(name.endswith(SEGMENT_SUFFIX) for name in disk.list(folder)) or is_taking_over(disk, folder)


Position = tuple[int, keys.TxnKey, int]
"""(partition, transaction, the last offset that it wrote there)"""


@dataclass(frozen=True, slots=True)
class Replica:
    """What is here of one range's log."""

    last_index: int
    last_term: int
    known_commit: int
    """Up to there it was committed for certain."""
    known_term: int
    """Of that entry."""
    members: Membership
    ends: dict[int, int]
    """By partition."""
    segments: frozenset[int]
    has_ended: bool
    """Its last words are that others take its partitions over."""
    lost: frozenset[Position] = frozenset()
    """Of the positions that were asked for, those that are not in it."""


def look_at(disk: Disk, group: int, record: RangeRecord, positions: tuple[Position, ...] = ()) -> Replica:
    """As a start would, changing nothing. Raises CorruptLog, OSError."""
    folder = directory(group)
    identity = RangeIdentity(folder, record.id, record.first, record.last, ANY_TERM)
    scan = ReplicaRecovery(disk, identity, LogConfig(), SegmentCache(), 0, readonly=True)
    try:
        scan.scan_chain(None)
        own = [found.segment for found in scan.found]
        numbering, header = own[-1].numbering, own[-1].header.numbered
        if numbering is None or header is None:
            raise CorruptLog(own[-1].path, 0, "it is no segment of a replicated range")
        members = numbering.members[-1][1] if numbering.members else header.members
        logs = {log.partition: log for log in scan.partitions}
        certain = {log.partition: log.high_watermark for log in scan.partitions}
        for log in scan.partitions:
            log.high_watermark = log.end_offset  # all that is here is going to be committed
        lost = set()
        for position in positions:
            partition, key, last = position
            log = logs[partition]
            if last < certain[partition]:
                continue
            found = batch_at(log, last) if last < log.end_offset else None
            # Where there is no batch, compaction or a log start has passed by.
            is_other = found is not None and (found.producer_id, found.producer_epoch, found.txn_seq) != key
            if last >= log.end_offset or is_other:
                lost.add(position)
        return Replica(
            numbering.last_index,
            numbering.last_term if numbering.last_term is not None else header.previous_term,
            scan.commit_index,
            _term_at(own, scan.commit_index),
            membership.decode(members),
            {log.partition: log.end_offset for log in scan.partitions},
            frozenset(one.segment_id for one in (*own, *scan.before)),
            scan.retired_at > 0,
            frozenset(lost),
        )
    finally:
        scan.close()


def _term_at(segments: list[Segment], index: int) -> int:
    """0: it is before the log's begin."""
    found = [one.numbering.term_at(index) for one in segments if one.numbering is not None]
    return next((term for term in found if term is not None), 0)
