"""Settlement: the outcomes of finished transactions move to their segments, and their headers are collected.

After a pass, everything below `/resolved/<segment>` of a partition is visible unless a range under `/aborted/` covers
it (design T8), so the headers and op records of the transactions that lie wholly below are not needed any more. What
is written is safe in any prefix: aborted ranges first, then the resolved offsets, then the deletions; the store's log
keeps that order.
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
"""With so many a pass comes at once: all requests wait while it runs, so it is to be short."""
BATCH_OPS = 2_000


class _Finished(Struct, eq=False):
    key: keys.TxnKey
    op_count: int
    has_header: bool
    aborted: bool
    writes: dict[Partition, WritesBySegment]
    """What is not settled yet of what it wrote."""


class Resolution:
    """Collects finished transactions in passes that run beside the work and that nobody waits for."""

    def __init__(self, store: MetaStore, scheduler: Scheduler) -> None:
        self._store = store
        self._scheduler = scheduler
        self._queue: list[_Finished] = []
        """No pass has seen them."""
        self._held: Backlog[_Finished] = Backlog()
        """By the first offset that is not settled."""
        self._enough = PASS_TRANSACTIONS
        self._timer: Timer | None = None

    def settled_offset(self, partition: Partition) -> int:
        """Return the offset below which the outcome of every transaction is recorded under its segment."""
        unrecorded = [span(one.writes[partition])[0] for one in self._queue if one.writes.get(partition)]
        held = self._held.lowest(partition)
        return min([partition.last_stable_offset, *unrecorded, *([] if held is None else [held])])

    def finished(self, transaction: Transaction, *, has_header: bool = True) -> None:
        """A transaction reached its end. Without a header (lost in a crash): its batches are aborted, by T3."""
        aborted = transaction.state is State.ABORTED
        self._queue.append(
            _Finished(transaction.key, transaction.op_count, has_header, aborted, dict(transaction.writes))
        )
        if len(self._queue) == self._enough:
            self.close()
            self._timer = self._scheduler.call_later(1, self._timed_pass)  # behind this one's answer
        elif self._timer is None:
            self._timer = self._scheduler.call_later(PASS_DELAY_MS, self._timed_pass)

    def forget_partition(self, partition: Partition) -> None:
        """The partition's topic is deleted: nothing of it needs settling."""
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
            return  # the store says so to everyone; recovery settles from the headers that stand
        if self._held:
            self._timer = self._scheduler.call_later(PASS_DELAY_MS, self._timed_pass)

    def run(self) -> None:
        """One pass over what has finished since the last one, and what is not held back any more."""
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
            # Never at or above the high watermark: what a crash cuts off gets its offsets used again (T8).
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
        # What a pass costs however few it settles must be shared by enough of them.
        self._enough = max(PASS_TRANSACTIONS, (len(new) + sum(len(put.value) for put in moved)) // 8)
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
    """Of a transaction's header and its op records."""
    return [Delete(keys.txn(key)), *[Delete(keys.txn_op(key, number)) for number in range(op_count)]]
