"""The `Journal` of a coordinator shard's store: it appends the store's batches to one partition of a range.

A journal serves one term of the range's leader. Nothing is ever rolled back: when the term ends, the store is thrown
away, and the next leader loads it from the committed log. Log sequence numbers therefore mean nothing outside the term.

Batches collect in memory until a caller waits for them, or for `LINGER_MS`, and then form one record. Appending a
record starts no flush. The shards of a range share the flush that any of them asks for.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable
from functools import partial
from operator import itemgetter
from typing import Final

from broker.coordinator import shard_log
from raftish.core.leader import Leadership
from raftish.core.raft import Raft
from storage.io.clock import Scheduler
from storage.log.replicated.replica import RangeReplica
from txn.store import NotLeading, OutcomeUnknown, StoreFailed, TryAgain
from txn.store.core.state import Batch
from txn.store.core.waiters import Callback, Waiters
from wire.errors import KafkaError

LINGER_MS: Final = 100
MAX_LINGERING_BYTES: Final = 64 << 10
RETRY_MS: Final = 10
"""How often a record is offered again to a range that takes no writes at the moment."""
MAX_COMMITTED_RECORDS: Final = 32
"""The positions of committed records are forgotten in bulk, at the latest when there are this many."""
LOADED_LSN: Final = 1
"""The version of all records that were loaded."""
_POSITION: Final = itemgetter(1)

Confirmation = Callable[[Callback], None]


class ShardJournal:
    """The journal of shard `number`, whose range this node leads and has committed in.

    Args:
        scheduler: The node's, because waiters get their errors after the term has ended.
        metadata_index: Returns how far this node has applied the cluster metadata.
        on_broken: Called if the range has refused or lost a record. The owner must then end the Raft term.

    Attributes:
        log_start: Written into every record; see `ShardMarks`.
        appended_bytes: The size of all records that this journal has appended.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        raft: Raft,
        leadership: Leadership,
        replica: RangeReplica,
        number: int,
        log_start: int,
        metadata_index: Callable[[], int],
        on_broken: Callable[[], None],
    ) -> None:
        self.log_start = log_start
        self.appended_bytes = 0
        self.failure: StoreFailed | None = None
        self.closed = False
        self._scheduler = scheduler
        self._raft = raft
        self._leadership = leadership
        self._replica = replica
        self._number = number
        self._log = replica.partition(number)
        self._end_offset = self._log.end_offset
        self._metadata_index = metadata_index
        self._on_broken = on_broken
        self._payloads: list[bytes] = []
        self._payload_bytes = 0
        self._lsn = self._appended_lsn = self._durable_lsn = LOADED_LSN
        self._records: list[tuple[int, int]] = []
        """(last lsn, position in the range) of the latest records, including all that are not committed."""
        self._durable_waiters = Waiters(scheduler)
        self._postponed_barriers: list[Callback] = []
        self._barriers_started = self._barriers_completed = 0
        self._is_lingering = self._is_postponed = False

    # Appending.

    def begin(self) -> int:
        leadership, replica = self._leadership, self._replica
        if self.failure is not None or self._raft.leadership is not leadership:
            raise self.failure or NotLeading(None)
        if (
            self._is_postponed
            or replica.is_held
            or replica.is_retiring
            or leadership.transfer_target is not None
            or leadership.is_nearly_full
        ):
            raise TryAgain(f"the range of coordinator shard {self._number} takes no writes at the moment")
        return self._lsn + 1

    def append(self, batch: Batch, payload: bytes) -> None:
        self._lsn = batch.lsn
        self._payloads.append(payload)
        self._payload_bytes += len(payload)
        if self._payload_bytes > MAX_LINGERING_BYTES:
            self.write()
        elif not self._is_lingering:
            self._is_lingering = True
            self._scheduler.call_later(LINGER_MS, self._lingered, batch.lsn)

    def _lingered(self, lsn: int) -> None:
        if lsn > self._appended_lsn:
            self.write()
        self._is_lingering = bool(self._payloads) and self.failure is None
        if self._is_lingering:
            self._scheduler.call_later(LINGER_MS, self._lingered, self._lsn)

    def rewrite(self, payload: bytes, *, log_start: int | None = None) -> None:
        """Append a batch that repeats current values, and so changes nothing in the store. Call `begin` first.

        Args:
            log_start: The new log start, if this batch completes a copy of the store that began at that offset.
        """
        self._payloads.append(payload)
        if log_start is not None:
            self.log_start = log_start
        self.write()

    @property
    def end_offset(self) -> int:
        """The offset of the next record."""
        return self._end_offset

    def flush_now(self) -> None:
        if self.write():
            self._replica.request_flush()

    def write(self) -> bool:
        """Append the collected batches to the range. Returns False if that has to wait or the journal has failed."""
        if not self._is_intact():
            self._break()
            return False
        if not self._payloads:
            return True
        if self._leadership.transfer_target is not None:
            return self._postpone()
        header, data = shard_log.encode(
            self.log_start, self._metadata_index(), self._payloads, self._scheduler.now_ms()
        )
        try:
            position = self._replica.append(self._number, header, data).lsn
        except KafkaError:
            # The range is held or retiring, or the disk is full.
            return self._postpone()
        self._records.append((self._lsn, position))
        if len(self._records) > MAX_COMMITTED_RECORDS:
            self._forget_committed()
        self._appended_lsn = self._lsn
        self._end_offset += 1
        self.appended_bytes += len(data)
        self._payloads = []
        self._payload_bytes = 0
        return True

    # fault point: shard.journal-is-intact
    def _is_intact(self) -> bool:
        """Whether the partition has every record of this journal. A later record must never follow a gap."""
        return (
            self.failure is None
            and self._raft.leadership is self._leadership
            and self._log.end_offset == self._end_offset
        )

    def _postpone(self) -> bool:
        if not self._is_postponed:
            self._is_postponed = True
            self._scheduler.call_later(RETRY_MS, self._retry)
        return False

    def _retry(self) -> None:
        self._is_postponed = False
        if not self.write():
            return
        barriers, self._postponed_barriers = self._postponed_barriers, []
        for callback in barriers:
            self.when_replicated(callback)
        if self._durable_waiters:
            self._commit(self._lsn)

    # The replicated level.

    def when_replicated(self, callback: Callback) -> None:
        if self.closed:
            self._scheduler.call_soon(callback, self.failure)
        elif self.write() and not self._has_successors():
            self._barriers_started += 1
            self._replica.when_replicated(partial(self._replicated, self._barriers_started, callback))
        else:
            self._postponed_barriers.append(callback)
            self._postpone()

    # fault point: shard.barrier-during-split
    def _has_successors(self) -> bool:
        """Whether another range may own the shard. Leading this one then proves nothing."""
        return self._replica.is_retiring

    def _replicated(self, barrier: int, callback: Callback, error: Exception | None) -> None:
        if error is None and self._is_intact():
            self._barriers_completed = barrier
            callback(None)
        elif self.closed:
            callback(self.failure)
        else:
            self._postponed_barriers.append(callback)
            self._break()

    def begin_confirmation(self) -> Confirmation:
        """Return a function that calls `done(None)` once it is certain that this node leads the shard right now.

        A commit or a barrier that begins after this call is proof enough, so the function starts a barrier only if
        there was none. It calls `done` with a `StoreFailed` if the term ends first.
        """
        return partial(self._confirm, self._lsn, self._barriers_started)

    # fault point: shard.confirm-leadership
    def _confirm(self, lsn: int, barriers: int, done: Callback) -> None:
        if self.failure is None and (self._durable_lsn > lsn or self._barriers_completed > barriers):
            done(None)
        else:
            self.when_replicated(done)

    # The committed level.

    @property
    def durable_lsn(self) -> int:
        if self._is_intact():
            self._forget_committed()
        return self._durable_lsn

    def _forget_committed(self) -> None:
        count = bisect_right(self._records, self._replica.durable_lsn, key=_POSITION)
        if count:
            self._durable_lsn = max(self._records[count - 1][0], self._durable_lsn)
            del self._records[:count]

    def when_durable(self, lsn: int, callback: Callback) -> None:
        """Call back when `lsn` is committed. Raises ValueError if it has not been assigned yet."""
        if lsn > self._lsn:
            raise ValueError(f"lsn {lsn} has not been given yet, the last is {self._lsn}")
        self._durable_waiters.add(lsn, callback)
        if self.closed:
            self._scheduler.call_soon(self._fail_waiters)
        elif lsn <= self._appended_lsn or self.write():
            self._commit(lsn)

    def _commit(self, lsn: int) -> None:
        """Flush the record that contains `lsn`, and then notify the waiters."""
        if lsn <= self._durable_lsn:
            self._scheduler.call_soon(self._durable_waiters.fire, self._durable_lsn)
            return
        last_lsn, position = self._records[bisect_left(self._records, (lsn,))]
        self._replica.when_durable(position, partial(self._committed, last_lsn))

    def _committed(self, lsn: int, error: Exception | None) -> None:
        if error is not None:
            self._break()
        elif not self.closed:
            self._durable_lsn = max(lsn, self._durable_lsn)
            self._durable_waiters.fire(self._durable_lsn)

    # The end of the term.

    def _break(self) -> None:
        """Refuse further batches. Waiters are told by `end`, after the owner has closed their connections."""
        if self.failure is None:
            self.failure = NotLeading(None)
            self._scheduler.call_soon(self._on_broken)

    def end(self) -> None:
        """End the term. Waiters get their errors in a later event-loop iteration."""
        self.failure = self.failure or NotLeading(None)
        self.closed = True
        self._scheduler.call_soon(self._fail_waiters)

    def _fail_waiters(self) -> None:
        barriers, self._postponed_barriers = self._postponed_barriers, []
        for callback in barriers:
            self._scheduler.call_soon(callback, self.failure)
        self._durable_waiters.fire(self._durable_lsn)
        self._durable_waiters.fire_all(
            OutcomeUnknown(f"the batch may or may not be committed: {self.failure}")
        )
