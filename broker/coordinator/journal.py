"""Appends the journal of a range of coordinator shards to the range's log. See docs/design.md, "The journal".

A journal serves one term of the range's leader. Nothing is ever rolled back: when the term ends, the shards are thrown
away, and the next leader loads them from the committed log. Log sequence numbers (lsn) mean nothing outside the term.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable
from functools import partial
from itertools import accumulate
from operator import itemgetter
from typing import Final

from broker.coordinator import shard_log
from broker.replicas.raft.range_group import RangeGroup
from storage.io.clock import Scheduler
from storage.io.flusher import notify_all_callbacks
from txn.records import Change
from txn.store import NotLeading, OutcomeUnknown, StoreFailed
from txn.store.core.waiters import Callback, Waiters
from wire.errors import KafkaError

LINGER_MS: Final = 100
"""Changes that nothing waits for are appended after one or two periods of this length, if no step has taken them."""
RECORD_BYTES: Final = 64 << 10
"""A record ends with the changes that reach this size."""
RETRY_MS: Final = 10
"""How often a record is offered again to a range that takes no writes at the moment."""
MAX_COMMITTED_RECORDS: Final = 32
"""The positions of committed records are forgotten in bulk, at the latest when there are this many."""
_POSITION: Final = itemgetter(1)

Confirmation = Callable[[Callback], None]


class RangeJournal:
    """Implements `txn.core.journal.Journal` for a range that this node leads and has committed in.

    Args:
        scheduler: The node's, because waiters get their errors after the term has ended.
        metadata_index: Returns how far this node has applied the cluster metadata.
        on_broken: Called if the range has refused or lost a record. The owner must then end the Raft term.

    Attributes:
        log_start: Written into the record that holds the latest change; see `ShardMarks`.
        end_offset: The offset of the next record.
        added_bytes: The encoded size of all changes so far.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        range_: RangeGroup,
        log_start: int,
        metadata_index: Callable[[], int],
        on_broken: Callable[[], None],
    ) -> None:
        assert range_.group is not None
        assert range_.group.raft.leadership is not None
        self._raft = range_.group.raft
        self._leadership = range_.group.raft.leadership
        self._replica = range_.replica
        self._log = range_.replica.partition(shard_log.PARTITION)
        self._scheduler = scheduler
        self._metadata_index = metadata_index
        self._on_broken = on_broken
        self.log_start = self._appended_log_start = log_start
        self.end_offset = self._log.end_offset
        self.added_bytes = self._appended_bytes = 0
        self.failure: StoreFailed | None = None
        self.lsn = self._appended_lsn = self._durable_lsn = 1
        self._wanted_lsn = self._flushing_lsn = 1
        """Up to where a flush was asked of the journal, and up to where the journal has asked the range for one."""
        self._unappended: list[bytes] = []
        self._records: list[tuple[int, int]] = []
        """(last lsn, position in the range) of the latest records, including all that are not committed."""
        self._work: list[Callable[[], None]] = []
        self._durable_waiters = Waiters(scheduler)
        self._barrier_waiters: list[Callback] = []
        self._barriers_started = self._barriers_completed = 0
        self._is_step_due = self._is_lingering = self._is_postponed = self._is_closed = False

    # `Journal`.

    @property
    def is_stalled(self) -> bool:
        leadership, replica = self._leadership, self._replica
        return (
            self._is_postponed
            or self.failure is not None
            or replica.is_held
            or replica.is_retiring
            or leadership.transfer_target is not None
            or leadership.is_nearly_full
        )

    @property
    def durable_lsn(self) -> int:
        self._forget_committed()
        return self._durable_lsn

    def add(self, *changes: Change) -> int:
        encoded = shard_log.encode_changes(changes)
        self._unappended.append(encoded)
        self.added_bytes += len(encoded)
        self.lsn += 1
        if not self._is_lingering:
            self._is_lingering = True
            self._scheduler.call_later(LINGER_MS, self._lingered, self.lsn)
        if self.added_bytes - self._appended_bytes > RECORD_BYTES:
            self._schedule_step()
        return self.lsn

    def in_next_step(self, work: Callable[[], None]) -> None:
        self._work.append(work)
        self._schedule_step()

    def flush_now(self) -> None:
        self._wanted_lsn = self.lsn
        self._schedule_step()

    def when_replicated(self, callback: Callback) -> None:
        self._barrier_waiters.append(callback)
        self._schedule_step()

    def when_durable(self, lsn: int, callback: Callback) -> None:
        if lsn > self.lsn:
            raise ValueError(f"lsn {lsn} has not been given yet, the last is {self.lsn}")
        self._durable_waiters.add(lsn, callback)
        if lsn <= self._durable_lsn and not self._is_closed:
            self._scheduler.call_soon(self._committed, lsn, None)
        else:
            self._wanted_lsn = max(lsn, self._wanted_lsn)
            self._schedule_step()

    # Steps.

    def _schedule_step(self) -> None:
        if not self._is_step_due:
            self._is_step_due = True
            self._scheduler.call_soon(self.step)

    def _lingered(self, lsn: int) -> None:
        # A record that follows a flush in progress would get a flush of its own, which might delay the next commit.
        if lsn > self._appended_lsn and not self._durable_waiters:
            self.step()
        self._is_lingering = bool(self._unappended) and self.failure is None
        if self._is_lingering:
            self._scheduler.call_later(LINGER_MS, self._lingered, self.lsn)

    def step(self) -> None:
        """Append the changes now, and start the barrier and the flush that were asked for."""
        try:
            while self._work and not self._is_closed:
                self._work.pop(0)()
        finally:
            self._is_step_due = False
        if self._is_closed:
            self._fail_waiters()
        elif not self._is_intact():
            self._break()
        elif self._append():
            if self._barrier_waiters:
                self._start_barrier()
            if self._wanted_lsn > self._flushing_lsn:
                self._start_flush()
        else:
            self._postpone()

    # fault point: shard.journal-is-intact
    def _is_intact(self) -> bool:
        """Whether the log has every record of this journal. A later record must never follow a gap."""
        return (
            self.failure is None
            and self._raft.leadership is self._leadership
            and self._log.end_offset == self.end_offset
        )

    def _append(self) -> bool:
        """Append all changes to the range. Returns False if it takes no writes at the moment."""
        unappended = self._unappended
        while unappended:
            if self._leadership.transfer_target is not None:
                return False
            some = unappended
            if self.added_bytes - self._appended_bytes > RECORD_BYTES:
                sizes = enumerate(accumulate(map(len, unappended)), 1)
                some = unappended[: next(count for count, size in sizes if size >= RECORD_BYTES)]
            log_start = self.log_start if len(some) == len(unappended) else self._appended_log_start
            header, data = shard_log.encode(log_start, self._metadata_index(), some, self._scheduler.now_ms())
            try:
                position = self._replica.append(shard_log.PARTITION, header, data).lsn
            except KafkaError:
                return False  # The range is held or retiring, or the disk is full.
            self.end_offset += 1
            self._appended_log_start = log_start
            self._appended_lsn += len(some)
            self._appended_bytes += sum(map(len, some))
            self._records.append((self._appended_lsn, position))
            del unappended[: len(some)]
        if len(self._records) > MAX_COMMITTED_RECORDS:
            self._forget_committed()
        return True

    def _postpone(self) -> None:
        if not self._is_postponed:
            self._is_postponed = True
            self._scheduler.call_later(RETRY_MS, self._retry)

    def _retry(self) -> None:
        self._is_postponed = False
        self.step()

    # Barriers.

    def _start_barrier(self) -> None:
        if self._has_successors():
            self._postpone()
            return
        waiters, self._barrier_waiters = self._barrier_waiters, []
        self._barriers_started += 1
        self._replica.when_replicated(partial(self._replicated, self._barriers_started, waiters))

    # fault point: shard.barrier-during-split
    def _has_successors(self) -> bool:
        """Whether other ranges may own the shards. Leading this one then proves nothing."""
        return self._replica.is_retiring

    def _replicated(self, barrier: int, waiters: list[Callback], error: Exception | None) -> None:
        if error is None and self._is_intact():
            self._barriers_completed = barrier
            notify_all_callbacks(self._scheduler, waiters, None)
        else:
            self._barrier_waiters += waiters
            self._break()
            self._schedule_step()

    def begin_confirmation(self) -> Confirmation:
        """Return a function that calls `done(None)` once it is certain that this node leads the range right now.

        A commit or a barrier that begins after this call is proof enough, so the function starts a barrier only if
        there was none. It calls `done` with a `StoreFailed` if the term ends first.
        """
        return partial(self._confirm, self.lsn, self._barriers_started)

    # fault point: shard.confirm-leadership
    def _confirm(self, lsn: int, barriers: int, done: Callback) -> None:
        if self.failure is None and (self._durable_lsn > lsn or self._barriers_completed > barriers):
            done(None)
        else:
            self.when_replicated(done)

    # Flushes.

    def _start_flush(self) -> None:
        if self._wanted_lsn <= self._durable_lsn:
            self._flushing_lsn = self._durable_lsn
            self._scheduler.call_soon(self._committed, self._durable_lsn, None)
        else:
            self._flushing_lsn, position = self._records[bisect_left(self._records, (self._wanted_lsn,))]
            self._replica.when_durable(position, partial(self._committed, self._flushing_lsn))

    def _committed(self, lsn: int, error: Exception | None) -> None:
        if error is not None:
            self._break()
        elif not self._is_closed:
            self._durable_lsn = max(lsn, self._durable_lsn)
            self._durable_waiters.fire(self._durable_lsn)

    def _forget_committed(self) -> None:
        count = bisect_right(self._records, self._replica.durable_lsn, key=_POSITION)
        if count and self._is_intact():
            self._durable_lsn = max(self._records[count - 1][0], self._durable_lsn)
            del self._records[:count]

    # The end of the term.

    def _break(self) -> None:
        """Append no more. Waiters are told after `end`, when the owner has closed their connections."""
        if self.failure is None:
            self.failure = NotLeading(None)
            self._scheduler.call_soon(self._on_broken)

    def end(self) -> None:
        """End the term. Waiters get their errors in a later event-loop iteration."""
        self.failure = self.failure or NotLeading(None)
        self._is_closed = True
        self._schedule_step()

    def _fail_waiters(self) -> None:
        waiters, self._barrier_waiters = self._barrier_waiters, []
        notify_all_callbacks(self._scheduler, waiters, self.failure)
        self._durable_waiters.fire_all(
            OutcomeUnknown(f"the change may or may not be committed: {self.failure}")
        )
