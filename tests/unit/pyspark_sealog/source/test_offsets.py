"""Rate limits, the division of ranges among tasks, and the checkpoint format."""

import pytest

from pyspark_sealog.client.partitions import OffsetRange
from pyspark_sealog.source.offsets import START_PREFIX, from_json, rate_limited, split_ranges, to_json
from wire.client.metadata import TopicPartition

A, B, C = (TopicPartition("t", n) for n in range(3))


def test_a_limit_is_shared_in_proportion_to_lag_and_no_partition_starves() -> None:
    start, end = {A: 0, B: 0, C: 10}, {A: 900, B: 99, C: 11}
    taken = rate_limited(start, end, 100)
    assert taken == {A: 90, B: 9, C: 11}
    assert rate_limited(start, end, 1_000) == end
    assert rate_limited(start, {A: 900, B: 0, C: 10}, 1) == {A: 1, B: 0, C: 10}


def test_limited_batches_reach_the_end() -> None:
    for limit in (1, 2, 7, 100):
        at, end, batches = {A: 0, B: 5}, {A: 50, B: 60, C: 3}, 0
        at[C] = 0
        while at != end:
            new = rate_limited(at, end, limit)
            assert all(at[part] <= new[part] <= end[part] for part in end)
            assert new != at
            at, batches = new, batches + 1
        assert batches >= 108 // (limit + 3)


@pytest.mark.parametrize(("at_least", "longest"), [(0, 0), (2, 0), (7, 0), (0, 10), (5, 33), (500, 0)])
def test_split_ranges_cover_the_same_offsets(at_least: int, longest: int) -> None:
    ranges = [OffsetRange(A, 5, 105), OffsetRange(B, 0, 0), OffsetRange(C, 7, 17)]
    pieces = split_ranges(ranges, at_least, longest)
    for one in ranges:
        own = [piece for piece in pieces if piece.part == one.part]
        assert [n for piece in own for n in range(piece.start, piece.end)] == [*range(one.start, one.end)]
    assert all(len(piece) for piece in pieces)
    assert not longest or all(len(piece) <= longest for piece in pieces)
    assert len(pieces) >= min(at_least - 1, 110)
    assert split_ranges([], at_least, longest) == []


def test_offsets_are_written_as_the_kafka_connector_writes_them() -> None:
    offsets = {TopicPartition("b", 0): 4, TopicPartition("a", 10): 3, TopicPartition("a", 2): 1}
    assert str(to_json(offsets)) == "{'a': {'2': 1, '10': 3}, 'b': {'0': 4}}"
    assert from_json(to_json(offsets)) == offsets


def test_start_offsets_are_kept_apart_from_end_offsets() -> None:
    combined = to_json({A: 9, B: 4}) | to_json({A: 7}, START_PREFIX)
    assert (from_json(combined), from_json(combined, START_PREFIX)) == ({A: 9, B: 4}, {A: 7})
