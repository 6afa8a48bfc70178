"""One replica of a range. A single copy of the data serves as both the Raft log and the partitions' logs.

- The leader assigns offsets, tracks producers and proposes each iteration's appends (`storage.log.sequencing`).
- Raft stores and reads entries through `write`, `entries` and `term_at` (`storage.log.replicated.numbered_chain`).
- Only `commit_to` moves high watermarks and reports durability to waiters.

Invariants:

- Truncation restores offsets, leader epochs, indexes and producer state exactly, and never removes committed
  entries.
- A rolled-back position is never reported as committed. Waiters get NOT_LEADER_OR_FOLLOWER as soon as the leader
  steps down.
- A roll is a Raft entry, so all replicas have the same segment boundaries.

This module contains no consensus logic. See docs/raft.md, "The range log as a Raft log".
"""

from __future__ import annotations

import errno
import struct
from collections import deque
from collections.abc import Callable, Collection, Sequence

from msgspec.structs import replace
from typing_extensions import Buffer

from storage.io.flusher import Outcome, notify_all_callbacks
from storage.log.partition import PartitionLog
from storage.log.replicated.closing import ClosingEntries
from storage.log.replicated.lost_positions import LostPositions
from storage.log.replicated.numbered_chain import NumberedChain
from storage.log.replicated.uncommitted import Rolled, Uncommitted, revocable
from storage.segment.format import ENTRY_HEADER_BYTES, control_entry_size
from storage.segment.layout import Appended, TransactionalBatch
from storage.segment.numbering import NORMAL, EntryLike
from storage.segment.payloads import (
    BadPayload,
    Batch,
    Content,
    ForgetSequences,
    LossTerms,
    Roll,
    TransactionEntry,
    TxnKey,
    decode,
    encode_batch,
    encode_roll,
    encode_transaction_entry,
)
from wire.errors import ErrorCode, KafkaError
from wire.records.batch import BatchHeader

Propose = Callable[[Sequence[bytes], float], int]
"""Proposes payloads to the Raft group, together and in order. Their flush may wait for the given number of ms.

Returns the first index. Raises `ProposalRejected`.
"""

Barrier = Callable[[Outcome], None]
"""Calls back when everything proposed so far is written on a majority, or with an error if this node stops leading."""

_PRODUCER_ID_AT = 43 - 16
"""The position of the producer id in a batch without its first 16 bytes. The epoch follows it."""
_PRODUCER = struct.Struct(">qh")


class ProposalRejected(Exception):
    """Raft rejected a proposal, because this node is not the leader of that term or its backlog is full."""


