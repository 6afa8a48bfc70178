"""Compares aborted ranges with a set of offsets. A replica learns overlapping ranges from batches and from
metadata.
"""

from hypothesis import example, given
from hypothesis import strategies as st

from storage.log.partition_transactions import PartitionTransactions

END = 30
RANGES = st.lists(st.lists(st.integers(0, END - 1), min_size=2, max_size=2).map(sorted), max_size=8)


@given(RANGES, st.integers(0, END))
@example([[11, 13], [14, 16], [11, 19]], 0)
def test_overlapping_ranges_hide_their_union(ranges, log_start):
    known = PartitionTransactions()
    for first, last in ranges:
        known.add_aborted(7, first, last)
    known.drop_aborted_below(log_start)
    for offset in range(log_start, END):
        is_aborted = any(first <= offset <= last for first, last in ranges)
        assert known.is_aborted(7, offset) == is_aborted
        assert len(known.aborted_within(offset, offset)) == is_aborted
    assert known.aborted_count == len(known.aborted_within(0, END))
