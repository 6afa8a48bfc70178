"""The log of the metadata group: a range with one partition, whose record batches have one record each.

    key         value
    null        a batch of the metadata store. Its lsn is the Raft index of the entry
    snapshot    a part of a snapshot, from `Replicated.snapshot_parts`
    snapshot    null: the snapshot that began with this segment is complete

The leader begins each segment with a snapshot, between its other writes. Once such a segment is sealed, a replica
drops all earlier ones. The sealed segments are therefore always enough to rebuild the store, both at a start and on a
node that copies them. See docs/raft.md, "The metadata group".
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final
from uuid import UUID

from broker.metadata.data_directory import METADATA_DIRECTORY, make_dir_durable
from broker.replicas.raft.range_group import RangeGroup
from raftish.core import membership
from raftish.core.entries import Entry
from raftish.core.membership import Membership
from raftish.tasks import Signal
from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.io.disk_guard import check_space, probe_space
from storage.io.small_files import replace_file
from storage.log.replicated.entry_reader import read_entries
from storage.log.replicated.log_start import SegmentDeleter
from storage.log.replicated.replica import RangeReplica
from storage.recovery.replica_recovery import open_replica
from storage.segment.format import (
    TEMPORARY_SUFFIX,
    CorruptLog,
    control_entry_size,
    encode_header_block,
    segment_name,
)
from storage.segment.layout import MAX_SEGMENT_BYTES, LogConfig, RangeHooks
from storage.segment.log_ends import LogEnds
from storage.segment.numbering import NORMAL, EntryLike
from storage.segment.payloads import Batch, decode, encode_batch, is_batch
from storage.segment.segment_file import Segment
from txn.store.replicated import Image
from wire.records.encoding import Record, build_batch, iterate_records

METADATA_TOPIC_ID: Final = UUID(int=1)
"""In the headers of the segments. Kafka reserves the same id for its metadata log."""
SNAPSHOT_KEY: Final = b"snapshot"
PREALLOCATE_BYTES: Final = 1 << 20
"""Large steps leave room to delete topics when the disk is full."""

_CONFIG: Final = LogConfig(
    preallocate_first_bytes=PREALLOCATE_BYTES,
    preallocate_max_bytes=PREALLOCATE_BYTES,
    is_internal=True,
    # No checkpoints: a start reads every entry anyway.
    checkpoint_bytes=MAX_SEGMENT_BYTES,
    checkpoint_entries=MAX_SEGMENT_BYTES,
    close_checkpoint_bytes=MAX_SEGMENT_BYTES,
)
_READ_BYTES: Final = 4 << 20


def encode_record(record: Record, offset: int, term: int) -> bytes:
    """Return the payload of the Raft entry that stores `record` at `offset`."""
    return encode_batch(0, 0, build_batch([record], base_offset=offset, leader_epoch=term), b"")


def record_of(entry: EntryLike) -> Record | None:
    """The inverse of `encode_record`. Returns None for a control entry."""
    content = decode(entry.payload, entry.term) if entry.kind == NORMAL else None
    return next(iterate_records(content.data)) if isinstance(content, Batch) else None


def read_log(segments: Sequence[Segment], first: int, last: int) -> Iterator[EntryLike]:
    """Yield the entries from index `first` to `last`. Blocks. Raises CorruptLog or OSError."""
    for segment in segments:
        while first <= min(last, segment.numbering.last_index):
            entries = read_entries(segment, first, last, _READ_BYTES)
            yield from entries
            first += len(entries)


def replay(segments: Sequence[Segment], last: int) -> tuple[Image, list[int]]:
    """Return the store as of index `last`, and the indexes of the entries that complete a snapshot. Blocks.

    Raises:
        CorruptLog: An entry is damaged, or the oldest segments are missing.
        OSError: A read failed.
    """
    image, snapshot_ends = Image(lsn=last), []
    first = segments[0].numbering.first_index
    for entry in read_log(segments, first, last):
        if (record := record_of(entry)) is None:
            continue
        if record.value is None:
            snapshot_ends.append(entry.index)
        elif record.key == SNAPSHOT_KEY:
            image.add_snapshot_part(record.value)
        else:
            image.add_batch(entry.index, record.value)
    if first > 1 and not snapshot_ends:
        raise CorruptLog(
            segments[0].path, 0, "the segment before this one is missing, and no snapshot replaces it"
        )
    return image, snapshot_ends


def reserve_metadata_space(disk: Disk, replica: RangeReplica, entries: Sequence[EntryLike]) -> None:
    """Raise OSError unless a follower has room for `entries`, and for the segments that they begin.

    A follower must refuse entries that it cannot write, because a failed write of the metadata stops the node.
    """
    active = replica.active
    size_bytes = sum(control_entry_size(entry.payload) for entry in entries)  # A batch needs less.
    if replica.state == "OPEN" and active.end + size_bytes > active.allocated:
        active.reserve_at_least(active.end + size_bytes, _CONFIG)
    if rolls := sum(entry.kind == NORMAL and not is_batch(entry.payload) for entry in entries):
        probe_space(disk, size_bytes + (rolls + 1) * PREALLOCATE_BYTES)


class MetadataLog(RangeGroup):
    """The `GroupLog` of the metadata group. `load` must be called after the constructor and after `reopen`.

    The replica never leads: the store must know at once whether Raft takes a batch, so `MetadataGroup` proposes the
    entries itself, and they reach the replica as on a follower.

    Attributes:
        founders: The configuration before the first membership entry. The log is created before the cluster has
            formed, so its headers lack it.
        on_failed: Called when a write or flush has failed for good.
        damaged: Notified when `replica.damage` is set. That is cleared when the damaged segment is dropped.
    """

    founders: Membership
    deleter: SegmentDeleter

    def __init__(self, node_id: int, disk: Disk, scheduler: Scheduler, ends: LogEnds | None = None) -> None:
        """Open the log as `open_replica` does, or create it in an empty directory."""
        self.on_failed: Callable[[Exception], None] = lambda error: None
        self.damaged = Signal()
        self._disk = disk
        self._ends = ends or LogEnds()
        self._scheduler = scheduler
        self._uncommitted: deque[EntryLike] = deque()
        """Kept in memory, so that applying them reads nothing."""
        self._snapshot_ends: list[int] = []
        self._batch_bytes = self._snapshot_bytes = 0
        """The sizes of the two kinds of entry that were committed since the last roll."""
        make_dir_durable(disk, METADATA_DIRECTORY)
        if all(name.endswith(TEMPORARY_SUFFIX) for name in disk.list(METADATA_DIRECTORY)):
            self._ends.clear()  # The owner decides whether an empty log is a loss.
            header = encode_header_block(
                METADATA_TOPIC_ID, 1, first=0, last=0, term=0, created_ms=0, parents=()
            )
            replace_file(disk, f"{METADATA_DIRECTORY}/{segment_name(1)}", header, TEMPORARY_SUFFIX)
        super().__init__(node_id, self._open())

    def _open(self) -> RangeReplica:
        replica, _ = open_replica(
            self._disk,
            self._scheduler,
            directory=METADATA_DIRECTORY,
            topic_id=METADATA_TOPIC_ID,
            first=0,
            last=0,
            hooks=RangeHooks(
                self.next_segment_id,
                on_sealed=lambda *_: self._trim(),
                on_failed=self._failed,
                ends=self._ends,
            ),
            config=_CONFIG,
        )
        replica.on_damage = self.damaged.notify
        self.deleter = SegmentDeleter(self._disk, self._scheduler, replica)
        return replica

    def _failed(self, error: Exception) -> None:
        self._scheduler.call_soon(self.on_failed if self.group is None else self.group.fail, error)

    def reopen(self) -> None:
        """Open the files of a snapshot installation. Blocks. Raises CorruptLog or OSError."""
        self.replaced(self._open())

    def load(self) -> Image:
        """Return the store as of the last entry that is known to be committed. Raises like `replay`."""
        replica = self.replica
        try:
            image, self._snapshot_ends = replay(replica.segments, replica.commit_index)
            self._uncommitted = deque(read_log(replica.segments, image.lsn + 1, replica.last_index))
        except (CorruptLog, OSError):
            replica.close(flush=False)
            raise
        self._trim()
        return image

    def close(self) -> None:
        """Flush and close the files. Blocks. Raises OSError if a write or flush has failed."""
        self.deleter.close()
        self.replica.close()

    def members_in_log(self) -> Iterable[tuple[int, Membership]]:
        known = self.replica.chain.members_known()
        return [(index, membership.decode(packed) if packed else self.founders) for index, packed in known]

    def write(self, truncate_from: int | None, entries: Sequence[Entry]) -> None:
        super().write(truncate_from, entries)
        while (
            truncate_from is not None and self._uncommitted and self._uncommitted[-1].index >= truncate_from
        ):
            self._uncommitted.pop()
        self._uncommitted += entries

    def take_committed(self, index: int) -> Iterator[tuple[EntryLike, bytes | None]]:
        """Commit the log up to `index`. Yield each new entry, and its store batch if it holds one."""
        self.replica.commit_to(index)
        while self._uncommitted and self._uncommitted[0].index <= index:
            entry = self._uncommitted.popleft()
            record = record_of(entry)
            batch = None
            if record is None:
                if entry.kind == NORMAL:  # a roll
                    self._batch_bytes = self._snapshot_bytes = 0
            elif record.value is None:
                self._snapshot_ends.append(entry.index)
            elif record.key == SNAPSHOT_KEY:
                self._snapshot_bytes += len(entry.payload)
            else:
                self._batch_bytes += len(entry.payload)
                batch = record.value
            yield entry, batch

    # Rolls and trimming.

    def next_segment_id(self) -> int:
        return self.replica.active.segment_id + 1

    def is_roll_due(self, min_bytes: int) -> bool:
        """Return whether the store batches since the last roll exceed both `min_bytes` and that roll's snapshot.

        None is due while the disk lacks room for the next snapshot, because a failed write stops the node.
        """
        return self._batch_bytes >= max(min_bytes, self._snapshot_bytes) and self.has_room_to_roll()

    def has_room_to_roll(self) -> bool:
        size_bytes = self.replica.active.end + 2 * PREALLOCATE_BYTES
        try:
            check_space(self._disk, size_bytes, 0)
            probe_space(self._disk, size_bytes)
        except OSError:
            return False
        return True

    @property
    def awaits_snapshot(self) -> bool:
        """Whether a segment is damaged, and no roll that may make it obsolete is still being sealed."""
        return self.replica.damage is not None and len(self.replica.writer.unsealed) == 1

    # fault point: metadata.trim
    def _trim(self) -> None:
        """Drop the segments before the newest sealed one that has a complete snapshot."""
        for segment in reversed(self.replica.segments):
            first, last = segment.numbering.first_index, segment.numbering.last_index
            if segment.state == "SEALED" and any(first <= end <= last for end in self._snapshot_ends):
                self._snapshot_ends = [end for end in self._snapshot_ends if end >= first]
                self.replica.partition(0).advance_log_start(segment.indexes[0].start_offset)
                self.deleter.drop()
                damage = self.replica.damage
                if damage is not None and all(one.path != damage.path for one in self.replica.segments):
                    self.replica.damage = None
                return
