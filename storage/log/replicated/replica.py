"""One replica of a range. A single copy of the data serves as both the Raft log and the partitions' logs.

- The leader assigns offsets, tracks producers, and proposes and writes each event-loop iteration's appends together.
- Raft stores all other entries through `write`, and reads through `entries` and `term_at`.
- Only `commit_to` moves high watermarks and reports durability to waiters.

Invariants:

- A partition's offsets follow the append order without gaps, and a producer's retried batch is not appended again.
- Truncation restores offsets, leader epochs, indexes and producer state exactly, and never removes committed
  entries.
- A rolled-back position is never reported as committed. Waiters get NOT_LEADER_OR_FOLLOWER as soon as the leader
  steps down.
- A roll is a Raft entry, so all replicas have the same segment boundaries.

This module contains no consensus logic. See docs/raft.md, "The range log as a Raft log".
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Final, Protocol

from typing_extensions import Buffer

from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.io.disk_guard import NO_SPACE
from storage.io.flusher import Outcome, notify_all_callbacks
from storage.log.partition import PartitionLog
from storage.log.replicated.chain_writer import ChainWriter, Unwritten
from storage.log.replicated.closing import ClosingEntries
from storage.log.replicated.lost_positions import LostPositions
from storage.log.replicated.range_chain import Recovered
from storage.log.replicated.uncommitted import Uncommitted
from storage.segment.entry_framing import ASSIGNED_BYTES
from storage.segment.format import (
    ENTRY_HEADER_BYTES,
    GUARDED_BYTES,
    HEADER_BLOCK_BYTES,
    MEMBERS_FLAG,
    NOOP_FLAG,
    ROLL_FLAG,
    TRANSACTION_FLAG,
    control_entry_size,
)
from storage.segment.layout import (
    MAX_SEGMENT_BYTES,
    Appended,
    LogConfig,
    RangeHooks,
)
from storage.segment.numbering import MEMBERSHIP, NOOP, NORMAL, EntryLike
from storage.segment.payloads import (
    BadPayload,
    Batch,
    LossTerms,
    Roll,
    TxnKey,
    decode,
    encode_batch,
    encode_roll,
    encode_transaction_entry,
)
from storage.segment.segment_file import Segment
from wire.errors import ErrorCode, KafkaError
from wire.records.batch import LOG_OVERHEAD, BatchHeader, pack_assigned

_FLAG_OF: Final = {NOOP: NOOP_FLAG, MEMBERSHIP: MEMBERS_FLAG}
CLOSING_ITEM_BYTES: Final = 96
"""At least what one transaction or one loss term adds to the log, even in an entry of its own."""
RETRY_FRACTION: Final = 8
"""A roll that could not create its file is retried after another 1/RETRY_FRACTION of a segment is appended."""
MAX_DEFERRED_BYTES: Final = 64 << 10
"""Up to this size, appends that need no flush wait for the barrier in flight, and then share one proposal."""


class Leader(Protocol):
    """The Raft group that a replica leads. `raftish.host.group.Group` has the details."""

    @property
    def is_alone(self) -> bool:
        """Whether the group has no other member, so that a write is replicated and a flush commits."""

    @property
    def append_alone(self) -> Callable[[int], bool]:
        """If `is_alone`, announces this many entries, which the replica then writes, and returns True."""

    @property
    def commit_alone(self) -> Callable[[int], bool]:
        """If `is_alone`, reports a flush up to this index and returns True."""

    def propose(self, payloads: Sequence[bytes], linger_ms: float) -> bool:
        """Replicate entries, which the replica then writes. Returns False if the term is over or the backlog full."""

    def barrier(self, done: Outcome) -> None:
        """Call back when a majority has written all proposals, or with an error if this node stops leading."""

    def flush_now(self) -> None:
        """Ask all replicas to flush the proposals without waiting for the linger time."""


class RangeReplica(ChainWriter):
    """A range replica, opened by `storage.recovery.replica_recovery`. It is a follower until `begin_leading`.

    Positions ("lsn") count the appends since the replica was opened. All appends of one event-loop iteration are
    proposed together and commit under the position of the last.
    """

    def __init__(self, disk: Disk, scheduler: Scheduler, hooks: RangeHooks, recovered: Recovered) -> None:
        super().__init__(disk, scheduler, hooks, recovered)
        self.term = 0
        """Written into every batch as its leader epoch."""
        self.leads = False
        self.is_held = False
        """Whether the leader rejects appends because a leadership transfer is in progress."""
        self.has_committed_in_term = False
        """Whether this leader has committed in its term. Its high watermarks then cover those of earlier leaders."""
        self._leader: Leader | None = None
        self._queue: dict[PartitionLog, list[Unwritten]] = {}
        """By partition, because writing a partition's batches next to each other makes index runs long."""
        self._closing = ClosingEntries()
        self._queued_bytes = 0
        self._queued_at_ms = 0
        """The wall-clock time, read once for all batches that are queued together."""
        self._queue_needs_flush = False
        for lsn, record in enumerate(self._uncommitted, 1):
            record.lsn = lsn
            if record.closing is not None:
                self._closing.uncommitted.append(record.closing)
        self.appended_lsn = self._written_lsn = len(self._uncommitted)
        """The position after everything appended so far. It is ahead of `_written_lsn` while something is queued."""
        self.durable_lsn = 0
        """The position up to which the log is committed."""
        self._lost = LostPositions()
        self._waiting: list[tuple[int, Outcome]] = []
        self._waiting_written: list[Outcome] = []
        self._waiting_replicated: list[Outcome] = []
        """These two wait for the queued entries to be written."""
        self._barriers_in_flight = 0
        self._is_deferred = False
        """Whether the queue waits for a barrier to end, and no `_write_out` is scheduled."""

    @property
    def tail_has_data(self) -> bool:
        """Whether the active segment has batches, or any are queued."""
        return bool(self._queue) or any(index.runs for index in self._active.indexes.values())

    @property
    def written_bytes(self) -> int:
        """How much was written since the replica was opened."""
        return self._log_lsn

    @property
    def is_retiring(self) -> bool:
        """Whether the log has a retire entry. Appends are rejected unless it is truncated."""
        return self._retired_at > 0

    def reconfigure(self, config: LogConfig) -> None:
        """Apply new limits to subsequent appends and rolls."""
        self.config = config
        self._check_at = self._retry_roll_at = 0

    # Leading and following.

    def begin_leading(self, term: int, leader: Leader) -> None:
        """Become the leader for `term`. All entries of the Raft log must already be written here."""
        self.stop_leading()
        self.term, self._leader, self.leads = term, leader, True
        self.has_committed_in_term = self.term_at(self._commit_index) == term

    def follow(self, term: int) -> None:
        """Become a follower in `term`."""
        self.stop_leading()
        self.term = max(term, self.term)

    def hold(self) -> None:
        """Propose the queued entries and reject further appends until `resume` or the end of this leadership."""
        self._write_queue()
        self.is_held = self.leads

    def resume(self) -> None:
        """Accept appends again after `hold`."""
        self.is_held = False
        self._check_limits()

    def stop_leading(self) -> None:
        """Step down. Queued entries are rolled back; written ones stay until they are committed or truncated."""
        self._end_leadership(self._not_leading() if self.leads else None)

    def _end_leadership(self, error: KafkaError | None) -> None:
        self._leader = None
        self.leads = self.is_held = self.has_committed_in_term = False
        if error is not None:
            waiting, self._waiting = self._waiting, []
            for _, callback in waiting:
                self._scheduler.call_soon(callback, error)
            self._roll_back_queue(error)

    def _not_leading(self) -> KafkaError:
        return KafkaError(
            ErrorCode.not_leader_or_follower, f"this node does not lead the range in {self.directory}"
        )

    # Appending, as the leader. These methods raise KafkaError: NOT_LEADER_OR_FOLLOWER if this node does not lead, is
    # held or is retiring, and KAFKA_STORAGE_ERROR if the log is failed or closed. An entry is flushed when someone
    # asks for that, and otherwise after the linger time, so that a commit finds no flush in progress (D2).

    def append(
        self,
        partition: int,
        header: BatchHeader,
        batch: Buffer,
        *,
        txn_seq: int = 0,
        require_known_producer: bool = False,
    ) -> Appended:
        """Assign offsets to a validated batch (`wire.records.batch.validate_produced`) and queue it for writing.

        Args:
            batch: Must not be modified until it is written, in a later event-loop iteration.
            txn_seq: Identifies the batch's transaction; 0 outside transactions.
            require_known_producer: See `ProducerStates.check`.

        Raises:
            KafkaError: Also KAFKA_STORAGE_ERROR if the disk is full, MESSAGE_TOO_LARGE, UNKNOWN_TOPIC_OR_PARTITION,
                or an error from `ProducerStates.check`. Nothing was appended.
        """
        if not self.leads or self.is_held or self._retired_at:
            raise self._not_appendable()
        log = self.partition(partition)
        size = header.size_bytes
        if size > self.config.max_batch_bytes:
            raise KafkaError(
                ErrorCode.message_too_large,
                f"a batch of {size} bytes is above the limit of {self.config.max_batch_bytes}",
            )
        queue, producer_id = self._queue, header.producer_id
        if not queue:
            self._queued_at_ms = self._scheduler.now_ms()
        if producer_id >= 0:
            duplicate = log.producers.check(
                header, self._queued_at_ms, require_known_producer=require_known_producer
            )
            if duplicate is not None:
                is_committed = duplicate.last_offset < log.high_watermark
                return Appended(*duplicate, self.durable_lsn if is_committed else self.appended_lsn, True)
        segment = self._active
        size += ENTRY_HEADER_BYTES
        queued_bytes = self._queued_bytes + size
        if segment.end + queued_bytes > segment.allocated:
            self._reserve(segment.end + queued_bytes)
        self._queued_bytes = queued_bytes
        base_offset = log.end_offset
        log.end_offset = end_offset = base_offset + header.last_offset_delta + 1
        record = Uncommitted(log, base_offset, end_offset, size, self._written_lsn, producer_id)
        if producer_id >= 0:
            record.producer_before = log.producers.update(header, base_offset, self._queued_at_ms)
        if txn_seq:
            record.transaction = (producer_id, header.producer_epoch, txn_seq)
        entry = (record, batch, txn_seq, header.max_timestamp)
        if log in queue:
            queue[log].append(entry)
        else:
            queue[log] = [entry]
        lsn = self.appended_lsn
        if lsn == self._written_lsn:
            self._scheduler.call_soon(self._write_out)
        elif self._is_deferred and queued_bytes > MAX_DEFERRED_BYTES:
            self._end_deferral()
        self.appended_lsn = lsn = lsn + 1
        return Appended(base_offset, end_offset - 1, lsn, False)

    def _reserve(self, needed: int, *, is_internal: bool = False) -> None:
        if needed > MAX_SEGMENT_BYTES:
            raise KafkaError(
                ErrorCode.kafka_storage_error, f"{self._active.path} is full and cannot be rolled"
            )
        try:
            self._grow(needed, is_internal=is_internal)
        except OSError as error:
            raise KafkaError(
                ErrorCode.kafka_storage_error, f"{self._active.path} cannot grow: {error}"
            ) from error

    def prepare(self, keys: Collection[TxnKey], loss_terms: LossTerms) -> int:
        """Append a Prepare entry, have it flushed and return its position. Once committed, it holds the vote."""
        self._before_closing(len(keys) and len(keys) + len(loss_terms), needs_flush=True)
        self._closing.queue_prepare(keys, loss_terms)
        return self.appended_lsn

    def resolve(self, committed: Collection[TxnKey], aborted: Collection[TxnKey]) -> int:
        """Append an Outcomes entry and return its position. An abort is flushed at once, as readers wait for it."""
        self._before_closing(len(committed) + len(aborted), needs_flush=bool(aborted))
        self._closing.queue_outcomes(committed, committed=True)
        self._closing.queue_outcomes(aborted, committed=False)
        return self.appended_lsn

    def _before_closing(self, items: int, *, needs_flush: bool) -> None:
        if not self.leads or self.is_held or self._retired_at:
            raise self._not_appendable()
        if items:
            # Without space the write would fail the replica, and its readers with it. The coordinator asks again.
            queued_bytes = self._queued_bytes + items * CLOSING_ITEM_BYTES
            if self._active.end + queued_bytes > self._active.allocated:
                self._reserve(self._active.end + queued_bytes, is_internal=True)
            self._queued_bytes = queued_bytes
            if self.appended_lsn == self._written_lsn:
                self._scheduler.call_soon(self._write_out)
            self.appended_lsn += 1
            self._queue_needs_flush |= needs_flush
            if needs_flush and self._is_deferred:
                self._end_deferral()

    def _not_appendable(self) -> KafkaError:
        return self._not_leading() if self._state == "OPEN" else self._refusal()

    def is_closed(self, key: TxnKey) -> bool:
        """Return whether the transaction is prepared, or a Prepare or Outcomes entry for it awaits its commit."""
        return self.transactions.is_prepared(key) or key in self._closing

    def show_committed(self, key: TxnKey) -> None:
        """Let readers see a transaction that is known to be committed, before its Outcomes entry is."""
        partitions = self.transactions.show_committed(key)
        if partitions and self._hooks.on_progress is not None:
            self._hooks.on_progress(partitions)

    # Writing, as the leader.

    def _write_out(self) -> None:
        """Write what is queued, and pass its waiters on.

        Like a group commit for barriers: under load, this sends one round of messages per round trip instead of one
        per event-loop iteration. Nothing that waits for a flush is held back, so a commit takes no longer.
        """
        if (
            self._barriers_in_flight
            and not (self._queue_needs_flush or self._waiting_written)
            and self._queued_bytes <= MAX_DEFERRED_BYTES
        ):
            self._is_deferred = True
            return
        self._is_deferred = False
        self._write_queue()
        if self._waiting_replicated:
            callbacks, self._waiting_replicated = self._waiting_replicated, []
            assert self._leader is not None
            if self._leader.is_alone:
                self._waiting_written += callbacks
            else:
                self._barriers_in_flight += 1
                self._leader.barrier(partial(self._write_barrier_ended, callbacks))
        if self._waiting_written:
            callbacks, self._waiting_written = self._waiting_written, []
            if self.is_behind:
                self.when_caught_up(callbacks)
            else:
                notify_all_callbacks(self._scheduler, callbacks, None)

    def _write_barrier_ended(self, callbacks: list[Outcome], error: Exception | None) -> None:
        self._barriers_in_flight -= 1
        self._barrier_ended(callbacks, error)
        if self._is_deferred:
            self._end_deferral()

    def _end_deferral(self) -> None:
        self._is_deferred = False
        self._scheduler.call_soon(self._write_out)

    def _write_queue(self) -> None:
        """Propose and write the queued batches, followed by the queued Prepare and Outcomes entries."""
        if self.appended_lsn == self._written_lsn:
            return
        entries: list[Unwritten] = []
        for batches in self._queue.values():
            entries += batches
        closing = self._closing.take_queued() if self._closing.has_queued else ()
        for content in closing:
            payload = encode_transaction_entry(content)
            record = Uncommitted(None, 0, 0, control_entry_size(payload), self._written_lsn, closing=content)
            entries.append((record, payload, TRANSACTION_FLAG, 0))
        flush = self._queue_needs_flush
        if not self._submit(entries, flush):
            self._roll_back_queue(self._not_leading())
            return
        if closing:
            self._closing.uncommitted += closing
        if flush:
            self._flusher.wrote_for_flush(self._log_lsn)
        else:
            self._flusher.wrote(self._log_lsn)
            if self._leader is not None and self._leader.is_alone:
                self._flusher.linger()
        if self._active.end >= self._check_at:
            self._check_limits()

    def _submit(self, entries: list[Unwritten], flush: bool) -> bool:
        """Propose and write entries that end at `appended_lsn`. Returns False if Raft refused or the log failed."""
        leader = self._leader
        assert leader is not None
        if not leader.append_alone(len(entries)):
            linger_ms = 0 if flush else self.config.flush_linger_ms
            if not leader.propose(self._payloads(entries), linger_ms):
                return False
        entries[-1][0].lsn = self._written_lsn = self.appended_lsn
        self._queue = {}
        self._queued_bytes = 0
        self._queue_needs_flush = False
        try:
            self._write_entries(entries, self.term)
        except OSError as error:
            self.fail(error)
            return False
        return True

    def _payloads(self, entries: list[Unwritten]) -> list[bytes]:
        """Encode entries for the other replicas."""
        payloads = []
        for record, data, txn_seq, _ in entries:
            if record.log is not None:
                head = pack_assigned(record.base_offset, len(data) - LOG_OVERHEAD, self.term)
                data = encode_batch(record.log.partition, txn_seq, head, memoryview(data)[ASSIGNED_BYTES:])
            payloads.append(data)
        return payloads

    def _roll_back_queue(self, error: KafkaError) -> None:
        """Discard the entries that are not written, and give `error` to those who wait for them."""
        for batches in self._queue.values():
            for record, *_ in reversed(batches):
                record.roll_back()
        self._closing.take_queued()
        self._queue, self._queued_bytes, self._queue_needs_flush = {}, 0, False
        callbacks = self._waiting_written + self._waiting_replicated
        self._waiting_written, self._waiting_replicated = [], []
        if self.appended_lsn > self._written_lsn:
            self._lost.add(self._written_lsn, self.appended_lsn)
            callbacks += [callback for lsn, callback in self._waiting if lsn > self._written_lsn]
            self._waiting = [waiter for waiter in self._waiting if waiter[0] <= self._written_lsn]
            self._written_lsn = self.appended_lsn
        for callback in callbacks:
            self._scheduler.call_soon(callback, error)

    def _check_limits(self) -> None:
        """Capture a checkpoint and roll if they are due, and work out when to look again."""
        if not self._queue and self._state == "OPEN":
            self._capture_if_due()
        segment, config = self._active, self.config
        # No entry is smaller than GUARDED_BYTES.
        index_room = (config.max_index_entries - segment.runs) * GUARDED_BYTES
        room = min(HEADER_BLOCK_BYTES + config.segment_bytes - segment.end, index_room)
        room = max(room, self._retry_roll_at - segment.end)
        self._check_at = segment.end + min(room, self._bytes_to_checkpoint())
        if room <= 0 and not self._queue:
            self.roll()

    def retire(self) -> bool:
        """Append a retire entry, after which other ranges take over the partitions. Returns False as `roll` does."""
        return self.roll(retires=True)

    def roll(self, *, retires: bool = False) -> bool:
        """Append a roll entry, which starts a new segment at the same index on all replicas.

        Returns False if the log takes no appends, Raft refuses the entry, or there is no space or file descriptor for
        the segment.
        """
        parent = self._active
        self._write_queue()
        if not self.leads or self.is_held or self._retired_at:
            return False
        if self._active is not parent and not retires:
            return True  # The queued batches have filled the segment.
        roll = Roll(self._hooks.allocate_segment_id(), self._scheduler.now_ms(), retires)
        try:
            return self._append_roll(roll)
        except OSError as error:
            self.fail(error)
            return False

    def _append_roll(self, roll: Roll) -> bool:
        # The child comes first, because a full disk can postpone a roll only while no entry announces it.
        parent = self._active
        try:
            child = parent.create_child(roll, self._written_index + 1, self.term, self.config)
        except OSError as error:
            if error.errno not in NO_SPACE and error.errno != errno.EMFILE:
                raise
            self._retry_roll_at = parent.end + max(1, self.config.segment_bytes // RETRY_FRACTION)
        else:
            payload = encode_roll(roll)
            record = Uncommitted(None, 0, 0, control_entry_size(payload))
            self.appended_lsn += 1
            if self._submit([(record, payload, ROLL_FLAG, 0)], True):
                self._roll_into(child, roll)
                parent.file().drain()  # The child must never have entries while its parent lacks some.
                # Only now, so that the flush that makes the roll durable also covers the child and its name.
                self._flusher.wrote_for_flush(self._log_lsn)
                return True
            self.appended_lsn = self._written_lsn
            child.close()
            self._disk.remove(child.path)
        # A later roll uses the same name, and must not find this file after a power cut.
        self._disk.flush_dir(self.directory)
        return False

    # Waiting. A callback gets NOT_LEADER_OR_FOLLOWER if the leadership ends first.

    def when_written(self, callback: Outcome) -> None:
        """Call back when all appends so far are in this node's page cache. A leader change can still lose them."""
        if not self.leads:
            self._scheduler.call_soon(callback, self._not_appendable())
        elif self.appended_lsn > self._written_lsn:
            self._waiting_written.append(callback)
            if self._is_deferred:
                self._end_deferral()
        elif self.is_behind:
            self.when_caught_up([callback])
        else:
            self._scheduler.call_soon(callback, None)

    def when_replicated(self, callback: Outcome) -> None:
        """Call back when a majority has written everything appended so far and has confirmed this leader.

        No flush is awaited.
        """
        if self.appended_lsn > self._written_lsn:
            self._waiting_replicated.append(callback)
        elif self._leader is None or self._leader.is_alone:
            self.when_written(callback)
        else:
            self._leader.barrier(partial(self._barrier_ended, [callback]))

    def _barrier_ended(self, callbacks: list[Outcome], error: Exception | None) -> None:
        notify_all_callbacks(self._scheduler, callbacks, None if error is None else self._not_leading())

    def when_durable(self, lsn: int, callback: Outcome) -> None:
        """Call back when everything up to `lsn` is committed, and have it flushed now."""
        if self.when_committed(lsn, callback):
            self.request_flush()

    def when_committed(self, lsn: int, callback: Outcome) -> bool:
        """Like `when_durable`, but leave the flush to the linger time. Returns whether the callback has to wait."""
        if lsn <= self._lost.highest and lsn in self._lost:
            self._scheduler.call_soon(callback, self._not_leading())
        elif lsn <= self.durable_lsn:
            self._scheduler.call_soon(callback, None)
        elif not self.leads:
            self._scheduler.call_soon(callback, self._not_appendable())
        else:
            self._waiting.append((lsn, callback))
            return True
        return False

    def when_all_committed(self, callback: Outcome) -> None:
        """Call back when all appends so far that were not rolled back are committed."""
        self._write_queue()
        self.when_durable(self._uncommitted[-1].lsn if self._uncommitted else 0, callback)

    def request_flush(self) -> None:
        """Have all replicas flush all appends so far, without waiting for the linger time."""
        if self.appended_lsn > self._written_lsn:
            self._queue_needs_flush = True
            if self._is_deferred:
                self._end_deferral()
        elif self._leader is not None:
            self._flusher.request(self._log_lsn)
            self._leader.flush_now()

    def was_rolled_back(self, lsn: int) -> bool:
        """Whether the append at this position was removed again, because Raft refused or truncated it."""
        return lsn in self._lost

    # The entries that Raft appends: those of other leaders, no-ops and membership changes.

    def write(self, truncate_from: int | None, entries: Sequence[EntryLike]) -> None:
        """Truncate the log from `truncate_from`, if given, then append `entries`. Truncation blocks on disk I/O.

        Raises OSError, which also fails the replica.
        """
        if self._state != "OPEN":
            raise OSError(errno.EIO, f"the log in {self.directory} is {self._state.lower()}")
        if truncate_from is None and not entries:
            return
        try:
            if self.leads and (truncate_from is not None or entries[-1].term != self.term):
                # Another node is or will be the leader.
                self.stop_leading()
            if truncate_from is not None:
                self._roll_back_from(truncate_from)
            if entries:
                self._write_received(entries)
        except BadPayload as error:
            failure = OSError(errno.EBADMSG, str(error))
            self.fail(failure)
            raise failure from error
        except OSError as error:
            self.fail(error)
            raise
        self._flusher.wrote(self._log_lsn)
        if self._active.end >= self._check_at:
            self._check_limits()

    def _write_roll(self, record: Uncommitted, entry: EntryLike, roll: Roll) -> Segment:
        """Write a leader's roll entry and return its child. Recovery relies on the child being created first."""
        child = self._active.create_child(roll, entry.index, entry.term, self.config)
        try:
            self._write_entries([(record, entry.payload, ROLL_FLAG, 0)], entry.term)
            self._file.drain()  # The child must never have entries while its parent lacks some.
        except OSError:
            child.close()
            raise
        return child

    def _roll_back_from(self, index: int) -> None:
        for record in self._truncate(index):
            if record.closing is not None:
                self._closing.uncommitted.pop()
        self._lost.add(
            self._uncommitted[-1].lsn if self._uncommitted else self.durable_lsn, self.appended_lsn
        )

    def _write_received(self, entries: Sequence[EntryLike]) -> None:
        if entries[0].index != self._written_index + 1:
            raise AssertionError(f"entry {entries[0].index} after {self._written_index}")
        # A membership entry overtakes what its leader has queued, so it must not count as a later position.
        step = int(self.appended_lsn == self._written_lsn)
        lsn, term, now_ms = self._written_lsn, entries[0].term, self._scheduler.now_ms()
        unwritten: list[Unwritten] = []
        for entry in entries:
            lsn += step
            if entry.term != term:
                if unwritten:
                    self._write_entries(unwritten, term)
                unwritten, term = [], entry.term
            payload = entry.payload
            content = decode(payload, term) if entry.kind == NORMAL else None
            if isinstance(content, Batch):
                header, partition = content.header, content.partition
                log = (
                    self._partitions[partition - self.first] if self.first <= partition <= self.last else None
                )
                if log is None or header.base_offset != log.end_offset:
                    raise self._misplaced(content)
                record = Uncommitted.of_batch(log, header, content.txn_seq, lsn, now_ms)
                unwritten.append((record, content.data, content.txn_seq, header.max_timestamp))
                continue
            record = Uncommitted(None, 0, 0, control_entry_size(payload), lsn)
            if content is None:
                unwritten.append((record, payload, _FLAG_OF[entry.kind], 0))
            elif isinstance(content, Roll):
                if unwritten:
                    self._write_entries(unwritten, term)
                unwritten = []
                self._roll_into(self._write_roll(record, entry, content), content)
            else:
                record.closing = content
                self._closing.uncommitted.append(content)
                unwritten.append((record, payload, TRANSACTION_FLAG, 0))
        if unwritten:
            self._write_entries(unwritten, term)
        if step:
            self.appended_lsn = self._written_lsn = lsn

    def _misplaced(self, batch: Batch) -> BadPayload:
        if not self.first <= batch.partition <= self.last:
            return BadPayload(f"a batch of partition {batch.partition} in {self.first}..{self.last}")
        end_offset, base_offset = self.partition(batch.partition).end_offset, batch.header.base_offset
        return BadPayload(
            f"partition {batch.partition} ends at {end_offset}, the batch begins at {base_offset}"
        )

    # Committing.

    def _durable_to(self, index: int) -> None:
        if self._leader is not None and self._leader.commit_alone(index):
            self.commit_to(index)

    def commit_to(self, index: int) -> None:
        """Commit all entries up to `index`. They must be written on this node but need not be durable here."""
        if index <= self._commit_index:
            return
        self._commit_index = index
        moved: dict[int, None] = {}
        records, transactions = self._uncommitted, self.transactions
        while records and records[0].index <= index:
            record = records.popleft()
            record.commit(transactions)
            self.durable_lsn = record.lsn
            if record.log is not None:
                moved[record.log.partition] = None
            elif record.closing is not None:
                self._closing.uncommitted.popleft()
            elif record.roll is not None:
                self._roll_committed(record.roll)
                self._seal_next()
        if self.leads and not self.has_committed_in_term:
            self.has_committed_in_term = self.term_at(index) == self.term
            if self.has_committed_in_term and self._hooks.on_committed_in_term is not None:
                self._hooks.on_committed_in_term()
        if self._captured_index:
            self._write_checkpoint()
        if transactions.released:
            moved |= transactions.released
            transactions.released.clear()
        if moved and self._hooks.on_progress is not None:
            self._hooks.on_progress(moved)
        if self._waiting:
            waiting, self._waiting, reached = self._waiting, [], []
            for waiter in waiting:
                if waiter[0] <= self.durable_lsn:
                    reached.append(waiter[1])
                else:
                    self._waiting.append(waiter)
            notify_all_callbacks(self._scheduler, reached, None)

    # Shutdown.

    def _stop(self, error: KafkaError) -> list[Outcome]:
        self._end_leadership(error)
        return super()._stop(error)

    def close(self, *, flush: bool = True) -> None:
        """Roll back the queued entries, then close as `ChainWriter.close` does."""
        self.stop_leading()
        super().close(flush=flush)