class RangeReplica(NumberedChain):
    """A range replica, opened by `storage.recovery.replica_recovery`. It is a follower until `begin_leading`.

    Positions ("lsn") count the bytes appended since the replica was opened. All appends of one event-loop iteration
    are proposed together and commit under the position of the last.
    """

    _propose: Propose | None = None
    _barrier: Barrier
    _hurry: Callable[[], None]
    _queue_needs_flush = False
    _roll_is_under_way: Roll | None = None
    is_held = False
    """Whether the leader rejects appends because a leadership transfer is in progress."""

    def _prepare(self) -> None:
        self._pending: deque[Uncommitted] = deque()
        """Entries that were proposed but that Raft has not passed to `write` yet."""
        self._proposed_lsn = self._written_lsn = self._committed_lsn = 0
        self._lost = LostPositions()
        self._waiting: list[tuple[int, Outcome]] = []
        self._waiting_written: list[tuple[int, Outcome]] = []
        self._waiting_replicated: list[Outcome] = []
        """Their barrier starts when the queued batches have been proposed."""
        self._closing = ClosingEntries()
        for record in self._uncommitted:
            self._count(record)
            if record.closing is not None:
                self._closing.uncommitted.append(record.closing)

    # Leading and following.

    @property
    def leads(self) -> bool:
        return self._propose is not None

    @property
    def tail_has_data(self) -> bool:
        """Whether the active segment has batches, or any are queued or proposed."""
        is_written = any(index.runs for index in self._active.indexes.values())
        return is_written or self.has_queued or bool(self._pending)

    @property
    def is_retiring(self) -> bool:
        """Whether a retire entry is proposed or written. Appends are rejected unless it is truncated."""
        roll = self._roll_is_under_way
        return self._retired_at > 0 or (roll is not None and roll.retires)

    @property
    def durable_lsn(self) -> int:
        return self._committed_lsn

    def begin_leading(
        self, term: int, propose: Propose, barrier: Barrier, flush_now: Callable[[], None]
    ) -> None:
        """Become the leader for `term`. All entries of the Raft log must already be written here.

        `flush_now` starts the flush of everything that was proposed.
        """
        self.stop_leading()
        self._roll_back_pending()
        self._term = term
        self._propose = propose
        self._barrier = barrier
        self._hurry = flush_now

    def follow(self, term: int) -> None:
        """Become a follower in `term`."""
        self.stop_leading()
        self._term = max(term, self._term)

    def hold(self) -> None:
        """Propose the queued batches and reject further appends until `resume` or the end of this leadership."""
        self._write_out()
        self.is_held = self._propose is not None

    def resume(self) -> None:
        """Accept appends again after `hold`."""
        self.is_held = False
        self._roll_if_due()

    def stop_leading(self) -> None:
        """Step down. Queued batches are rolled back; proposed ones stay until they are committed or truncated."""
        self.is_held = False
        if self._propose is None:
            return
        self._propose = None
        self._roll_is_under_way = None
        queue, self._queue = self._queue, {}
        if self._closing.take_queued() or queue:
            for log, entries in queue.items():
                for _, rest, size, base_offset, *_ in reversed(entries):
                    self._queued_bytes -= size + ENTRY_HEADER_BYTES
                    log.end_offset = base_offset
                    if _has_producer(rest):
                        revocable(log).revoke()
            self._lost.add(self._proposed_lsn, self._appended_lsn)
        self._refuse_waiting(self._not_leading())

    def _refuse_waiting(self, error: KafkaError) -> None:
        waiting = self._waiting + self._waiting_written
        self._waiting, self._waiting_written = [], []
        replicated, self._waiting_replicated = self._waiting_replicated, []
        for callback in (*(callback for _, callback in waiting), *replicated):
            self._scheduler.call_soon(callback, error)

    def _not_leading(self) -> KafkaError:
        return KafkaError(
            ErrorCode.not_leader_or_follower, f"this node does not lead the range in {self.directory}"
        )

    # Appending, as the leader.

    def append(
        self,
        partition: int,
        header: BatchHeader,
        batch: Buffer,
        *,
        txn_seq: int = 0,
        require_known_producer: bool = False,
    ) -> Appended:
        """See `SequencedRange.append`. Also raises NOT_LEADER_OR_FOLLOWER."""
        if (self._propose is None or self.is_held or self.is_retiring) and self._state == "OPEN":
            raise self._not_leading()
        appended = super().append(
            partition, header, batch, txn_seq=txn_seq, require_known_producer=require_known_producer
        )
        roll = self._roll_is_under_way
        if roll is not None and not appended.duplicate:
            return replace(appended, segment_id=roll.child_id)
        return appended

    def _write_out(self) -> None:
        """Propose all queued batches together, followed by the queued Prepare and Outcomes entries.

        The flush of transactional batches is deferred, so that their commit does not find one in progress (D2).
        """
        if not (self._queue or self._closing.has_queued) or self._propose is None or self._state != "OPEN":
            return
        records: list[Uncommitted] = []
        payloads: list[bytes] = []
        queue, self._queue = self._queue, {}
        linger_ms = 0 if self._queue_needs_flush else self.config.flush_linger_ms
        self._queue_needs_flush = False
        for log, entries in queue.items():
            for prefix, rest, size, base_offset, end_offset, txn_seq, _ in entries:
                record = Uncommitted(log, base_offset, end_offset, ENTRY_HEADER_BYTES + size)
                record.has_producer = _has_producer(rest)
                if txn_seq:
                    producer_id, epoch = _PRODUCER.unpack_from(rest, _PRODUCER_ID_AT)
                    record.transaction = (producer_id, epoch, txn_seq)
                elif not self.config.is_internal:
                    linger_ms = 0
                record.payload = encode_batch(log.partition, txn_seq, prefix, rest)
                record.after = record.lsn = self._proposed_lsn
                records.append(record)
                payloads.append(record.payload)
        if self._closing.has_queued:
            for entry in self._closing.take_queued():
                record = self._own_record(entry)
                record.after = record.lsn = self._proposed_lsn
                records.append(record)
                payloads.append(record.payload)
        records[-1].lsn = self._proposed_lsn = self._appended_lsn
        self._submit(records, payloads, linger_ms)
        if self._waiting_replicated:
            self._start_barrier(self._appended_lsn)

    def _submit(self, records: list[Uncommitted], payloads: list[bytes], linger_ms: float) -> None:
        assert self._propose is not None
        self._pending.extend(records)
        try:
            first = self._propose(payloads, linger_ms)
        except ProposalRejected:
            for _ in records:
                self._roll_back_last()
            self._fail_lost_waiters()
            return
        for record in records:
            record.index = first
            first += 1

    def when_written(self, callback: Outcome) -> None:
        """Call back when all appends so far are in this node's log. A leader change can still lose them."""
        if self._propose is None:
            self._scheduler.call_soon(callback, self._not_leading())
        elif self._appended_lsn > self._written_lsn:
            self._waiting_written.append((self._appended_lsn, callback))
        elif self.is_behind:
            self.when_caught_up([callback])
        else:
            self._scheduler.call_soon(callback, None)

    def was_rolled_back(self, lsn: int) -> bool:
        return lsn in self._lost

    def when_replicated(self, callback: Outcome) -> None:
        """Call back when a majority has written everything appended so far and has confirmed this leader.

        No flush is awaited. The callback gets NOT_LEADER_OR_FOLLOWER if the leadership ends first.
        """
        if self._propose is None:
            self._scheduler.call_soon(callback, self._not_leading())
            return
        self._waiting_replicated.append(callback)
        if not self._queue and not self._closing.has_queued:
            self._start_barrier(0)

    def _start_barrier(self, proposed_lsn: int) -> None:
        callbacks, self._waiting_replicated = self._waiting_replicated, []

        def done(error: Exception | None) -> None:
            notify_all_callbacks(self._scheduler, callbacks, None if error is None else self._not_leading())

        if proposed_lsn in self._lost:
            self._scheduler.call_soon(done, self._not_leading())
        else:
            self._barrier(done)

    def uncommitted_batches(
        self, key: tuple[int, int, int]
    ) -> tuple[list[tuple[int, int, int, int]], int | None]:
        """Find a transaction's batches that are written here but not committed.

        Returns:
            (partition, segment id, first offset, last offset) of each, and a position for `when_durable` that covers
            them all, or None if there are none.
        """
        batches: list[tuple[int, int, int, int]] = []
        lsn = None
        for record in self._uncommitted:
            if record.transaction == key and record.log is not None and record.segment is not None:
                batches.append(
                    (
                        record.log.partition,
                        record.segment.segment_id,
                        record.base_offset,
                        record.end_offset - 1,
                    )
                )
                # Only the last record of a proposal has its own position; one byte past its start stands for it.
                lsn = record.after + 1
        return batches, lsn

    def when_durable(self, lsn: int, callback: Outcome) -> None:
        """Call back when everything up to `lsn` is committed, or with an error if this leader cannot confirm that."""
        if self.when_committed(lsn, callback):
            self.request_flush()

    def when_committed(self, lsn: int, callback: Outcome) -> bool:
        """Like `when_durable`, but leave the flush to the linger time. Returns whether the callback has to wait."""
        if lsn in self._lost:
            self._scheduler.call_soon(callback, self._not_leading())
        elif lsn <= self._committed_lsn:
            self._scheduler.call_soon(callback, None)
        elif self._propose is None:
            self._scheduler.call_soon(callback, self._not_leading())
        else:
            self._waiting.append((lsn, callback))
            return True
        return False

    def when_all_committed(self, callback: Outcome) -> None:
        """Call back when all appends so far are committed, or with an error if they are lost or leadership ends."""
        self._write_out()
        records = self._pending or self._uncommitted
        self.when_durable(records[-1].lsn if records else 0, callback)

    def request_flush(self) -> None:
        """Have all replicas flush all appends so far, without waiting for the linger time."""
        if self._queue or self._closing.has_queued:
            self._queue_needs_flush = True
        elif self._propose is not None:
            self._hurry()

    def retire(self) -> bool:
        """Propose a retire entry, after which other ranges take over the partitions. Returns False as `roll` does."""
        return self.roll(retires=True)

    def roll(self, *, retires: bool = False) -> bool:
        """Propose a roll entry, which starts a new segment at the same index on all replicas.

        Returns False if this node is not the leader, is held, is already rolling or retiring, or the log is not
        open.
        """
        if self._propose is None or self.is_held or self._roll_is_under_way is not None:
            return False
        if self._state != "OPEN" or self.is_retiring:
            return False
        self._write_out()
        if self._propose is None:
            return False
        roll = Roll(self._hooks.allocate_segment_id(), self._scheduler.now_ms(), retires)
        record = Uncommitted(None, 0, 0, control_entry_size(encode_roll(roll)))
        record.payload = encode_roll(roll)
        record.roll = Rolled(*self._footer_state())
        self._queued_bytes += record.size
        self._count(record)
        self._roll_is_under_way = roll
        self._submit([record], [record.payload], 0)
        return True

    def _count(self, record: Uncommitted) -> None:
        record.after = self._appended_lsn
        self._appended_lsn += record.size
        record.lsn = self._proposed_lsn = self._appended_lsn

    # Transactions. The methods that append raise KafkaError: NOT_LEADER_OR_FOLLOWER if this node does not lead, is
    # held or is retiring, or KAFKA_STORAGE_ERROR. They return a position for `when_durable`.

    def prepare(self, keys: Collection[TxnKey], loss_terms: LossTerms) -> int:
        """Append a Prepare entry and have it flushed. Once it is committed, `transactions` has the vote."""
        self._before_closing(bool(keys), needs_flush=True)
        self._closing.queue_prepare(keys, loss_terms)
        return self._appended_lsn

    def resolve(self, committed: Collection[TxnKey], aborted: Collection[TxnKey]) -> int:
        """Append an Outcomes entry. It is flushed at once only if it has an abort, for which readers are waiting."""
        self._before_closing(bool(committed or aborted), needs_flush=bool(aborted))
        self._closing.queue_outcomes(committed, committed=True)
        self._closing.queue_outcomes(aborted, committed=False)
        return self._appended_lsn

    def _before_closing(self, has_keys: bool, *, needs_flush: bool) -> None:
        self._check_appendable()
        if not has_keys:
            return
        if not self._queue and not self._closing.has_queued:
            self._scheduler.call_soon(self._write_out)
        self._queue_needs_flush |= needs_flush
        self._appended_lsn += 1  # The entry's size is not known yet, and positions only have to grow.

    def _check_appendable(self) -> None:
        if self._state != "OPEN":
            raise self._refusal()
        if self._propose is None or self.is_held or self.is_retiring:
            raise self._not_leading()

    def forget_sequences(self, producer_id: int, txn_seq: int) -> int:
        """Drop a producer's sequence numbers, because its transactions up to `txn_seq` may have lost batches.

        The call may be delayed or repeated, so a partition keeps them if the producer has written to it since.
        Otherwise a retry of that write would be accepted as new. The leader must have committed in its term, so that
        any uncommitted batch is such a later write.
        """
        self._check_appendable()
        self._write_out()
        self._check_appendable()
        partitions = []
        for log in self._partitions:
            state = log.producers.states.get(producer_id)
            if state is not None and (last := state.batches[-1][-1]) < log.high_watermark:
                batch = self.batch_at(log.partition, last) if last >= log.log_start_offset else None
                if batch is None or batch.txn_seq <= txn_seq:
                    partitions.append(log.partition)
        if partitions:
            record = self._own_record(ForgetSequences(producer_id, partitions))
            self._count(record)
            self._submit([record], [record.payload], 0)
        return self._appended_lsn

    def is_closed(self, key: TxnKey) -> bool:
        """Return whether the transaction is prepared, or a Prepare or Outcomes entry for it awaits its commit."""
        return self.transactions.is_prepared(key) or key in self._closing

    def show_committed(self, key: TxnKey) -> None:
        """Let readers see a transaction that is known to be committed, before its Outcomes entry is."""
        partitions = self.transactions.show_committed(key)
        if partitions and self._hooks.on_progress is not None:
            self._hooks.on_progress(partitions)

    def _own_record(self, entry: TransactionEntry) -> Uncommitted:
        payload = encode_transaction_entry(entry)
        record = self._transaction_record(entry, payload)
        record.payload = payload
        self._queued_bytes += record.size
        return record

    def _transaction_record(self, entry: TransactionEntry, payload: bytes) -> Uncommitted:
        record = Uncommitted(None, 0, 0, control_entry_size(payload))
        record.take_effect(entry, self._partitions)
        if record.closing is not None:
            self._closing.uncommitted.append(record.closing)
        return record

    def _notify_transactions(self) -> None:
        begun, resolved, released = self.transactions.take_changes()
        if self._hooks.on_transactions is not None:
            self._hooks.on_transactions(begun, resolved)
        if released and self._hooks.on_progress is not None:
            self._hooks.on_progress(dict.fromkeys(released))

    # The Raft log.

    def write(self, truncate_from: int | None, entries: Sequence[EntryLike]) -> None:
        """Truncate the log from `truncate_from`, if given, then append `entries`. Truncation blocks on disk I/O.

        Raises OSError, which also fails the replica.
        """
        if self._state != "OPEN":
            raise OSError(errno.EIO, f"the log in {self.directory} is {self._state.lower()}")
        try:
            if truncate_from is not None or any(entry.term != self._term for entry in entries):
                # Another node is or will be the leader.
                self.stop_leading()
            if truncate_from is not None:
                self._roll_back_pending()
                self._truncate(truncate_from)
                self._fail_lost_waiters()
            self._write_entries([(entry, *self._record_for(entry)) for entry in entries])
        except BadPayload as error:
            failure = OSError(errno.EBADMSG, str(error))
            self.fail(failure)
            raise failure from error
        except OSError as error:
            self.fail(error)
            raise
        self._notify_written()
        if not self._queue and not self._pending:
            self._capture_if_due()
        self._roll_if_due()

    def _notify_written(self) -> None:
        if self._uncommitted:
            self._written_lsn = self._uncommitted[-1].lsn
        written = [callback for lsn, callback in self._waiting_written if lsn <= self._written_lsn]
        if written:
            self._waiting_written = [one for one in self._waiting_written if one[0] > self._written_lsn]
            if self.is_behind:
                self.when_caught_up(written)
            else:
                for callback in written:
                    self._scheduler.call_soon(callback, None)

    def _roll_if_due(self) -> None:
        segment = self._active
        if segment.end >= self._roll_at or segment.runs >= self.config.max_index_entries:
            self.roll()

    def _record_for(self, entry: EntryLike) -> tuple[Uncommitted, Content | None]:
        """Return an entry's undo record and decoded content. This leader's own entries already have a record."""
        pending = self._pending
        if pending and pending[0].index == entry.index and pending[0].payload is entry.payload:
            record = pending.popleft()
            self._queued_bytes -= record.size
            record.payload = b""
            own = record.closing or decode(entry.payload, entry.term, check=False)
            if isinstance(own, Roll):
                self._roll_is_under_way = None
            return record, own
        if pending and pending[0].index <= entry.index:
            # Another leader's entry has taken that index.
            self._roll_back_pending()
            self._fail_lost_waiters()
        if entry.kind != NORMAL:
            record = Uncommitted(None, 0, 0, control_entry_size(entry.payload))
            self._count(record)
            return record, None
        content = decode(entry.payload, entry.term)
        if isinstance(content, Roll):
            record = Uncommitted(None, 0, 0, control_entry_size(entry.payload))
            record.roll = Rolled(*self._footer_state())
        elif isinstance(content, Batch):
            record = self._follow(content)
        else:
            record = self._transaction_record(content, entry.payload)
        self._count(record)
        return record, content

    def _follow(self, batch: Batch) -> Uncommitted:
        """Apply a batch from the leader to the partition's end offset and producer state."""
        header = batch.header
        if not self.first <= batch.partition <= self.last:
            raise BadPayload(f"a batch of partition {batch.partition} in {self.first}..{self.last}")
        log = self._partitions[batch.partition - self.first]
        if header.base_offset != log.end_offset:
            raise BadPayload(
                f"partition {batch.partition} ends at {log.end_offset}, the batch begins at {header.base_offset}"
            )
        record = Uncommitted(
            log, header.base_offset, header.last_offset + 1, ENTRY_HEADER_BYTES + header.size_bytes
        )
        if header.producer_id >= 0:
            record.has_producer = True
            log.producers.update(header, header.base_offset, self._scheduler.now_ms())
        if batch.txn_seq:
            record.transaction = (header.producer_id, header.producer_epoch, batch.txn_seq)
        log.end_offset = record.end_offset
        return record

    # Rollback.

    def _roll_back_pending(self) -> None:
        while self._pending:
            self._roll_back_last()

    def _roll_back_last(self) -> None:
        record = self._pending.pop()
        self._queued_bytes -= record.size
        if record.roll is not None:
            self._roll_is_under_way = None
        record.roll_back()
        self._entry_rolled_back(record)

    def _entry_rolled_back(self, record: Uncommitted) -> None:
        self._lost.add(record.after, self._appended_lsn)
        if record.closing is not None:
            self._closing.uncommitted.pop()

    def _fail_lost_waiters(self) -> None:
        """Fail the waiters whose positions were rolled back."""
        lost = [callback for lsn, callback in self._waiting + self._waiting_written if lsn in self._lost]
        self._waiting = [one for one in self._waiting if one[0] not in self._lost]
        self._waiting_written = [one for one in self._waiting_written if one[0] not in self._lost]
        for callback in lost:
            self._scheduler.call_soon(callback, self._not_leading())

    # Committing.

    def commit_to(self, index: int) -> None:
        """Commit all entries up to `index`. They must be written on this node but need not be durable here."""
        if index <= self._commit_index:
            return
        self._commit_index = index
        moved: dict[PartitionLog, int] = {}
        transactional: list[TransactionalBatch] = []
        records = self._uncommitted
        while records and records[0].index <= index:
            record = records.popleft()
            record.commit(self.transactions)
            self._committed_lsn = record.lsn
            if record.log is not None:
                moved[record.log] = record.end_offset
                if record.transaction is not None:
                    place = record.log.partition, record.base_offset, record.end_offset - 1
                    transactional.append(TransactionalBatch(*place, record.transaction))
            elif record.closing is not None:
                self._closing.uncommitted.popleft()
            elif record.roll is not None:
                self._roll_committed(record.roll)
        self._write_checkpoint()
        self._seal_next()
        if transactional and self._hooks.on_transactional is not None:
            self._hooks.on_transactional(transactional)
        if self.transactions.has_changes:
            self._notify_transactions()
        self._notify_progress(moved)
        if self._waiting:
            lsn = self._committed_lsn
            reached = [callback for wanted, callback in self._waiting if wanted <= lsn]
            self._waiting = [waiter for waiter in self._waiting if waiter[0] > lsn]
            notify_all_callbacks(self._scheduler, reached, None)

    # Shutdown.

    @property
    def would_miss_close_checkpoint(self) -> bool:
        """Whether uncommitted entries would keep `close` from writing a checkpoint that the next start needs."""
        return self._wants_close_checkpoint() and not self._may_checkpoint()

    def _may_checkpoint(self) -> bool:
        return not self._uncommitted and not self._pending

    def _drop_queued(self, error: KafkaError) -> None:
        super()._drop_queued(error)
        self._propose = None
        self._queue = {}
        self._closing.take_queued()
        self._refuse_waiting(error)

    def close(self) -> None:
        """Roll back the queued batches, then close as `RangeChain.close` does."""
        self.stop_leading()
        super().close()


def _has_producer(rest: bytes | memoryview) -> bool:
    return not rest[_PRODUCER_ID_AT] & 0x80
