"""Transaction resolution and write tracking in a cluster, each part in isolation."""

from __future__ import annotations

from types import SimpleNamespace

from broker.peers.transactions import OutcomesResponse, PartitionOutcomes
from broker.replicas.transactions.resolution import ClusterResolution, Reports
from tests.support.sim_loop import SimScheduler
from txn.coordinator.resolution import PASS_DELAY_MS
from txn.participant.buffer import PartitionTransactions
from txn.store import Delete
from txn.transaction import SegmentWrite, State, Transaction


class Place:
    """A partition."""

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


def test_a_report_from_before_an_abort_says_nothing_of_what_it_wrote():
    """That nothing is above the limit was true then. Without its header the batches would be open for ever."""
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
    # Asked after its end: what is above the limit can never come.
    asked.pop()(OutcomesResponse([PartitionOutcomes(0, 5, True, [], [])]))
    assert len(store.deleted) == 2
    scheduler.advance(PASS_DELAY_MS)
    assert not asked


def test_a_report_tells_two_aborted_transactions_apart_where_a_segment_begins():
    """One reaches over from the segment before, another begins where the segment does: each is a record of its own."""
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
    # Each segment says so by itself: a replica that is behind may have the first one alone.
    assert segments == [(70, 5), (71, 9)]
