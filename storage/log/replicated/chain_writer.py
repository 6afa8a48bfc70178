"""Writes, rolls, truncates, flushes and closes the segment files of a range.

Invariants:

- Entries are written in order, with consecutive indexes.
- Truncating a conflicting tail also removes the segments that it started, and is durable before anything is written
  in its place.
- One flush round runs at a time and completes only when all of its files are durable.
- An entry's durable watermark covers only data that is both durable and committed. Uncommitted data may be
  truncated, and a watermark beyond it would make recovery mistake the remains for damage.
- `LogEnds` has the end of a write before anyone is told that it is written.
- A failed write or flush is final (T4): the log rejects appends, but reads below the high watermarks still work.

Everything runs on one thread. Callbacks are never run by the call that registers them, and must not raise.
"""

from __future__ import annotations

import contextlib
import errno
import math
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from operator import attrgetter
from typing import Final, Literal

from typing_extensions import Buffer

from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.io.disk_guard import NO_SPACE
from storage.io.flusher import GroupFlusher, Outcome, notify_all_callbacks
from storage.log import checkpoint
from storage.log.flush_round import FlushRound
from storage.log.replicated.range_chain import RangeChain, Recovered
from storage.log.replicated.uncommitted import Rolled, Uncommitted
from storage.log.sealer import Sealer
from storage.log.transactions import RangeTransactions
from storage.segment.entry_framing import JOIN_BELOW_BYTES, EntryFramer
from storage.segment.format import (
    ENTRY_HEADER_BYTES,
    GUARDED_BYTES,
    HEADER_BLOCK_BYTES,
    MEMBERS_FLAG,
    encode_control_entry,
)
from storage.segment.layout import MAX_SEGMENT_BYTES, LogConfig, RangeHooks
from storage.segment.log_ends import DURABLE, WRITTEN, LogEnds, log_position
from storage.segment.numbering import NORMAL, EntryLike
from storage.segment.payloads import Roll, is_batch
from storage.segment.segment_file import Segment
from wire.errors import ErrorCode, KafkaError

State = Literal["OPEN", "FAILED", "CLOSED"]

LINGERING_BYTES: Final = 192 << 10
"""A large transaction is flushed in pieces of this size while it is written, so its commit has little left to
flush.
"""
QUICK_FLUSH_MS: Final = 2
SLOW_FLUSHES: Final = 8
"""Early flushing stops after this many consecutive slow flushes.

A commit must wait for an early flush in flight before it starts its own, which on a slow device costs more than it
saves.
"""
_PAYLOAD: Final = attrgetter("payload")
RETRY_FRACTION: Final = 8
"""A roll that could not create its file is retried after another 1/RETRY_FRACTION of a segment is appended."""


