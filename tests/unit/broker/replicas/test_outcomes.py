"""How a replica derives transaction outcomes from its log and the metadata when one is ahead of the other."""

from __future__ import annotations

from types import SimpleNamespace

from broker.metadata.records import first_segment
from broker.replicas.transactions.outcomes import RECOVERED_TERM, Outcomes, spans_of
from broker.replicas.transactions.resolution import Reports
from storage.log.partition_transactions import PartitionTransactions
from txn import keys
from txn.store import Change
from txn.transaction import State

FIRST = first_segment(20)
"""The id of the first segment of the range under test."""


class View:
    """A fake metadata store."""

    def __init__(self):
        self.records = {}

    def put(self, key, value):
        self.records[key] = SimpleNamespace(value=value)

    def get_published(self, key):
        return self.records.get(key)

    def scan(self, prefix, after=None):
        for key in sorted(self.records):
            if key.startswith(prefix) and (after is None or key > after):
                yield key, self.records[key]


class Place:
    """A fake partition whose segments start at the given offsets."""

    index = 0
    log_start_offset = 0

    def __init__(self, *begins):
        self.transactions = PartitionTransactions()
        self.begins = list(begins)
        self.end_offset = begins[-1] + 10
        self.waked = 0

    @property
    def last_stable_offset(self):
        return min(self.end_offset, *(first for _, first in self.transactions.open_transactions()), 10**9)

    def segments(self):
        return (FIRST + n for n in reversed(range(len(self.begins))))

    def segment_of(self, offset):
        return FIRST + max(n for n, begin in enumerate(self.begins) if begin <= offset)

    def segments_within(self, first, last):
        ends = [*self.begins[1:], self.end_offset]
        return [
            (FIRST + n, begin, end)
            for n, (begin, end) in enumerate(zip(self.begins, ends, strict=True))
            if begin <= last and end > first
        ]

    def wake(self):
        self.waked += 1


def batch(first, last, key):
    return SimpleNamespace(first=first, last=last, key=key)


def seq(term, number=1):
    return (term << 32) + number


def ahead():
    """Return `Outcomes` whose metadata has a later segment and a later coordinator term than the replica's log."""
    view = View()
    view.put(keys.NODE, {RECOVERED_TERM: 3})
    view.put(keys.resolved(FIRST + 1), {0: 30})
    view.put(keys.aborted(FIRST + 1, 0, 20), [22, 5])
    # These records belong to the next range and must be ignored.
    view.put(keys.resolved(first_segment(21)), {0: 90})
    view.put(keys.aborted(first_segment(21), 0, 8), [8, 4])
    return Outcomes(lambda: view, lambda key: None, lambda key: None)


def test_batch_resolved_in_a_later_segment_is_committed():
    """The batch has no header and an old coordinator term, so without the `/resolved` record it would be aborted."""
    outcomes = ahead()
    place = Place(0)
    assert outcomes.resolved(place) == 30
    outcomes.committed(place, batch(8, 8, (4, 0, seq(1))))
    assert not place.transactions.is_aborted(4, 8)
    assert place.last_stable_offset == place.end_offset


def test_abort_recorded_for_a_later_segment_applies_when_the_batch_arrives():
    outcomes = ahead()
    place = Place(0)
    outcomes.committed(place, batch(8, 8, (4, 0, seq(1))))
    place.begins.append(19)
    place.end_offset = 30
    outcomes.committed(place, batch(20, 22, (5, 0, seq(1))))
    outcomes.committed(place, batch(23, 23, (4, 0, seq(1, 2))))
    assert place.transactions.is_aborted(5, 20)
    assert not place.transactions.is_aborted(4, 23)


def test_batch_without_header_is_decided_once_its_offset_is_resolved():
    view = View()
    view.put(keys.NODE, {RECOVERED_TERM: 1})
    outcomes = Outcomes(lambda: view, lambda key: None, lambda key: None)
    place = Place(0)
    outcomes.committed(place, batch(4, 5, (4, 0, seq(1))))
    outcomes.committed(place, batch(6, 7, (5, 0, seq(1, 2))))
    assert place.last_stable_offset == 4
    view.put(keys.aborted(FIRST, 0, 4), [5, 4])
    view.put(keys.resolved(FIRST), {0: 6})
    outcomes.on_resolved_events([])
    assert place.transactions.is_aborted(4, 4)
    assert place.last_stable_offset == 6
    view.put(keys.resolved(FIRST), {0: 10})
    outcomes.on_resolved_events([])
    assert not place.transactions.is_aborted(5, 6)
    assert place.last_stable_offset == place.end_offset


