"""Resolution moves the outcomes of finished transactions to per-segment records and deletes the transactions'
records.

After a pass, every batch below `/resolved/<segment>` is visible unless a range under `/aborted/` covers it (T8), so
transactions entirely below that offset need no records. A pass writes aborted ranges, then resolved offsets, then
deletions. The store's log keeps that order, so every prefix of a pass is safe. See docs/design.md, "Resolution".
"""

from __future__ import annotations

import math
from collections import defaultdict

from msgspec import Struct

from storage.io.clock import Scheduler, Timer
from txn import keys
from txn.participant.backlog import Backlog
from txn.participant.partition import Partition
from txn.store import Delete, MetaStore, Op, Put, StoreFailed
from txn.transaction import State, Transaction, WritesBySegment, span

PASS_DELAY_MS = 250
PASS_TRANSACTIONS = 32
"""This many finished transactions trigger a pass at once. A pass blocks the event loop, so it must be short."""
BATCH_OPS = 2_000


class _Finished(Struct, eq=False):
    key: keys.TxnKey
    op_count: int
    has_header: bool
    aborted: bool
    writes: dict[Partition, WritesBySegment]
    """The writes that are not resolved yet."""


class Resolution:
    """Resolves finished transactions in background passes that no request waits for."""

    def __init__(self, store: MetaStore, scheduler: Scheduler) -> None:
        self._store = store
        self._scheduler = scheduler
        self._queue: list[_Finished] = []
        """Transactions that finished since the last pass."""
        self._held: Backlog[_Finished] = Backlog()
        """Transactions held back by the last stable offset, keyed by their first unresolved offset."""
        self._pass_threshold = PASS_TRANSACTIONS
        self._timer: Timer | None = None

    def resolved_offset(self, partition: Partition) -> int:
        """Return the offset below which the outcome of every transaction is recorded under its segment."""
        unrecorded = [span(one.writes[partition])[0] for one in self._queue if one.writes.get(partition)]
        held = self._held.lowest(partition)
        return min([partition.last_stable_offset, *unrecorded, *([] if held is None else [held])])

    def finished(self, transaction: Transaction, *, has_header: bool = True) -> None:
        """Queue a finished transaction. `has_header` is False if a crash lost its record, which aborts it (T3)."""
        aborted = transaction.state is State.ABORTED
        self._queue.append(
            _Finished(transaction.key, transaction.op_count, has_header, aborted, dict(transaction.writes))
        )
        if len(self._queue) == self._pass_threshold:
            self.close()
            self._timer = self._scheduler.call_later(1, self._timed_pass)  # after this transaction's response
        elif self._timer is None:
            self._timer = self._scheduler.call_later(PASS_DELAY_MS, self._timed_pass)

    def forget_partition(self, partition: Partition) -> None:
        """Drop the unresolved writes to a partition whose topic was deleted."""
        for finished in self._queue:
            finished.writes.pop(partition, None)
        for finished in self._held.take(partition, math.inf):
            del finished.writes[partition]
            if not finished.writes:
                self._queue.append(finished)

    def _timed_pass(self) -> None:
        self._timer = None
        try:
            self.run()
        except StoreFailed:
            return  # the store reports its own failure, and recovery resolves the remaining headers
        if self._held:
            self._timer = self._scheduler.call_later(PASS_DELAY_MS, self._timed_pass)

    def run(self) -> None:
        """Resolve the newly finished transactions and those that the last stable offset no longer holds back."""
        queue, self._queue = self._queue, []
        new: dict[Partition, list[_Finished]] = defaultdict(
            list, {one: [] for one in self._held.partitions()}
        )
        for finished in queue:
            for partition in finished.writes:
                new[partition].append(finished)
        settled = [finished for finished in queue if not finished.writes]
        aborted: list[Op] = []
        resolved: dict[int, dict[int, int]] = defaultdict(dict)
        for partition, arrived in new.items():
            # Stay below the high watermark, because offsets that a crash truncates are reused (T8).
            limit = partition.last_stable_offset
            for finished in self._held.take(partition, limit) + arrived:
                left: WritesBySegment = {}
                for segment_id, write in finished.writes.pop(partition).items():
                    if write.first < limit:
                        resolved[segment_id][partition.index] = limit
                        if finished.aborted:
                            key = keys.aborted(segment_id, partition.index, write.first)
                            aborted.append(Put(key, [min(write.last, limit - 1), finished.key[0]]))
                    if write.last >= limit:
                        left[segment_id] = write
                if left:
                    self._hold(finished, partition, left)
                elif not finished.writes:
                    settled.append(finished)
        moved = [self._moved(segment_id, offsets) for segment_id, offsets in resolved.items()]
        collected = [op for one in settled if one.has_header for op in deletions(one.key, one.op_count)]
        # Scale the threshold so that the fixed cost of a pass is spread over enough transactions.
        self._pass_threshold = max(PASS_TRANSACTIONS, (len(new) + sum(len(put.value) for put in moved)) // 8)
        ops = aborted + moved + collected
        for start in range(0, len(ops), BATCH_OPS):
            self._store.apply(ops[start : start + BATCH_OPS])

    def _moved(self, segment_id: int, offsets: dict[int, int]) -> Put:
        key = keys.resolved(segment_id)
        record = self._store.get(key)
        return Put(key, {**(record.value if record else {}), **offsets})

    def _hold(self, finished: _Finished, partition: Partition, left: WritesBySegment) -> None:
        finished.writes[partition] = left
        self._held.add(partition, span(left)[0], finished)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


def deletions(key: keys.TxnKey, op_count: int) -> list[Op]:
    """Return the operations that delete a transaction's header and op records."""
    return [Delete(keys.txn(key)), *[Delete(keys.txn_op(key, number)) for number in range(op_count)]]
