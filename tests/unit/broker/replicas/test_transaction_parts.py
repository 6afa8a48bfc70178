"""Transaction resolution and write tracking in a cluster, each part in isolation."""

from __future__ import annotations

from types import SimpleNamespace

from broker.replicas.transactions.resolution import ClusterResolution, Reports
from txn.coordinator.resolution import PASS_DELAY_MS

from broker.peers.transactions import OutcomesResponse, PartitionOutcomes
from storage.log.partition_transactions import PartitionTransactions
from tests.support.sim.loop import SimScheduler
from txn.store import Delete
from txn.transaction import SegmentWrite, State, Transaction


class Place:
    """A fake partition."""

    index = 0


class Store:
    def __init__(self):
        self.deleted = []

    def takes(self):
        return True

    def get(self, key):
        return None

    def apply(self, ops, *, lazily=False):
        self.deleted += [op.key for op in ops if isinstance(op, Delete)]


def test_report_requested_before_abort_does_not_resolve_the_transaction():
    """Its batches may have arrived after the report. If its header were deleted, they would stay open forever."""
    scheduler, store = SimScheduler(), Store()
    partition = Place()
    topics = SimpleNamespace(ranges={}, group_of=lambda _: 7, partitions_of=lambda _: {0: partition})
    asked = []
    settlement = ClusterResolution(
        store, scheduler, topics, SimpleNamespace(start_call=lambda group, request, done: asked.append(done))
    )

    def aborted(seq, first, last):
        transaction = Transaction("x", 1, 0, seq, 0, 0, State.ABORTED)
        transaction.writes = {partition: {70: SegmentWrite(first, last)}}
        settlement.finished(transaction)

    aborted(1, 0, 4)
    scheduler.advance(PASS_DELAY_MS)
    aborted(2, 5, 9)
    asked.pop()(OutcomesResponse([PartitionOutcomes(0, 5, True, [(70, 5)], [(70, 0, 4, 1)])]))
    assert len(store.deleted) == 1
    scheduler.advance(PASS_DELAY_MS)
    # This report was requested after the abort, so writes above the limit were lost and cannot appear later.
    asked.pop()(OutcomesResponse([PartitionOutcomes(0, 5, True, [], [])]))
    assert len(store.deleted) == 2
    scheduler.advance(PASS_DELAY_MS)
    assert not asked


def test_report_distinguishes_aborted_transactions_at_a_segment_boundary():
    """One continues from the previous segment and the other starts at the boundary. Each needs its own record."""
    transactions = PartitionTransactions()
    transactions.add_aborted(1, 2, 7)
    transactions.add_aborted(4, 5, 5)
    partition = SimpleNamespace(
        index=0,
        last_stable_offset=9,
        end_offset=9,
        transactions=transactions,
        segments_within=lambda first, last: [
            one for one in [(70, 0, 5), (71, 5, 9)] if one[1] <= last and one[2] > first
        ],
    )
    outcomes = SimpleNamespace(resolved=lambda _: 1)
    reports = Reports(SimpleNamespace(), SimpleNamespace(), outcomes, SimpleNamespace(serve=lambda *_: None))
    index, limit, is_all, segments, ranges = reports._of(partition)
    assert (index, limit, is_all) == (0, 9, True)
    assert sorted(ranges) == [(70, 2, 4, 1), (71, 2, 7, 1), (71, 5, 5, 4)]
    # The limit is reported per segment, because a lagging replica may have only the first one.
    assert segments == [(70, 5), (71, 9)]
