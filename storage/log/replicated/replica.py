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
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from itertools import repeat
from operator import contains
from typing import Final, Protocol

from typing_extensions import Buffer

from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.io.flusher import Outcome, notify_all_callbacks
from storage.log.range_reader import RangeReader
from storage.log.replicated.append_queue import AppendQueue
from storage.log.replicated.chain_writer import ChainWriter, State
from storage.log.replicated.commit_waiters import CommitWaiters
from storage.log.replicated.range_chain import Recovered
from storage.log.replicated.uncommitted import Uncommitted
from storage.segment.entry_framing import ASSIGNED_BYTES
from storage.segment.format import (
    ENTRY_HEADER_BYTES,
    MEMBERS_FLAG,
    NOOP_FLAG,
    ROLL_FLAG,
    TRANSACTION_FLAG,
)
from storage.segment.layout import (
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
)
from storage.segment.segment_file import Segment
from wire.errors import ErrorCode, KafkaError
from wire.records.batch import LOG_OVERHEAD, BatchHeader, pack_assigned

_FLAG_OF: Final = {NOOP: NOOP_FLAG, MEMBERSHIP: MEMBERS_FLAG}
CLOSING_ITEM_BYTES: Final = 96
"""At least what one transaction or one loss term adds to the log, even in an entry of its own."""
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


