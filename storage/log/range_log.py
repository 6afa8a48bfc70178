"""The log of one range on a single broker, where data is committed as soon as it is flushed.

Invariants (docs/design.md, "Durability and visibility"):

- A partition's offsets have no gaps, even across segments.
- A high watermark advances only when completed flushes cover everything before it in the range's append order.
  Durability waiters are notified after that.
- A failed write or flush is final (T4).

`storage.log.sequencing` assigns the offsets. `storage.log.range_chain` manages the files and states the rules for
callbacks.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable

from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.io.flusher import Outcome, notify_all_callbacks
from storage.log.entries import frame
from storage.log.partition import PartitionLog
from storage.log.roller import RETRY_FRACTION
from storage.log.sequencing import SequencedRange
from storage.segment.cache import SegmentCache
from storage.segment.format import HEADER_BLOCK_BYTES
from storage.segment.layout import LogConfig, RangeHooks, RangeIdentity
from storage.segment.segment_file import Segment
from wire.errors import KafkaError


class RangeLog(SequencedRange):
    """An unreplicated range log, created by `storage.recovery.range_recovery` or `storage.log.split_merge`.

    `predecessors` are the logs whose partitions this one takes over after a split or merge.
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
        predecessors: Iterable[RangeLog] = (),
    ) -> None:
        super().__init__(disk, scheduler, identity, hooks, config, cache, segments, partitions, predecessors)
        self._on_roll_end: list[Outcome] = []
        self._on_rolled: list[Outcome] = []
        self._on_retired: Callable[[], None] | None = None
        if self._predecessors:
            # Give the switch its own position, so that a retry of an earlier batch waits for the predecessors'
            # flush.
            self._appended_lsn = 1
            self._flusher.wrote(1)

    @property
    def durable_lsn(self) -> int:
        return self._flusher.durable_lsn

    # Writing.

    # fault point: log.write-queued
    def _write_out(self) -> None:
        """Write all queued batches with one system call."""
        queue = self._queue
        if not queue or self._state != "OPEN":
            return
        self._queue = {}
        self._queued_bytes = 0
        segment = self._active
        framed = frame(segment, queue, self._term, self.config.run_bytes)
        file = segment.file()
        try:
            file.append(framed.buffers, segment.end)
        except OSError as error:
            self.fail(error)
            return
        segment.end = framed.end
        self._written_ends.update(framed.ends)
        callbacks = self._on_written
        if callbacks:
            self._on_written = []
        self._flusher.wrote(self._appended_lsn)
        if callbacks and file.is_behind:
            self.when_caught_up(callbacks)
        elif callbacks:
            notify_all_callbacks(self._scheduler, callbacks, None)
        if framed.end >= self._roll_at or segment.runs >= self.config.max_index_entries:
            self._roller.start()

    def when_written(self, callback: Outcome) -> None:
        """Call back when all appends so far are in the page cache and would survive a process crash (D2)."""
        if self._queue and self._state == "OPEN":
            self._on_written.append(callback)
        elif self.is_behind:
            self.when_caught_up([callback])
        else:
            written = self._state in ("OPEN", "RETIRED", "CLOSED")
            self._scheduler.call_soon(callback, None if written else self._refusal())

    when_replicated = when_written

    # Flushing.

    def when_durable(self, lsn: int, callback: Outcome) -> None:
        """Call back when everything up to `lsn` is durable, or with the error that prevents it."""
        self._flusher.when_durable(lsn, callback)

    def when_all_durable(self, callback: Outcome) -> None:
        """Like `when_durable`, for all appends so far."""
        self._flusher.when_durable(self._appended_lsn, callback)

    def request_flush(self) -> None:
        """Flush all appends so far without waiting for the linger time."""
        if self._is_running():
            self._flusher.request(self._appended_lsn)

    # Rolling. `Roller` calls most of these methods.

    def roll(self, done: Outcome) -> None:
        """Roll the active segment and call `done` once the new segment receives the appends."""
        if self._state != "OPEN":
            self._scheduler.call_soon(done, self._refusal())
            return
        self._on_rolled.append(done)
        self._roller.start()

    def create_child(self) -> Segment:
        return Segment.create(
            self._disk,
            self.identity,
            self._hooks.allocate_segment_id(),
            (self._active.segment_id,),
            self._scheduler.now_ms(),
            self.config,
            self._cache,
        )

    def switch_to(self, child: Segment) -> bytes:
        self.write_queued()
        if self._state != "OPEN":
            return b""
        packed = self._mark_full()
        self._segments.append(child)
        self._unsealed.append(child)
        self._active = child
        self._roll_at = HEADER_BLOCK_BYTES + self.config.segment_bytes
        self._checkpointer.follow(child)
        self._flush_filled(self._segments[-2])
        self._notify_rolled(None)
        return packed

    def _flush_filled(self, segment: Segment) -> None:
        """Request a flush of a full segment, because its footer can be written only afterwards."""
        if segment.durable_end == segment.end:
            return
        if self._flusher.durable_lsn == self._appended_lsn:
            # Only the header block is unflushed. Advance the position so that the flusher has work.
            self._appended_lsn += 1
            self._flusher.wrote(self._appended_lsn)
        self._flusher.request(self._appended_lsn)

    def _notify_rolled(self, error: Exception | None) -> None:
        waiting, self._on_rolled = self._on_rolled, []
        for done in waiting:
            self._scheduler.call_soon(done, error)

    def retry_roll_later(self) -> None:
        self._roll_at = self._active.end + max(1, self.config.segment_bytes // RETRY_FRACTION)
        self._notify_rolled(OSError(errno.ENOSPC, f"cannot create another segment file in {self.directory}"))

    def roll_ended(self) -> None:
        if self._state == "RETIRED":
            # Defer this: the flush round that is calling us still uses the flusher, which retirement stops.
            self._scheduler.call_soon(self._end_retirement)
        elif self._on_roll_end:
            waiting, self._on_roll_end = self._on_roll_end, []
            for held in waiting:
                self.hold_rolls(held)
        else:
            self._roll_if_due()

    def _roll_if_due(self) -> None:
        if self._active.end >= self._roll_at or self._on_rolled:
            self._roller.start()

    # Splits and merges.

    def hold_rolls(self, held: Outcome) -> None:
        """Call back asynchronously once no roll is in progress, and block new rolls until `release_rolls`.

        The callback gets an error if the log no longer accepts appends.
        """
        if self._state != "OPEN":
            self._scheduler.call_soon(held, self._refusal())
        elif self._roller.hold():
            self._scheduler.call_soon(held, None)
        else:
            self._on_roll_end.append(held)

    def release_rolls(self) -> None:
        self._roller.release()
        self._roll_if_due()

    def retire(self, on_retired: Callable[[], None]) -> list[PartitionLog]:
        """Stop accepting appends and return the partitions, which successors must take over in this iteration.

        Hold the rolls and call `write_queued` first. The log keeps flushing and notifying waiters until its last
        segment is sealed, then calls `on_retired`.
        """
        assert not self._queue
        self._change_state("RETIRED")
        self._on_retired = on_retired
        packed = self._mark_full()
        self._flush_filled(self._active)
        # Defer sealing, so that the successors register with this log before it can close.
        self._scheduler.call_soon(self._roller_adopts, packed)
        return self._partitions

    def _roller_adopts(self, packed: bytes) -> None:
        if self._state == "RETIRED":
            self._roller.adopt(self._active, packed)

    def _end_retirement(self) -> None:
        """Close a retired log whose data is all durable. Its files remain in the successors' chains."""
        if self._state != "RETIRED":
            return
        self._change_state("CLOSED")
        callbacks = self._stop(self._refusal())
        assert not callbacks, "a retired log is durable to its end"
        self._successors = []
        if self._on_retired is not None:
            self._on_retired()

    def _drop_queued(self, error: KafkaError) -> None:
        self._queue = {}
        waiting, self._on_roll_end = self._on_roll_end, []
        for held in waiting:
            self._scheduler.call_soon(held, error)
        self._notify_rolled(error)
