"""The segment files of a replicated range, addressed by Raft index. See docs/raft.md, "The range log as a Raft
log".

Invariants:

- Entries are written in order, with consecutive indexes.
- Truncating a conflicting tail also removes the segments that it started, and is durable before anything is written
  in its place.
- A flush does not move high watermarks; only a commit does.
- An entry's durable watermark covers only data that is both durable and committed. Uncommitted data may be
  truncated, and a watermark beyond it would make recovery mistake the remains for damage.
"""

from __future__ import annotations

import dataclasses
from abc import abstractmethod
from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final

import msgpack
from crc32c import crc32c
from typing_extensions import Buffer

from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.io.disk_guard import NO_SPACE
from storage.io.flusher import Outcome
from storage.log.checkpoint import Transactions, producers_snapshot
from storage.log.flush_round import FlushRound
from storage.log.partition import PartitionLog
from storage.log.replicated.ancestry import NONE, Ancestry, Parent, Span
from storage.log.replicated.compacted_names import Names, Slot
from storage.log.replicated.entry_reader import read_entries
from storage.log.replicated.uncommitted import Rolled, Uncommitted
from storage.log.sequencing import SequencedRange
from storage.log.transactions import RangeTransactions
from storage.segment.cache import SegmentCache
from storage.segment.format import (
    BATCH_PREFIX_BYTES,
    ENTRY_HEADER_BYTES,
    ENTRY_MAGIC,
    MEMBERS_FLAG,
    NOOP_FLAG,
    ROLL_FLAG,
    TRANSACTION_FLAG,
    Numbered,
    checkpoint_name,
    encode_control_entry,
    pack_crc,
    pack_entry_body,
)
from storage.segment.layout import LogConfig, RangeHooks, RangeIdentity, RollEvent
from storage.segment.numbering import MEMBERSHIP, NOOP, NORMAL, Entry, EntryLike, Numbering
from storage.segment.payloads import BATCH_AT, Batch, Content, Roll, is_batch
from storage.segment.segment_file import Segment
from wire.errors import KafkaError

FLAG_OF: Final = {NOOP: NOOP_FLAG, MEMBERSHIP: MEMBERS_FLAG}