class RangeReplica(RangeReader):
    """A range replica, opened by `storage.recovery.replica_recovery`. It is a follower until `begin_leading`.

    It decides what is appended, proposed and committed, and leaves the rest to its parts:

    - `chain` knows the segments, and finds entries by Raft index.
    - `writer` writes, rolls, truncates and flushes the files.
    - `transactions` tracks the unresolved transactions of the committed log.
    - An `AppendQueue` collects the next proposal, and `CommitWaiters` knows who waits for which commit.

    Positions ("lsn") count the appends since the replica was opened. All appends of one event-loop iteration are
    proposed together and commit under the position of the last.
    """

    def __init__(self, disk: Disk, scheduler: Scheduler, hooks: RangeHooks, recovered: Recovered) -> None:
        identity = recovered.identity
        super().__init__(identity.first, identity.last, recovered.config, recovered.partitions)
        self.directory = identity.directory
        self.writer = ChainWriter(disk, scheduler, hooks, recovered, self._on_durable, self._end_leadership)
        self.chain = self.writer.chain
        self.transactions = self.writer.transactions
        self._scheduler = scheduler
        self._hooks = hooks
        self.term = 0
        """Written into every batch as its leader epoch."""
        self.leads = False
        self.is_held = False
        """Whether the leader rejects appends because a leadership transfer is in progress."""
        self.has_committed_in_term = False
        """Whether this leader has committed in its term. Its high watermarks then cover those of earlier leaders."""
        self._leader: Leader | None = None
        self._queue = AppendQueue()
        for lsn, record in enumerate(self.writer.uncommitted, 1):
            record.lsn = lsn
        self.appended_lsn = self._written_lsn = len(self.writer.uncommitted)
        """The position after everything appended so far. It is ahead of `_written_lsn` while something is queued."""
        self.durable_lsn = 0
        """The position up to which the log is committed."""
        self._commits = CommitWaiters()
        self._waiting_written: list[Outcome] = []
        self._waiting_replicated: list[Outcome] = []
        """These two wait for the queued entries to be written."""
        self._barriers_in_flight = 0
        self._is_deferred = False
        """Whether the queue waits for a barrier to end, and no `_write_out` is scheduled."""

    @property
    def state(self) -> State:
        return self.writer.state

    @property
    def failure(self) -> KafkaError | None:
        """The error that failed the log, or None."""
        return self.writer.failure

    @property
    def segments(self) -> tuple[Segment, ...]:
        """The segments in log order, ending with the active one."""
        return tuple(self.chain.segments)

    @property
    def active(self) -> Segment:
        return self.chain.active

    @property
    def first_index(self) -> int:
        """The index of the first entry that can be read by Raft index."""
        return self.chain.first_index

    @property
    def last_index(self) -> int:
        return self.chain.last_index

    @property
    def commit_index(self) -> int:
        return self.chain.commit_index

    @property
    def tail_has_data(self) -> bool:
        """Whether the active segment has batches, or any are queued."""
        return bool(self._queue.batches) or any(index.runs for index in self.chain.active.indexes.values())

    @property
    def is_retired(self) -> bool:
        """Whether the retire entry is committed, so that other ranges take over the partitions permanently."""
        return self.chain.is_retired

    @property
    def is_retiring(self) -> bool:
        """Whether the log has a retire entry. Appends are rejected unless it is truncated."""
        return self.chain.retired_at > 0

    def reconfigure(self, config: LogConfig) -> None:
        """Apply new limits to subsequent appends and rolls."""
        self.config = config
        self.writer.reconfigure(config)

    def check_readable(self) -> None:
        if self.writer.state == "CLOSED":
            raise self.writer.refusal()

    # Leading and following.

    def begin_leading(self, term: int, leader: Leader) -> None:
        """Become the leader for `term`. All entries of the Raft log must already be written here."""
        self.stop_leading()
        self.term, self._leader, self.leads = term, leader, True
        self.has_committed_in_term = self.chain.term_at(self.chain.commit_index) == term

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
            for callback in self._commits.take_up_to(self.appended_lsn):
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
        if not self.leads or self.is_held or self.chain.retired_at:
            raise self._not_appendable()
        log = self._by_number.get(partition) or self.partition(partition)
        size = header.size_bytes
        if size > self.config.max_batch_bytes:
            raise KafkaError(
                ErrorCode.message_too_large,
                f"a batch of {size} bytes is above the limit of {self.config.max_batch_bytes}",
            )
        queue, lsn = self._queue, self.appended_lsn
        if not queue.batches:
            queue.now_ms = self._scheduler.now_ms()
        if header.producer_id >= 0:
            duplicate = log.producers.check(header, queue.now_ms, require_known_producer)
            if duplicate is not None:
                is_committed = duplicate.last_offset < log.high_watermark
                return Appended(*duplicate, self.durable_lsn if is_committed else lsn, True)
        segment, queued_bytes = self.chain.active, queue.size_bytes + ENTRY_HEADER_BYTES + size
        if segment.end + queued_bytes > segment.allocated:
            self.writer.reserve(queued_bytes)
        record = Uncommitted.of_batch(log, header, batch, txn_seq, self._written_lsn, queue.now_ms)
        queue.batches.append(record)
        queue.size_bytes = queued_bytes
        if lsn == self._written_lsn:
            self._scheduler.call_soon(self._write_out)
        elif self._is_deferred and queued_bytes > MAX_DEFERRED_BYTES:
            self._end_deferral()
        self.appended_lsn = lsn = lsn + 1
        return Appended(record.base_offset, record.end_offset - 1, lsn, False)

    def prepare(self, keys: Collection[TxnKey], loss_terms: LossTerms) -> int:
        """Append a Prepare entry, have it flushed and return its position. Once committed, it holds the vote."""
        self._before_closing(len(keys) and len(keys) + len(loss_terms), needs_flush=True)
        self._queue.add_prepare(keys, loss_terms)
        return self.appended_lsn

    def resolve(self, committed: Collection[TxnKey], aborted: Collection[TxnKey]) -> int:
        """Append an Outcomes entry and return its position. An abort is flushed at once, as readers wait for it."""
        self._before_closing(len(committed) + len(aborted), needs_flush=bool(aborted))
        self._queue.add_outcomes(committed, aborted)
        return self.appended_lsn

    def _before_closing(self, items: int, *, needs_flush: bool) -> None:
        if not self.leads or self.is_held or self.chain.retired_at:
            raise self._not_appendable()
        if items:
            # Without space the write would fail the replica, and its readers with it. The coordinator asks again.
            queued_bytes = self._queue.size_bytes + items * CLOSING_ITEM_BYTES
            if self.chain.active.end + queued_bytes > self.chain.active.allocated:
                self.writer.reserve(queued_bytes, is_internal=True)
            self._queue.size_bytes = queued_bytes
            if self.appended_lsn == self._written_lsn:
                self._scheduler.call_soon(self._write_out)
            self.appended_lsn += 1
            self._queue.needs_flush |= needs_flush
            if needs_flush and self._is_deferred:
                self._end_deferral()

    def _not_appendable(self) -> KafkaError:
        return self._not_leading() if self.writer.state == "OPEN" else self.writer.refusal()

    def is_closed(self, key: TxnKey) -> bool:
        """Return whether the transaction is prepared, or a Prepare or Outcomes entry for it awaits its commit."""
        return (
            key in self._queue.closed
            or any(map(contains, self.writer.closed, repeat(key)))
            or self.transactions.is_prepared(key)
        )

    def show_committed(self, keys: Iterable[TxnKey]) -> None:
        """Let readers see transactions that are known to be committed, before their Outcomes entry is."""
        partitions = self.transactions.show_committed(keys)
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
            and not (self._queue.needs_flush or self._waiting_written)
            and self._queue.size_bytes <= MAX_DEFERRED_BYTES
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
            if self.writer.is_behind:
                self.writer.when_caught_up(callbacks)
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
        flush = self._queue.needs_flush
        if not self._submit(self._queue.entries(self._written_lsn), flush):
            self._roll_back_queue(self._not_leading())
            return
        if flush:
            self.writer.flusher.wrote_for_flush(self.writer.written_bytes)
        else:
            self.writer.flusher.wrote(self.writer.written_bytes)
            if self._leader is not None and self._leader.is_alone:
                self.writer.flusher.linger()
        if self.chain.active.end >= self.writer.check_at:
            self._check_limits()

    def _submit(self, entries: list[Uncommitted], flush: bool) -> bool:
        """Propose and write entries that end at `appended_lsn`. Returns False if Raft refused or the log failed."""
        leader = self._leader
        assert leader is not None
        if not leader.append_alone(len(entries)):
            linger_ms = 0 if flush else self.config.flush_linger_ms
            if not leader.propose(self._payloads(entries), linger_ms):
                return False
        entries[-1].lsn = self._written_lsn = self.appended_lsn
        self._queue = AppendQueue()
        try:
            self.writer.write(entries, self.term)
        except OSError as error:
            self.fail(error)
            return False
        return True

    def _payloads(self, entries: list[Uncommitted]) -> list[bytes]:
        """Encode entries for the other replicas."""
        payloads = []
        for record in entries:
            if record.log is None:
                payloads.append(bytes(record.data))
                continue
            batch, txn_seq = memoryview(record.data), record.transaction[2] if record.transaction else 0
            head = pack_assigned(record.base_offset, len(batch) - LOG_OVERHEAD, self.term)
            payloads.append(encode_batch(record.log.partition, txn_seq, head, batch[ASSIGNED_BYTES:]))
        return payloads

    def _roll_back_queue(self, error: KafkaError) -> None:
        """Discard the entries that are not written, and give `error` to those who wait for them."""
        self._queue.roll_back()
        self._queue = AppendQueue()
        callbacks = self._waiting_written + self._waiting_replicated
        self._waiting_written, self._waiting_replicated = [], []
        if self.appended_lsn > self._written_lsn:
            callbacks += self._commits.roll_back(self._written_lsn, self.appended_lsn)
            self._written_lsn = self.appended_lsn
        for callback in callbacks:
            self._scheduler.call_soon(callback, error)

    def _check_limits(self) -> None:
        """Capture a checkpoint and roll if they are due, and work out when to look again."""
        if not self._queue.batches and self.writer.state == "OPEN":
            self.writer.capture_if_due()
        if self.writer.is_roll_due() and not self._queue.batches:
            self.roll()

    def retire(self) -> bool:
        """Append a retire entry, after which other ranges take over the partitions. Returns False as `roll` does."""
        return self.roll(retires=True)

    def roll(self, *, retires: bool = False) -> bool:
        """Append a roll entry, which starts a new segment at the same index on all replicas.

        Returns False if the log takes no appends, Raft refuses the entry, or there is no space or file descriptor for
        the segment.
        """
        parent = self.chain.active
        self._write_queue()
        if not self.leads or self.is_held or self.chain.retired_at:
            return False
        if self.chain.active is not parent and not retires:
            return True  # The queued batches have filled the segment.
        roll = Roll(self._hooks.allocate_segment_id(), self._scheduler.now_ms(), retires)
        try:
            return self.writer.begin_roll(roll, self.term, partial(self._submit_roll, roll))
        except OSError as error:
            self.fail(error)
            return False

    def _submit_roll(self, roll: Roll) -> bool:
        self.appended_lsn += 1
        is_written = self._submit([Uncommitted.of_control(ROLL_FLAG, encode_roll(roll))], True)
        self.appended_lsn = self._written_lsn
        return is_written

    # Waiting. A callback gets NOT_LEADER_OR_FOLLOWER if the leadership ends first.

    def when_written(self, callback: Outcome) -> None:
        """Call back when all appends so far are in this node's page cache. A leader change can still lose them."""
        if not self.leads:
            self._scheduler.call_soon(callback, self._not_appendable())
        elif self.appended_lsn > self._written_lsn:
            self._waiting_written.append(callback)
            if self._is_deferred:
                self._end_deferral()
        elif self.writer.is_behind:
            self.writer.when_caught_up([callback])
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
        if lsn <= self._commits.lost.highest and lsn in self._commits.lost:
            self._scheduler.call_soon(callback, self._not_leading())
        elif lsn <= self.durable_lsn:
            self._scheduler.call_soon(callback, None)
        elif not self.leads:
            self._scheduler.call_soon(callback, self._not_appendable())
        else:
            self._commits.waiting.setdefault(lsn, []).append(callback)
            return True
        return False

    def when_all_committed(self, callback: Outcome) -> None:
        """Call back when all appends so far that were not rolled back are committed."""
        self._write_queue()
        self.when_durable(self.writer.uncommitted[-1].lsn if self.writer.uncommitted else 0, callback)

    def request_flush(self) -> None:
        """Have all replicas flush all appends so far, without waiting for the linger time."""
        if self.appended_lsn > self._written_lsn:
            self._queue.needs_flush = True
            if self._is_deferred:
                self._end_deferral()
        elif self._leader is not None:
            self.writer.flusher.request(self.writer.written_bytes)
            self._leader.flush_now()

    def was_rolled_back(self, lsn: int) -> bool:
        """Whether the append at this position was removed again, because Raft refused or truncated it."""
        return lsn in self._commits.lost

    # The entries that Raft appends: those of other leaders, no-ops and membership changes.

    def write(self, truncate_from: int | None, entries: Sequence[EntryLike]) -> None:
        """Truncate the log from `truncate_from`, if given, then append `entries`. Truncation blocks on disk I/O.

        Raises OSError, which also fails the replica.
        """
        if self.writer.state != "OPEN":
            raise OSError(errno.EIO, f"the log in {self.directory} is {self.writer.state.lower()}")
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
        self.writer.flusher.wrote(self.writer.written_bytes)
        if self.chain.active.end >= self.writer.check_at:
            self._check_limits()

    def _roll_back_from(self, index: int) -> None:
        self.writer.truncate(index)
        kept = self.writer.uncommitted
        self._commits.lost.add(kept[-1].lsn if kept else self.durable_lsn, self.appended_lsn)

    def _write_received(self, entries: Sequence[EntryLike]) -> None:
        if entries[0].index != self.chain.last_index + 1:
            raise AssertionError(f"entry {entries[0].index} after {self.chain.last_index}")
        # A membership entry overtakes what its leader has queued, so it must not count as a later position.
        step = int(self.appended_lsn == self._written_lsn)
        lsn, term, now_ms = self._written_lsn, entries[0].term, self._scheduler.now_ms()
        unwritten: list[Uncommitted] = []
        for entry in entries:
            lsn += step
            if entry.term != term:
                if unwritten:
                    self.writer.write(unwritten, term)
                unwritten, term = [], entry.term
            payload = entry.payload
            content = decode(payload, term) if entry.kind == NORMAL else None
            if isinstance(content, Batch):
                header, log = content.header, self._by_number.get(content.partition)
                if log is None or header.base_offset != log.end_offset:
                    raise self._misplaced(content)
                unwritten.append(
                    Uncommitted.of_batch(log, header, content.data, content.txn_seq, lsn, now_ms)
                )
            elif content is None:
                unwritten.append(Uncommitted.of_control(_FLAG_OF[entry.kind], payload, lsn))
            elif isinstance(content, Roll):
                if unwritten:
                    self.writer.write(unwritten, term)
                unwritten = []
                self.writer.follow_roll(Uncommitted.of_control(ROLL_FLAG, payload, lsn), content, term)
            else:
                unwritten.append(Uncommitted.of_control(TRANSACTION_FLAG, payload, lsn, content))
        if unwritten:
            self.writer.write(unwritten, term)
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

    def _on_durable(self, index: int) -> None:
        if self._leader is not None and self._leader.commit_alone(index):
            self.commit_to(index)

    def commit_to(self, index: int) -> None:
        """Commit all entries up to `index`. They must be written on this node but need not be durable here."""
        if index <= self.chain.commit_index:
            return
        lsn, moved = self.writer.commit_to(index)
        if lsn is not None:
            self.durable_lsn = lsn
        if self.leads and not self.has_committed_in_term:
            self.has_committed_in_term = self.chain.term_at(index) == self.term
            if self.has_committed_in_term and self._hooks.on_committed_in_term is not None:
                self._hooks.on_committed_in_term()
        if moved and self._hooks.on_progress is not None:
            self._hooks.on_progress(moved)
        if self._commits.waiting:
            notify_all_callbacks(self._scheduler, self._commits.take_up_to(self.durable_lsn), None)

    # Failure and shutdown.

    def fail(self, error: OSError) -> None:
        """Fail the log permanently after a write or flush error."""
        self.writer.fail(error)

    def close(self, *, flush: bool = True) -> None:
        """Roll back the queued entries, then close as `ChainWriter.close` does."""
        self.stop_leading()
        self.writer.close(flush=flush)