def test_writes_of_aborted_transaction_are_kept_until_its_header_is_deleted():
    """A new leader may learn of the abort before the coordinator asks it for the transaction's writes."""
    view = View()
    view.put(keys.NODE, {RECOVERED_TERM: 3})
    outcomes = Outcomes(lambda: view, lambda key: None, lambda key: None)
    place = Place(0, 10)
    place.end_offset = 20
    before, after = (4, 0, seq(3)), (4, 1, seq(3, 2))
    view.put(keys.txn(before), {"state": State.OPEN.value})
    for first in (2, 12):
        outcomes.committed(place, batch(first, first + 1, before))
    # The abort arrives in a peer message, before the metadata record.
    outcomes.decide(before, aborted=True)
    view.put(keys.txn(before), {"state": State.ABORTED.value})
    view.put(keys.txn(after), {"state": State.ABORTED.value})
    outcomes.committed(place, batch(14, 15, after))
    for _ in range(2):
        assert spans_of(outcomes.writes(before)[place], 0) == [(0, FIRST, 2, 3), (0, FIRST + 1, 12, 13)]
        assert spans_of(outcomes.writes(after)[place], 0) == [(0, FIRST + 1, 14, 15)]
        outcomes.decide(before, aborted=True)
        outcomes.look()
    for key in (before, after):
        record = view.records.pop(keys.txn(key))
        outcomes.on_txn_events([Change(1, keys.txn(key), record, None)])
        assert not outcomes.writes(key)
    view.put(keys.NODE, {RECOVERED_TERM: 4})
    assert not outcomes._aborted


def test_aborted_transactions_in_the_same_segments_get_distinct_records():
    """The key of an `/aborted` record includes the segment and the first offset."""
    view = View()
    outcomes = Outcomes(lambda: view, lambda key: None, lambda key: None)
    place = Place(0, 10)
    place.end_offset = 20
    one, other = (4, 0, seq(1)), (5, 0, seq(1, 2))
    for key, first in ((one, 2), (other, 4), (other, 10), (one, 12)):
        outcomes.committed(place, batch(first, first, key))
    for key in (one, other):
        view.put(keys.txn(key), {"state": State.ABORTED.value})
        outcomes.decide(key, aborted=True)
    nobody = SimpleNamespace(serve=lambda kind, handle: None)
    _, limit, is_all, resolved, ranges = Reports(None, None, outcomes, nobody)._of(place)
    assert (limit, is_all, resolved) == (20, True, [(FIRST, 10), (FIRST + 1, 20)])
    named = {keys.aborted(segment, 0, first): [last, producer] for segment, first, last, producer in ranges}
    assert len(named) == len(ranges) == 4
    for key, value in named.items():
        view.put(key, value)
    view.put(keys.resolved(FIRST + 1), {0: 20})
    # After the headers are deleted, another replica derives the same outcomes from these records alone.
    for key in (one, other):
        del view.records[keys.txn(key)]
    learning = Outcomes(lambda: view, lambda key: None, lambda key: None)
    again = Place(0, 10)
    for key, first in ((one, 2), (other, 4), (other, 10), (one, 12)):
        learning.committed(again, batch(first, first, key))
        assert again.transactions.is_aborted(key[0], first)


def test_transaction_below_log_start_does_not_hold_back_last_stable_offset():
    """Its header and its `/resolved` record are both deleted, so nothing else would ever decide it."""
    outcomes = Outcomes(View, lambda key: None, lambda key: None)
    place = Place(0)
    outcomes.committed(place, batch(2, 5, (4, 0, seq(1))))
    for start, stable in ((5, 2), (6, place.end_offset)):
        place.log_start_offset = start
        outcomes.on_resolved_events()
        assert place.last_stable_offset == stable
