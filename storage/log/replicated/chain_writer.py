"""Writes, rolls, truncates, flushes and closes the segment files of a range.

Invariants:

- Entries are written in order, with consecutive indexes.
- Truncating a conflicting tail also removes the segments that it started, and is durable before anything is written
  in its place.
- One flush round runs at a time and completes only when all of its files are durable.
- An entry's durable watermark covers only data that is both durable and committed. Uncommitted data may be
  truncated, and a watermark beyond it would make recovery mistake the remains for damage.
- A failed write or flush is final (T4): the log rejects appends, but reads below the high watermarks still work.

Everything runs on one thread. Callbacks are never run by the call that registers them, and must not raise.
"""

from __future__ import annotations

import contextlib
import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Sequence
from functools import partial
from operator import attrgetter
from typing import Any, Final, Literal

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
    MEMBERS_FLAG,
    encode_control_entry,
)
from storage.segment.layout import RangeHooks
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

Unwritten = tuple[Uncommitted, Any, int, int]
"""(record, batch, txn_seq, max timestamp), or for a control entry (record, payload, flag, 0).

The batch gets its base offset and leader epoch when it is written.
"""


class ChainWriter(RangeChain, ABC):
    """The files of a range. `RangeReplica` decides what is written and what is committed."""

    def __init__(self, disk: Disk, scheduler: Scheduler, hooks: RangeHooks, recovered: Recovered) -> None:
        super().__init__(recovered)
        self.transactions = recovered.transactions or RangeTransactions(
            {log.partition: log.transactions for log in self._partitions}
        )
        """The unresolved transactions of the committed log."""
        self.flush_ms = 0.0
        """The exponentially smoothed flush duration."""
        self._disk = disk
        self._scheduler = scheduler
        self._hooks = hooks
        self._state: State = "OPEN"
        self._failure: KafkaError | None = None
        self._framer = EntryFramer()
        self._uncommitted = deque(recovered.uncommitted)
        """Written entries above the commit index, in order."""
        self._rolled = deque(recovered.rolled)
        self._unsealed = [segment for segment in self._segments if segment.state != "SEALED"]
        self._log_lsn = 0
        """The flusher's position: the bytes written, plus one for each truncation."""
        self._flusher = GroupFlusher(scheduler, self, self.config.flush_linger_ms)
        self._flusher.lingering_bytes = LINGERING_BYTES
        self._round: FlushRound | None = None
        self._round_index = self._written_index = self.last_index
        """The last entry that the running flush round covers, and the last entry of the log."""
        self._flush_began_ms = 0.0
        self._slow_flushes = 0
        self._folder_is_new = False
        """Whether the directory has a new segment whose name may not be durable."""
        self._gone: list[Segment] = []
        """Removed segments whose files stay open until the flush in flight ends."""
        self._sealer = Sealer(disk, scheduler, self._on_sealed, self.fail)
        self._checkpointer = checkpoint.Checkpointer(disk)
        self._activate(self._active)
        self._captured_index = 0
        if self._rolled and self._rolled[0].committed:
            scheduler.call_soon(self._resume_rolls)

    def _resume_rolls(self) -> None:
        """Finish the committed rolls that recovery found."""
        if self._state == "OPEN":
            for rolled in self._rolled:
                if rolled.committed:
                    self._roll_committed(rolled)
            self._seal_next()

    @property
    def state(self) -> State:
        return self._state

    @property
    def failure(self) -> KafkaError | None:
        """The error that failed the log, or None."""
        return self._failure

    @property
    def unsealed(self) -> Sequence[Segment]:
        """The active segment and those being sealed."""
        return self._unsealed

    # Writing.

    def make_room(self, entries: Sequence[EntryLike]) -> bool:
        """Reserve disk space for entries from the leader. Return False if the follower must not accept them now.

        Entries without records are always accepted, so that elections and rolls work on a full disk.
        """
        active = self._active
        needed = active.end + ENTRY_HEADER_BYTES * len(entries) + sum(map(len, map(_PAYLOAD, entries)))
        if needed <= active.allocated or self._state != "OPEN":
            return True
        try:
            self._grow(needed, replicating=True)
        except OSError as error:
            # After any other error the write itself fails the replica.
            has_records = any(entry.kind == NORMAL and is_batch(entry.payload) for entry in entries)
            return not (has_records and error.errno in NO_SPACE)
        return True

    def _grow(self, needed: int, *, replicating: bool = False, is_internal: bool = False) -> None:
        """Reserve `needed` bytes in the active segment, if the disk guard allows it. Raises OSError."""
        active = self._active
        is_internal |= self.config.is_internal
        reserve = partial(active.reserve_at_least if is_internal else active.reserve, needed, self.config)
        guard = self._hooks.disk_guard
        if guard is None:
            reserve()
        else:
            size_bytes = active.growth(needed, self.config)
            guard.grow(size_bytes, reserve, replicating=replicating, is_internal=is_internal)

    def _write_entries(self, entries: Sequence[Unwritten], term: int) -> None:
        """Write entries of `term` to the active segment with one system call. Raises OSError."""
        segment = self._active
        numbering = segment.numbering
        index = numbering.last_index
        start = position = segment.end
        sample_at = numbering.sample_at if term == numbering.sampled_term else start
        claim = min(segment.durable_end, segment.committed_end)
        salt, run_bytes, frame = segment.salt, self.config.run_bytes, self._framer.frame
        buffers: list[Buffer] = []
        for record, data, detail, timestamp in entries:
            record.index = index = index + 1
            if position >= sample_at:
                sample_at = numbering.add(index, position, term)
            log = record.log
            if log is not None:
                buffers += frame(salt, position, claim, term, log.partition, detail, record.base_offset, data)
            else:
                buffers.append(encode_control_entry(detail, data, term, claim, salt, position))
                if detail == MEMBERS_FLAG:
                    numbering.members.append((index, data))
            record.into_index(segment, position, term, timestamp, run_bytes)
            self._uncommitted.append(record)
            position += record.size
        self._written_index = numbering.last_index = index
        segment.entries += len(entries)
        if position > segment.allocated:
            segment.reserve_at_least(position, self.config)
        if position - start < JOIN_BELOW_BYTES * len(buffers):
            buffers = [b"".join(buffers)]
        self._log_lsn += self._file.append(buffers, start)
        segment.end = position

    # Writes that a slow device has moved to a thread.

    @property
    def is_behind(self) -> bool:
        """Whether written entries have yet to reach the page cache. Only the active segment can have any."""
        return self._state == "OPEN" and self._file.is_behind

    def when_caught_up(self, callbacks: list[Outcome]) -> None:
        """Call back when the entries written so far are in the page cache. Requires `is_behind`."""

        def written(error: OSError | None) -> None:
            if error is not None:
                self.fail(error)
            notify_all_callbacks(self._scheduler, callbacks, None if error is None else self._refusal())

        self._file.when_written(written)

    # Rolls.

    def _activate(self, segment: Segment) -> None:
        self._active, self._file = segment, segment.file()
        self._check_at = 0
        """Neither a checkpoint nor a roll can be due before the active segment has grown to this position."""
        self._retry_roll_at = 0
        """If a roll could not create its file, the position before which none is due."""
        self._checkpointer.follow(segment)

    def _roll_into(self, child: Segment, roll: Roll) -> None:
        """End the active segment, whose last entry is `roll`, and continue in `child`."""
        parent = self._active
        self._folder_is_new = True
        parent.change_state("FULL")
        self.expire_producers()
        rolled = self._uncommitted[-1].roll = Rolled(parent, self._partitions)
        if roll.retires:
            self._retired_at = self._written_index
        self._rolled.append(rolled)
        self._segments.append(child)
        self._numbered.append(child)
        self._unsealed.append(child)
        self._activate(child)

    def expire_producers(self) -> int:
        """Remove producers idle for `producer_ttl_ms` and return their number. Also runs at every roll."""
        now_ms = self._scheduler.now_ms()
        return sum(log.producers.expire(now_ms, self.config.producer_ttl_ms) for log in self._partitions)

    def _roll_committed(self, rolled: Rolled) -> None:
        rolled.committed = True
        parent = rolled.parent
        if parent.durable_end < parent.end:
            self._flusher.request(self._log_lsn)  # Its footer has to wait for that.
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
        self._unsealed.remove(segment)
        if self._hooks.on_sealed is not None:
            self._hooks.on_sealed(segment.segment_id, segment.end_offsets())
        self._seal_next()

    # Truncation.

    def _truncate(self, index: int) -> list[Uncommitted]:
        """Durably remove the entries from `index` on, and return them. Blocks on disk I/O and raises OSError.

        Queued batches must already be rolled back.
        """
        if index <= self._commit_index:
            raise AssertionError(f"entry {index} is committed and would be truncated")
        cut_at = self._active.end
        removed = []
        children = []
        while self._uncommitted and self._uncommitted[-1].index >= index:
            record = self._uncommitted.pop()
            if record.roll is not None:
                children.append(self._active)
                self._drop_child(record.roll)
            record.roll_back()
            removed.append(record)
            cut_at = record.position
        segment = self._active
        segment.numbering.truncate(index)
        self._written_index = self.last_index
        segment.cut(cut_at, self.config)
        # The children go last, because recovery takes a roll entry without its child for a lost file.
        for child in children:
            self._disk.remove(child.path)
            self._disk.flush_dir(self.directory)
        if self._round is not None:
            self._round.cut(segment, cut_at)
            self._round_index = min(self._round_index, self._written_index)
        else:
            self._close_gone()
        self._checkpointer.discard()
        self._check_at = 0
        self._log_lsn += 1
        return removed

    def _drop_child(self, rolled: Rolled) -> None:
        """Take the emptied child of a truncated roll out of the chain. The caller removes its file.

        It has no checkpoint, because none of its entries was committed.
        """
        parent, child = rolled.parent, self._active
        assert self._rolled[-1] is rolled
        if self._retired_at == parent.numbering.last_index:
            self._retired_at = 0
        self._rolled.pop()
        self._segments.pop()
        self._numbered.pop()
        self._unsealed.remove(child)
        self._activate(parent)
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
        self._flusher.when_durable(self._log_lsn, callback)

    def start_round(self) -> None:
        """Flush all files with unflushed bytes in parallel. Called by the `GroupFlusher`."""
        self._flush_began_ms = self._scheduler.monotonic_ms()
        self._round_index = self._written_index
        folder = None
        if self._folder_is_new:
            folder, self._folder_is_new = self.directory, False
        self._round = FlushRound(self._disk, self._unsealed, folder, self._flushed)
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
        if self._gone:
            self._close_gone()
        took_ms = self._scheduler.monotonic_ms() - self._flush_began_ms
        self.flush_ms += (took_ms - self.flush_ms) / 8
        if took_ms > QUICK_FLUSH_MS or self._slow_flushes:
            self._slow_flushes = 0 if took_ms <= QUICK_FLUSH_MS else self._slow_flushes + 1
            self._flusher.lingering_bytes = LINGERING_BYTES if self._slow_flushes < SLOW_FLUSHES else math.inf
        index = self._round_index
        callbacks = self._flusher.round_done()
        if self._captured_index:
            self._write_checkpoint()
        if len(self._unsealed) > 1:
            self._sealer.proceed()
        self._flusher.proceed()
        if callbacks:
            notify_all_callbacks(self._scheduler, callbacks, None)
        self._durable_to(index)

    @abstractmethod
    def _durable_to(self, index: int) -> None:
        """Called when a flush has made the entries up to `index` durable on this node."""

    # Checkpoints cover only committed entries, so recovery can treat everything in one as committed.

    def _capture_if_due(self) -> None:
        """Capture a checkpoint if one is due. All appends must have been written."""
        active, last, config = self._active, self._checkpointer, self.config
        if (
            active.entries - last.entries >= config.checkpoint_entries
            or active.end - last.position >= config.checkpoint_bytes
        ) and last.is_idle:
            last.capture(self._partitions, self._transactions_at_end())
            self._captured_index = self._written_index

    def _bytes_to_checkpoint(self) -> int:
        """Return a lower bound for how much the active segment must grow before a checkpoint is due."""
        active, last, config = self._active, self._checkpointer, self.config
        entries = config.checkpoint_entries - (active.entries - last.entries)
        return min(entries * GUARDED_BYTES, config.checkpoint_bytes - (active.end - last.position))

    # fault point: replica.transactions-at-end
    def _transactions_at_end(self) -> checkpoint.Transactions:
        active = self._active
        aborted = {partition: flat[:] for partition, flat in active.aborted.items()}
        transactions = self.transactions.copy() if self._uncommitted else self.transactions
        for record in self._uncommitted:
            for partition, *values in record.apply_to(transactions):
                if record.segment is active:
                    aborted.setdefault(partition, []).extend(values)
        return checkpoint.Transactions(aborted, transactions.snapshot())

    def _write_checkpoint(self) -> None:
        """Write the captured checkpoint if its entries are both committed and durable."""
        active = self._active
        if self._captured_index <= self._commit_index and active.durable_end >= self._checkpointer.position:
            self._captured_index = 0
            self._checkpointer.flushed()

    def _wants_close_checkpoint(self) -> bool:
        unchecked = self._active.end - self._checkpointer.position
        return self._state == "OPEN" and unchecked >= self.config.close_checkpoint_bytes

    @property
    def would_miss_close_checkpoint(self) -> bool:
        """Whether uncommitted entries would keep `close` from writing a checkpoint that the next start needs."""
        return self._wants_close_checkpoint() and bool(self._uncommitted)

    # Failure and shutdown.

    def check_readable(self) -> None:
        if self._state == "CLOSED":
            raise self._refusal()

    def _refusal(self) -> KafkaError:
        if self._failure is not None:
            return self._failure
        return KafkaError(
            ErrorCode.kafka_storage_error, f"the log in {self.directory} is {self._state.lower()}"
        )

    def _stop(self, error: KafkaError) -> list[Outcome]:
        """End all work on the files, and return the callbacks that waited for a flush."""
        if self._round is not None:
            self._round.abandon()
            self._round = None
        self._sealer.stop()
        self._checkpointer.stop()
        self._close_gone()
        return self._flusher.stop(error)

    def fail(self, error: OSError) -> None:
        """Fail the log permanently after a write or flush error.

        The data may be lost, and a repeated flush could falsely report success.
        """
        if self._state != "OPEN":
            return
        self._failure = KafkaError(
            ErrorCode.kafka_storage_error, f"the log in {self.directory} failed: {error}"
        )
        self._failure.__cause__ = error
        self._state = "FAILED"
        if self._hooks.disk_guard is not None:
            self._hooks.disk_guard.note_error(error)
        callbacks = self._stop(self._failure)
        if self._hooks.on_failed is not None:
            self._hooks.on_failed(self._failure)
        notify_all_callbacks(self._scheduler, callbacks, self._failure)

    def close(self, *, flush: bool = True) -> None:
        """Flush synchronously, notify those who waited for that, and close the files.

        Args:
            flush: False if the files are about to be deleted. Those who wait for a flush then get an error.

        Raises:
            OSError: A write or flush has failed, now or earlier. The files are closed regardless.
        """
        if self._state == "CLOSED":
            return
        if self._state == "OPEN" and flush:
            try:
                self._flush_now()
            except OSError as error:
                self.fail(error)
            else:
                self._write_close_checkpoint()
        was_open = self._state == "OPEN"
        self._state = "CLOSED"
        if was_open:
            refusal = self._refusal()
            notify_all_callbacks(self._scheduler, self._stop(refusal), None if flush else refusal)
        for segment in self._segments:
            segment.close()
        if self._failure is not None and isinstance(self._failure.__cause__, OSError):
            raise self._failure.__cause__

    def _flush_now(self) -> None:
        if self.is_behind:
            self._file.drain()
        for segment in self._unsealed:
            if segment.durable_end >= segment.end:
                continue
            if self._round is None:
                segment.file().flush()
            else:
                # The flush in flight may have failed, and the kernel reports that only once.
                segment.rewrite(segment.durable_end, segment.end)
        if not all(segment.durable_end for segment in self._unsealed):
            # The name of a new segment becomes durable with its first bytes.
            self._disk.flush_dir(self.directory)
        for segment in self._unsealed:
            segment.durable_end = segment.end

    def _write_close_checkpoint(self) -> None:
        if self._wants_close_checkpoint() and not self._uncommitted:
            packed = checkpoint.capture(self._active, self._partitions, self._transactions_at_end())
            with contextlib.suppress(OSError):
                checkpoint.write_now(self._disk, self._active, packed)