class ChainWriter:
    """The files of a range. `RangeReplica` decides what is written and what is committed.

    Args:
        on_durable: Called when a flush has made the entries up to this index durable on this node.
        on_stop: Called first when the log fails or is closed.
    """

    def __init__(
        self,
        disk: Disk,
        scheduler: Scheduler,
        hooks: RangeHooks,
        recovered: Recovered,
        on_durable: Callable[[int], None],
        on_stop: Callable[[KafkaError], None],
    ) -> None:
        self.chain = RangeChain(recovered)
        self.config = recovered.config
        self.directory = recovered.identity.directory
        self._on_durable = on_durable
        self._on_stop = on_stop
        self.transactions = recovered.transactions or RangeTransactions(
            {log.partition: log.transactions for log in self.chain.partitions}
        )
        """The unresolved transactions of the committed log."""
        self.flush_ms = 0.0
        """The exponentially smoothed flush duration."""
        self._disk = disk
        self._scheduler = scheduler
        self._hooks = hooks
        self.state: State = "OPEN"
        self.failure: KafkaError | None = None
        """The error that failed the log."""
        self._framer = EntryFramer()
        self.uncommitted = deque(recovered.uncommitted)
        """Written entries above the commit index, in order."""
        self.closed = deque(one.closing.named() for one in self.uncommitted if one.closing is not None)
        """For each Prepare and Outcomes entry among them, the transactions that it names."""
        self._rolled = deque(recovered.rolled)
        self.unsealed = [segment for segment in self.chain.segments if segment.state != "SEALED"]
        """The active segment and those being sealed."""
        self.written_bytes = 0
        """The flusher's position: the bytes written since the replica was opened, plus one for each truncation."""
        self.flusher = GroupFlusher(scheduler, self, self.config.flush_linger_ms)
        self.flusher.lingering_bytes = LINGERING_BYTES
        self._round: FlushRound | None = None
        self._round_index = self._written_index = self.chain.last_index
        """The last entry that the running flush round covers, and the last entry of the log."""
        self._flush_began_ms = 0.0
        self._slow_flushes = 0
        self._folder_is_new = False
        """Whether the directory has a new segment whose name may not be durable."""
        self._gone: list[Segment] = []
        """Removed segments whose files stay open until the flush in flight ends."""
        self._sealer = Sealer(disk, scheduler, self._on_sealed, self.fail)
        self._checkpointer = checkpoint.Checkpointer(disk)
        self._follow_active()
        self._ends = (hooks.ends or LogEnds()).words
        self._ends[WRITTEN] = self._ends[DURABLE] = self._round_end = self._end
        self._write_waiters: list[Outcome] | None = None
        """Those who wait for the last write that went to a thread, or None once that has ended."""
        self._captured_index = 0
        if self._rolled and self._rolled[0].committed:
            scheduler.call_soon(self._resume_rolls)

    def _resume_rolls(self) -> None:
        """Finish the committed rolls that recovery found."""
        if self.state == "OPEN":
            for rolled in self._rolled:
                if rolled.committed:
                    self._roll_committed(rolled)
            self._seal_next()

    def reconfigure(self, config: LogConfig) -> None:
        self.config = config
        self.check_at = self._retry_roll_at = 0

    # Writing.

    def make_room(self, entries: Sequence[EntryLike]) -> bool:
        """Reserve disk space for entries from the leader. Return False if the follower must not accept them now.

        Entries without records are always accepted, so that elections and rolls work on a full disk.
        """
        active = self.chain.active
        needed = active.end + ENTRY_HEADER_BYTES * len(entries) + sum(map(len, map(_PAYLOAD, entries)))
        if needed <= active.allocated or self.state != "OPEN":
            return True
        try:
            self._grow(needed, replicating=True)
        except OSError as error:
            # After any other error the write itself fails the replica.
            has_records = any(entry.kind == NORMAL and is_batch(entry.payload) for entry in entries)
            return not (has_records and error.errno in NO_SPACE)
        return True

    def reserve(self, size_bytes: int, *, is_internal: bool = False) -> None:
        """Grow the active segment for `size_bytes` of a leader's entries. Raises KafkaError(KAFKA_STORAGE_ERROR)."""
        active = self.chain.active
        if active.end + size_bytes > MAX_SEGMENT_BYTES:
            raise KafkaError(ErrorCode.kafka_storage_error, f"{active.path} is full and cannot be rolled")
        try:
            self._grow(active.end + size_bytes, is_internal=is_internal)
        except OSError as error:
            raise KafkaError(ErrorCode.kafka_storage_error, f"{active.path} cannot grow: {error}") from error

    def _grow(self, needed: int, *, replicating: bool = False, is_internal: bool = False) -> None:
        """Reserve `needed` bytes in the active segment, if the disk guard allows it. Raises OSError."""
        active = self.chain.active
        is_internal |= self.config.is_internal
        reserve = partial(active.reserve_at_least if is_internal else active.reserve, needed, self.config)
        guard = self._hooks.disk_guard
        if guard is None:
            reserve()
        else:
            size_bytes = active.growth(needed, self.config)
            guard.grow(size_bytes, reserve, replicating=replicating, is_internal=is_internal)

    def write(self, entries: Sequence[Uncommitted], term: int) -> None:
        """Write entries of `term` to the active segment with one system call. Raises OSError."""
        segment = self.chain.active
        numbering = segment.numbering
        index = numbering.last_index
        start = position = segment.end
        sample_at = numbering.sample_at if term == numbering.sampled_term else start
        claim = min(segment.durable_end, segment.committed_end)
        salt, run_bytes, frame = segment.salt, self.config.run_bytes, self._framer.frame
        buffers: list[Buffer] = []
        for record in entries:
            record.index = index = index + 1
            if position >= sample_at:
                sample_at = numbering.add(index, position, term)
            if record.log is not None:
                partition, txn_seq = record.log.partition, record.transaction[2] if record.transaction else 0
                buffers += frame(
                    salt, position, claim, term, partition, txn_seq, record.base_offset, record.data
                )
            else:
                payload = bytes(record.data)
                buffers.append(encode_control_entry(record.flag, payload, term, claim, salt, position))
                if record.closing is not None:
                    self.closed.append(record.closing.named())
                elif record.flag == MEMBERS_FLAG:
                    numbering.members.append((index, payload))
            record.into_index(segment, position, term, run_bytes)
            record.data = b""
            position += record.size
        self.uncommitted += entries
        self._written_index = numbering.last_index = index
        segment.entries += len(entries)
        if position > segment.allocated:
            segment.reserve_at_least(position, self.config)
        if position - start < JOIN_BELOW_BYTES * len(buffers):
            buffers = [b"".join(buffers)]
        self.written_bytes += self._file.append(buffers, start)
        segment.end = position
        if self._file.is_behind:
            self._write_waiters = []
            self._file.when_written(partial(self._written, self._base + position, self._write_waiters))
        else:
            self._ends[WRITTEN] = self._base + position

    @property
    def _end(self) -> int:
        return self._base + self.chain.active.end

    def commit_to(self, index: int) -> tuple[int | None, dict[int, None]]:
        """Apply the entries up to `index` to the high watermarks and the transactions.

        Returns:
            The append position of the last of them, if there are any, and the partitions whose readers can go on.
        """
        self.chain.commit_index = index
        records, transactions = self.uncommitted, self.transactions
        lsn, moved = None, transactions.released
        while records and records[0].index <= index:
            record = records.popleft()
            record.commit(transactions)
            lsn = record.lsn
            if record.log is not None:
                moved[record.log.partition] = None
            elif record.closing is not None:
                self.closed.popleft()
            elif record.roll is not None:
                self._roll_committed(record.roll)
                self._seal_next()
        if self._captured_index:
            self._write_checkpoint()
        transactions.released = {}
        return lsn, moved

    # Writes that a slow device has moved to a thread.

    @property
    def is_behind(self) -> bool:
        """Whether written entries have yet to reach the page cache. Only the active segment can have any."""
        return self.state == "OPEN" and self._write_waiters is not None

    def when_caught_up(self, callbacks: list[Outcome]) -> None:
        """Call back when the entries written so far are in the page cache. Requires `is_behind`."""
        assert self._write_waiters is not None
        self._write_waiters += callbacks

    def _written(self, end: int, waiters: list[Outcome], error: OSError | None) -> None:
        if waiters is self._write_waiters:
            self._write_waiters = None
        if error is not None:
            self.fail(error)
        elif self.state == "OPEN":
            # The log may have been rolled or truncated meanwhile.
            self._ends[WRITTEN] = max(self._ends[WRITTEN], min(end, self._end))
        notify_all_callbacks(self._scheduler, waiters, None if self.state == "OPEN" else self.refusal())

    def finish_writes(self) -> None:
        """Block until the entries written so far are in the page cache. Raises OSError."""
        if self.is_behind:
            self._file.drain()
            self._ends[WRITTEN] = self._end

    # Rolls.

    def _follow_active(self) -> None:
        segment = self.chain.active
        self._file = segment.file()
        self._base = log_position(segment.segment_id, 0)
        self.check_at = 0
        """Neither a checkpoint nor a roll can be due before the active segment has grown to this position."""
        self._retry_roll_at = 0
        """If a roll could not create its file, the position before which none is due."""
        self._checkpointer.follow(segment)

    def is_roll_due(self) -> bool:
        """Return whether the active segment has reached a limit, and move `check_at` on."""
        segment, config = self.chain.active, self.config
        # No entry is smaller than GUARDED_BYTES.
        index_room = (config.max_index_entries - segment.runs) * GUARDED_BYTES
        room = min(HEADER_BLOCK_BYTES + config.segment_bytes - segment.end, index_room)
        room = max(room, self._retry_roll_at - segment.end)
        self.check_at = segment.end + min(room, self._bytes_to_checkpoint())
        return room <= 0

    def begin_roll(self, roll: Roll, term: int, submit: Callable[[], bool]) -> bool:
        """Roll as the leader. `submit` proposes and writes the roll entry, and returns whether it has.

        Returns False if it has not, or if there is no space or file descriptor for the child. Raises OSError.
        """
        # The child comes first, because a full disk can postpone a roll only while no entry announces it.
        parent = self.chain.active
        try:
            child = parent.create_child(roll, self._written_index + 1, term, self.config)
        except OSError as error:
            if error.errno not in NO_SPACE and error.errno != errno.EMFILE:
                raise
            self._retry_roll_at = parent.end + max(1, self.config.segment_bytes // RETRY_FRACTION)
        else:
            if submit():
                self._roll_into(child, roll)
                parent.file().drain()  # The child must never have entries while its parent lacks some.
                # Only now, so that the flush that makes the roll durable also covers the child and its name.
                self.flusher.wrote_for_flush(self.written_bytes)
                return True
            child.close()
            self._disk.remove(child.path)
        # A later roll uses the same name, and must not find this file after a power cut.
        self._disk.flush_dir(self.directory)
        return False

    def follow_roll(self, record: Uncommitted, roll: Roll, term: int) -> None:
        """Write a leader's roll entry. Raises OSError."""
        child = self.chain.active.create_child(roll, self._written_index + 1, term, self.config)
        try:
            self.write([record], term)
            self._file.drain()  # The child must never have entries while its parent lacks some.
        except OSError:
            child.close()
            raise
        self._roll_into(child, roll)

    def _roll_into(self, child: Segment, roll: Roll) -> None:
        """End the active segment, whose last entry is `roll`, and continue in `child`."""
        parent = self.chain.active
        self._folder_is_new = True
        parent.change_state("FULL")
        self.expire_producers()
        rolled = self.uncommitted[-1].roll = Rolled(parent, self.chain.partitions)
        self._rolled.append(rolled)
        self.unsealed.append(child)
        self.chain.add_child(child, retires=roll.retires)
        self._follow_active()

    def expire_producers(self) -> int:
        """Remove producers idle for `producer_ttl_ms` and return their number. Also runs at every roll."""
        now_ms = self._scheduler.now_ms()
        return sum(log.producers.expire(now_ms, self.config.producer_ttl_ms) for log in self.chain.partitions)

    def _roll_committed(self, rolled: Rolled) -> None:
        rolled.committed = True
        parent = rolled.parent
        if parent.durable_end < parent.end:
            self.flusher.request(self.written_bytes)  # Its footer has to wait for that.
        if self._hooks.on_rolled is not None:
            self._hooks.on_rolled()

    def _seal_next(self) -> None:
        """Start sealing the oldest parent whose roll is committed, unless the sealer is busy."""
        if self._sealer.state != "IDLE" or not self._rolled or not self._rolled[0].committed:
            return
        rolled = self._rolled.popleft()
        parent = rolled.parent
        # The footer records every partition's end offset, even if it wrote nothing to this segment.
        for partition, end_offset in rolled.ends.items():
            parent.index_of(partition, end_offset)
        self._sealer.start(parent, rolled.producers, self.config.footer_step_bytes)

    def _on_sealed(self, segment: Segment) -> None:
        with contextlib.suppress(OSError):  # Startup removes the checkpoint if this fails.
            self._disk.remove(checkpoint.path_of(segment))
        self.unsealed.remove(segment)
        if self._hooks.on_sealed is not None:
            self._hooks.on_sealed(segment.segment_id, segment.end_offsets())
        self._seal_next()

    # Truncation.

    def truncate(self, index: int) -> None:
        """Durably remove the entries from `index` on. Blocks on disk I/O and raises OSError.

        Queued batches must already be rolled back.
        """
        if index <= self.chain.commit_index:
            raise AssertionError(f"entry {index} is committed and would be truncated")
        cut_at = self.chain.active.end
        children = []
        while self.uncommitted and self.uncommitted[-1].index >= index:
            record = self.uncommitted.pop()
            if record.roll is not None:
                children.append(self.chain.active)
                self._drop_child(record.roll)
            elif record.closing is not None:
                self.closed.pop()
            record.roll_back()
            cut_at = record.position
        segment = self.chain.active
        segment.numbering.truncate(index)
        self._written_index = self.chain.last_index
        # Without a durable end, a recovery flushes the file, and with it an interrupted truncation.
        ends, end = self._ends, self._base + cut_at
        durable, ends[DURABLE], ends[WRITTEN] = ends[DURABLE], 0, min(ends[WRITTEN], end)
        segment.cut(cut_at, self.config)
        ends[DURABLE], self._round_end = min(durable, end), min(self._round_end, end)
        for child in children:
            self._disk.remove(child.path)
            self._disk.flush_dir(self.directory)
        if self._round is not None:
            self._round.cut(segment, cut_at)
            self._round_index = min(self._round_index, self._written_index)
        else:
            self._close_gone()
        self._checkpointer.discard()
        self.check_at = 0
        self.written_bytes += 1

    def _drop_child(self, rolled: Rolled) -> None:
        """Take the emptied child of a truncated roll out of the chain. The caller removes its file.

        It has no checkpoint, because none of its entries was committed.
        """
        parent, child = rolled.parent, self.chain.active
        assert self._rolled[-1] is rolled
        self._rolled.pop()
        self.unsealed.remove(child)
        self.chain.drop_child()
        self._follow_active()
        parent.change_state("WRITABLE")
        self._gone.append(child)
        if self._round is not None:
            self._round.cut(child, 0)

    def _close_gone(self) -> None:
        while self._gone:
            self._gone.pop().close()

    # Flushing.

    def when_all_durable(self, callback: Outcome) -> None:
        """Call back when all written entries are durable on this node. They may still be uncommitted."""
        self.flusher.when_durable(self.written_bytes, callback)

    def start_round(self) -> None:
        """Flush all files with unflushed bytes in parallel. Called by the `GroupFlusher`."""
        self._flush_began_ms = self._scheduler.monotonic_ms()
        self._round_index = self._written_index
        self._round_end = self._base + self.chain.active.end
        folder = None
        if self._folder_is_new:
            folder, self._folder_is_new = self.directory, False
        self._round = FlushRound(self._disk, self.unsealed, folder, self._flushed)
        if not self._round.awaited:
            # A truncation has already flushed everything.
            self._scheduler.call_soon(self._flushed, None)

    def _flushed(self, error: OSError | None) -> None:
        if self._round is None:
            return
        self._round = None
        if error is not None:
            self.fail(error)
            return
        self._ends[DURABLE] = self._round_end
        if self._gone:
            self._close_gone()
        took_ms = self._scheduler.monotonic_ms() - self._flush_began_ms
        self.flush_ms += (took_ms - self.flush_ms) / 8
        if took_ms > QUICK_FLUSH_MS or self._slow_flushes:
            self._slow_flushes = 0 if took_ms <= QUICK_FLUSH_MS else self._slow_flushes + 1
            self.flusher.lingering_bytes = LINGERING_BYTES if self._slow_flushes < SLOW_FLUSHES else math.inf
        index = self._round_index
        callbacks = self.flusher.round_done()
        if self._captured_index:
            self._write_checkpoint()
        if len(self.unsealed) > 1:
            self._sealer.proceed()
        self.flusher.proceed()
        if callbacks:
            notify_all_callbacks(self._scheduler, callbacks, None)
        self._on_durable(index)

    # Checkpoints cover only committed entries, so recovery can treat everything in one as committed.

    def capture_if_due(self) -> None:
        """Capture a checkpoint if one is due. All appends must have been written."""
        active, last, config = self.chain.active, self._checkpointer, self.config
        if (
            active.entries - last.entries >= config.checkpoint_entries
            or active.end - last.position >= config.checkpoint_bytes
        ) and last.is_idle:
            last.capture(self.chain.partitions, self._transactions_at_end())
            self._captured_index = self._written_index

    def _bytes_to_checkpoint(self) -> int:
        """Return a lower bound for how much the active segment must grow before a checkpoint is due."""
        active, last, config = self.chain.active, self._checkpointer, self.config
        entries = config.checkpoint_entries - (active.entries - last.entries)
        return min(entries * GUARDED_BYTES, config.checkpoint_bytes - (active.end - last.position))

    # fault point: replica.transactions-at-end
    def _transactions_at_end(self) -> checkpoint.Transactions:
        active = self.chain.active
        aborted = {partition: flat[:] for partition, flat in active.aborted.items()}
        transactions = self.transactions.copy() if self.uncommitted else self.transactions
        for record in self.uncommitted:
            for partition, *values in record.apply_to(transactions):
                if record.segment is active:
                    aborted.setdefault(partition, []).extend(values)
        return checkpoint.Transactions(aborted, transactions.snapshot())

    def _write_checkpoint(self) -> None:
        """Write the captured checkpoint if its entries are both committed and durable."""
        active = self.chain.active
        if (
            self._captured_index <= self.chain.commit_index
            and active.durable_end >= self._checkpointer.position
        ):
            self._captured_index = 0
            self._checkpointer.flushed()

    def _wants_close_checkpoint(self) -> bool:
        unchecked = self.chain.active.end - self._checkpointer.position
        return self.state == "OPEN" and unchecked >= self.config.close_checkpoint_bytes

    @property
    def would_miss_close_checkpoint(self) -> bool:
        """Whether uncommitted entries would keep `close` from writing a checkpoint that the next start needs."""
        return self._wants_close_checkpoint() and bool(self.uncommitted)

    # Failure and shutdown.

    def refusal(self) -> KafkaError:
        """Return the error for using a log that has failed or is closed."""
        if self.failure is not None:
            return self.failure
        return KafkaError(
            ErrorCode.kafka_storage_error, f"the log in {self.directory} is {self.state.lower()}"
        )

    def _stop(self, error: KafkaError) -> list[Outcome]:
        """End all work on the files, and return the callbacks that waited for a flush."""
        self._on_stop(error)
        if self._round is not None:
            self._round.abandon()
            self._round = None
        self._sealer.stop()
        self._checkpointer.stop()
        self._close_gone()
        return self.flusher.stop(error)

    def fail(self, error: OSError) -> None:
        """Fail the log permanently after a write or flush error.

        The data may be lost, and a repeated flush could falsely report success.
        """
        if self.state != "OPEN":
            return
        self.failure = KafkaError(
            ErrorCode.kafka_storage_error, f"the log in {self.directory} failed: {error}"
        )
        self.failure.__cause__ = error
        self.state = "FAILED"
        if self._hooks.disk_guard is not None:
            self._hooks.disk_guard.note_error(error)
        callbacks = self._stop(self.failure)
        if self._hooks.on_failed is not None:
            self._hooks.on_failed(self.failure)
        notify_all_callbacks(self._scheduler, callbacks, self.failure)

    def close(self, *, flush: bool = True) -> None:
        """Flush synchronously, notify those who waited for that, and close the files.

        Args:
            flush: False if the files are about to be deleted. Those who wait for a flush then get an error.

        Raises:
            OSError: A write or flush has failed, now or earlier. The files are closed regardless.
        """
        if self.state == "CLOSED":
            return
        if self.state == "OPEN" and flush:
            try:
                self._flush_now()
            except OSError as error:
                self.fail(error)
            else:
                self._write_close_checkpoint()
        was_open = self.state == "OPEN"
        self.state = "CLOSED"
        if was_open:
            refusal = self.refusal()
            notify_all_callbacks(self._scheduler, self._stop(refusal), None if flush else refusal)
        for segment in self.chain.segments:
            segment.close()
        if self.failure is not None and isinstance(self.failure.__cause__, OSError):
            raise self.failure.__cause__

    def _flush_now(self) -> None:
        self.finish_writes()
        for segment in self.unsealed:
            if segment.durable_end >= segment.end:
                continue
            if self._round is None:
                segment.file().flush()
            else:
                # The flush in flight may have failed, and the kernel reports that only once.
                segment.rewrite(segment.durable_end, segment.end)
        if not all(segment.durable_end for segment in self.unsealed):
            # The name of a new segment becomes durable with its first bytes.
            self._disk.flush_dir(self.directory)
        for segment in self.unsealed:
            segment.durable_end = segment.end
        self._ends[DURABLE] = self._end

    def _write_close_checkpoint(self) -> None:
        if self._wants_close_checkpoint() and not self.uncommitted:
            packed = checkpoint.capture(self.chain.active, self.chain.partitions, self._transactions_at_end())
            with contextlib.suppress(OSError):
                checkpoint.write_now(self._disk, self.chain.active, packed)