class NumberedChain(SequencedRange):
    """The Raft log storage of a range.

    `uncommitted` and `rolled` are the entries not known to be committed and the unsealed rolls that recovery found.
    """

    def __init__(
        self,
        disk: Disk,
        scheduler: Scheduler,
        identity: RangeIdentity,
        hooks: RangeHooks,
        config: LogConfig,
        cache: SegmentCache,
        segments: list[Segment],
        partitions: list[PartitionLog],
        commit_index: int,
        uncommitted: Iterable[Uncommitted],
        rolled: Iterable[Rolled],
        ancestry: Ancestry = NONE,
        retired_at: int = 0,
        transactions: RangeTransactions | None = None,
    ) -> None:
        self.transactions = transactions or RangeTransactions(
            {log.partition: log.transactions for log in partitions}
        )
        """The unresolved transactions of the committed log."""
        self.names: Names = {}
        """The compaction state of the segments; see `storage.cleanup.replica_compaction`."""
        self._take_ancestry(ancestry)
        self._retired_at = retired_at
        """The index of the retire entry, committed or not, or 0 if there is none."""
        super().__init__(disk, scheduler, identity, hooks, config, cache, segments, partitions)
        self._commit_index = commit_index
        self._uncommitted = deque(uncommitted)
        """Written entries above the commit index, in order."""
        self._rolled = deque(rolled)
        self._numbered: list[Segment] = []
        self._find_numbered()
        self._log_lsn = 0
        """The flusher's position: the bytes written, plus one for each truncation."""
        self._folder_is_new = False
        """Whether the directory has a new segment whose name may not be durable."""
        self._gone: list[Segment] = []
        """Removed segments whose files stay open until the flush in flight ends."""
        self._captured_index = 0
        self._prepare()
        if self._rolled and self._rolled[0].committed:
            scheduler.call_soon(self._resume_rolls)

    @abstractmethod
    def _prepare(self) -> None:
        """Initialize the subclass's state from the uncommitted entries."""

    def _resume_rolls(self) -> None:
        """Finish the committed rolls that recovery found."""
        if self._is_running():
            for rolled in self._rolled:
                if rolled.committed:
                    self._roll_committed(rolled)
            self._seal_next()

    def _take_ancestry(self, ancestry: Ancestry) -> None:
        self.ancestry = ancestry
        """The segments inherited before entry 1. Those that still exist are at the start of `segments`."""
        self._ancestors = ancestry.by_file
        self._ancestor_ids = ancestry.ids

    # Queries, as required by `raftish.core.log.LogView`.

    @property
    def first_index(self) -> int:
        """The index of the first entry that can be read by Raft index."""
        return _numbering(self._numbered[0]).first_index

    @property
    def last_index(self) -> int:
        return _numbering(self._active).last_index

    @property
    def last_term(self) -> int:
        return self.term_at(self.last_index) or 0

    @property
    def commit_index(self) -> int:
        return self._commit_index

    def term_at(self, index: int) -> int | None:
        """Return an entry's term, or None if it is not in the log. The term of `first_index - 1` is also known."""
        if index == self.first_index - 1:
            return _header(self._numbered[0]).previous_term
        segment = self._segment_of(index)
        return _numbering(segment).term_at(index) if segment is not None else None

    def entries(self, first: int, last: int, max_bytes: int, *, cached_only: bool = False) -> Sequence[Entry]:
        """Read entries from `first` to at most `last`: at least one, and more up to `max_bytes` of payload.

        The result may end early at a segment boundary. Raises CorruptLog, or as `Segment.read`.
        """
        segment = self._segment_of(first)
        if segment is None:
            raise ValueError(f"entry {first} is not in the log")
        return read_entries(segment, first, last, max_bytes, cached_only=cached_only)

    def members_known(self) -> list[tuple[int, bytes]]:
        """Return (index, encoded membership) for the start of the log and for each later change, in order."""
        known = [(self.first_index - 1, _header(self._numbered[0]).members)]
        for segment in self._numbered:
            known += _numbering(segment).members
        return known

    @property
    def own_segments(self) -> list[Segment]:
        """The range's segments, excluding its ancestors."""
        return [one for one in self._segments if not self.is_ancestor(one)]

    def is_ancestor(self, segment: Segment) -> bool:
        return segment.segment_id in self._ancestor_ids

    def is_ancestor_id(self, segment_id: int) -> bool:
        return segment_id in self._ancestor_ids

    def spans_of(self, segment: Segment) -> tuple[Span, ...]:
        """Return the segment's partitions that apply to this range."""
        if not self.is_ancestor(segment):
            return ((self.first, self.last),)
        return self._ancestors[segment.segment_id, segment.generation].spans

    def slot_of(self, segment: Segment) -> Slot:
        """Return the segment's `Slot`, which does not change when it is compacted."""
        if not self.is_ancestor(segment):
            return segment.segment_id, 0
        return self._ancestors[segment.segment_id, segment.generation].slot

    def parents_of(self, segment: Segment) -> tuple[int, ...]:
        """Return the ids of the segments that this one continues."""
        is_first = _header(segment).first_index == 1 and not self.is_ancestor(segment)
        return self.ancestry.lasts if is_first else segment.header.parents

    @property
    def is_retired(self) -> bool:
        """Whether the retire entry is committed, so that other ranges take over the partitions permanently."""
        return 0 < self._retired_at <= self._commit_index

    def as_parent(self) -> Parent | None:
        """Return the range as input for its children, or None until it is retired and sealed on this node."""
        segments = self._segments[:-1]
        if not self.is_retired or any(segment.state != "SEALED" for segment in segments):
            return None
        ends = {log.partition: log.end_offset for log in self._partitions if log.end_offset}
        return Parent((self.first, self.last), segments, self.ancestry, ends, self.names)

    def retired_in(self) -> int:
        """Return the term of the retire entry, which is at least the term of all of the range's data."""
        return self.term_at(self._retired_at) or 0

    def _segment_of(self, index: int) -> Segment | None:
        at = bisect_right(self._numbered, index, key=_first_index) - 1
        return self._numbered[at] if at >= 0 else None

    # fault point: replica.segments-in-raft-log
    def _find_numbered(self) -> None:
        """Find the suffix of segments that Raft can use. It ends at a compacted one, which lacks entries."""
        self._numbered.clear()
        for segment in reversed(self._segments):
            if segment.numbering is None or segment.generation or self.is_ancestor(segment):
                break
            self._numbered.insert(0, segment)

    def compacted(self, names: Names) -> None:
        """Record the new compaction state after compacted files have replaced their segments."""
        self.names = names
        there = {(one.segment_id, one.generation) for one in self._segments}
        ancestry = self.ancestry.now(names)
        self._take_ancestry(ancestry.with_segments(one for one in ancestry.segments if one.file in there))

    def replace_segments(self, olds: Sequence[Segment], new: Segment) -> None:
        super().replace_segments(olds, new)
        self._find_numbered()

    def drop_segment(self, segment: Segment) -> None:
        super().drop_segment(segment)
        self._find_numbered()

    # Writing.

    def make_room(self, entries: Sequence[EntryLike]) -> bool:
        """Reserve disk space for entries from the leader. Return False if the follower must not accept them now.

        Entries without records are always accepted, so that elections and rolls work on a full disk.
        """
        active = self._active
        needed = active.end + sum(ENTRY_HEADER_BYTES + len(entry.payload) for entry in entries)
        if needed <= active.allocated or self._state != "OPEN":
            return True
        try:
            self._grow(needed, replicating=True)
        except OSError as error:
            # After any other error the write itself fails the replica.
            has_records = any(entry.kind == NORMAL and is_batch(entry.payload) for entry in entries)
            return not (has_records and error.errno in NO_SPACE)
        return True

    def _write_entries(self, entries: Iterable[tuple[EntryLike, Uncommitted, Content | None]]) -> None:
        """Write entries to the active segment, starting a new one after each roll entry. Raises OSError."""
        segment = self._active
        position = segment.end
        buffers: list[Buffer] = []
        for entry, record, content in entries:
            claim = min(segment.durable_end, segment.committed_end)
            numbering = _numbering(segment)
            if entry.index != numbering.last_index + 1 or segment.state != "WRITABLE":
                raise AssertionError(f"entry {entry.index} after {numbering.last_index}")
            timestamp = 0
            if isinstance(content, Batch):
                prefix = content.data[:BATCH_PREFIX_BYTES]
                size = len(content.data)
                body = pack_entry_body(
                    ENTRY_MAGIC, 0, size, content.partition, entry.term, content.txn_seq, claim
                )
                guarded = body + prefix
                buffers += (pack_crc(crc32c(guarded, segment.salt ^ position)) + guarded,)
                buffers.append(memoryview(entry.payload)[BATCH_AT + BATCH_PREFIX_BYTES :])
                timestamp = content.header.max_timestamp
            else:
                if content is None:
                    flag = FLAG_OF[entry.kind]
                else:
                    flag = ROLL_FLAG if isinstance(content, Roll) else TRANSACTION_FLAG
                buffers.append(
                    encode_control_entry(flag, entry.payload, entry.term, claim, segment.salt, position)
                )
            record.index = numbering.add(position, entry.term)
            if entry.kind == MEMBERSHIP:
                numbering.members.append((entry.index, entry.payload))
            record.into_index(segment, position, entry.term, timestamp, self.config.run_bytes)
            self._uncommitted.append(record)
            position += record.size
            if isinstance(content, Roll):
                self._put(segment, buffers, position)
                self._roll_into(content, entry, record)
                segment, buffers = self._active, []
                position = segment.end
        self._put(segment, buffers, position)
        self._flusher.wrote(self._log_lsn)

    def _put(self, segment: Segment, buffers: list[Buffer], end: int) -> None:
        if not buffers:
            return
        if end > segment.allocated:
            segment.reserve(end, self.config)
        self._log_lsn += segment.file().append(buffers, segment.end)
        segment.end = end

    # Rolls.

    def _roll_into(self, roll: Roll, entry: EntryLike, record: Uncommitted) -> None:
        """End the active segment at this roll entry and start its child."""
        parent = self._active
        parent.file().drain()  # The child must never have entries while its parent lacks some.
        child = make_child(self._disk, self.identity, parent, roll, entry, self.config, self._cache)
        self._folder_is_new = True
        parent.change_state("FULL")
        if record.roll is None:
            record.roll = Rolled(*self._footer_state())
        record.roll.segments = (parent, child)
        if roll.retires:
            self._retired_at = entry.index
        self._rolled.append(record.roll)
        self._segments.append(child)
        self._numbered.append(child)
        self._unsealed.append(child)
        self._active = child
        self._checkpointer.discard(child.end)
        self._checkpointer.follow(child)

    def _footer_state(self) -> tuple[dict[int, int], bytes]:
        """Return the current partition end offsets and encoded producer snapshot, for a footer."""
        self.expire_producers()
        ends = {log.partition: log.end_offset for log in self._partitions if log.end_offset}
        packed: bytes = msgpack.packb(producers_snapshot(self._partitions))
        return ends, packed

    def _roll_committed(self, rolled: Rolled) -> None:
        rolled.committed = True
        if self._hooks.on_rolled is not None:
            parent, child = rolled.segments
            self._hooks.on_rolled(RollEvent(parent.segment_id, child.segment_id, rolled.ends))

    def roll_ended(self) -> None:
        self._seal_next()

    def _seal_next(self) -> None:
        """Start sealing the oldest parent whose roll is committed, unless the roller is busy."""
        if self._roller.state != "IDLE" or not self._rolled or not self._rolled[0].committed:
            return
        rolled = self._rolled.popleft()
        parent = rolled.segments[0]
        for partition, end_offset in rolled.ends.items():
            parent.index_of(partition, end_offset)
        self._roller.adopt(parent, rolled.producers)

    # Truncation.

    def _truncate(self, index: int) -> None:
        """Durably remove the entries from `index` on. Blocks on disk I/O and raises OSError.

        Batches that are queued or proposed must already be rolled back.
        """
        if index <= self._commit_index:
            raise AssertionError(f"entry {index} is committed and would be truncated")
        cut_at = self._active.end
        while self._uncommitted and self._uncommitted[-1].index >= index:
            record = self._uncommitted.pop()
            if record.roll is not None:
                self._drop_child(record.roll)
            record.roll_back()
            self._entry_rolled_back(record)
            cut_at = record.position
        segment = self._active
        _numbering(segment).truncate(index)
        segment.cut(cut_at, self.config)
        if self._round is not None:
            self._round.cut(segment, cut_at)
        self._checkpointer.discard(cut_at)
        self._log_lsn += 1

    @abstractmethod
    def _entry_rolled_back(self, record: Uncommitted) -> None:
        """Called for each entry that was rolled back."""

    def _drop_child(self, rolled: Rolled) -> None:
        """Remove the emptied child of a truncated roll. Each removal is flushed, so a power cut leaves no gap."""
        parent, child = rolled.segments
        assert self._rolled[-1] is rolled
        assert self._active is child
        if self._retired_at == _numbering(parent).last_index:
            self._retired_at = 0
        self._rolled.pop()
        self._segments.pop()
        self._numbered.pop()
        self._unsealed.remove(child)
        self._active = parent
        parent.change_state("WRITABLE")
        self._checkpointer.discard(0)
        self._checkpointer.follow(parent)
        checkpoint = f"{self.directory}/{checkpoint_name(child.segment_id)}"
        if self._disk.exists(checkpoint):
            self._disk.remove(checkpoint)
        self._disk.remove(child.path)
        self._disk.flush_dir(self.directory)
        if self._round is not None:
            self._round.cut(child, 0)
            self._gone.append(child)
        else:
            child.close()

    # Flushing.

    def when_all_durable(self, callback: Outcome) -> None:
        """Call back when all written entries are durable on this node. They may still be uncommitted."""
        self._flusher.when_durable(self._log_lsn, callback)

    def start_round(self) -> None:
        folder = self.directory if self._folder_is_new else None
        self._folder_is_new = False
        self._flush_began_ms = self._scheduler.monotonic_ms()
        self._round = FlushRound(self._unsealed, {}, self._flushed)
        if folder is None and not self._round.has_marks:
            # A truncation has already flushed everything.
            self._scheduler.call_soon(self._flushed, None)
        else:
            self._round.start(self._disk, folder=folder)

    def _flushed(self, error: OSError | None) -> None:
        if self._round is None or not self._is_running():
            return
        gone, self._gone = self._gone, []
        for segment in gone:
            segment.close()
        super()._flushed(error)

    # Checkpoints cover only committed entries, so recovery can treat everything in one as committed.

    def _capture_if_due(self) -> None:
        """Capture a checkpoint if one is due. All appends must have been written."""
        if self._checkpoint_is_due():
            self._checkpointer.capture(self._active, self._partitions, self._transactions_at_end())
            self._captured_index = self.last_index

    # fault point: replica.transactions-at-end
    def _transactions_at_end(self) -> Transactions:
        active = self._active
        aborted = {partition: flat[:] for partition, flat in active.aborted.items()}
        transactions = self.transactions.copy() if self._uncommitted else self.transactions
        for record in self._uncommitted:
            for partition, *values in record.apply_to(transactions):
                if record.segment is active:
                    aborted.setdefault(partition, []).extend(values)
        return Transactions(aborted, transactions.snapshot())

    def _write_checkpoint(self) -> None:
        active = self._active
        if self._captured_index <= self._commit_index and active.durable_end >= self._checkpointer.position:
            super()._write_checkpoint()

    # Shutdown.

    def _drop_queued(self, error: KafkaError) -> None:
        for segment in self._gone:
            segment.close()
        self._gone = []


def make_child(
    disk: Disk,
    identity: RangeIdentity,
    parent: Segment,
    roll: Roll,
    entry: EntryLike,
    config: LogConfig,
    cache: SegmentCache,
) -> Segment:
    """Create the segment that a roll entry names. Its header is identical on every replica. Raises OSError."""
    members = _numbering(parent).members
    numbered = Numbered(entry.index + 1, entry.term, members[-1][1] if members else _header(parent).members)
    return Segment.create(
        disk,
        dataclasses.replace(identity, term=entry.term),
        roll.child_id,
        (parent.segment_id,),
        roll.created_ms,
        config,
        cache,
        numbered,
    )


def _numbering(segment: Segment) -> Numbering:
    assert segment.numbering is not None
    return segment.numbering


def _header(segment: Segment) -> Numbered:
    assert segment.header.numbered is not None
    return segment.header.numbered


def _first_index(segment: Segment) -> int:
    return _numbering(segment).first_index
