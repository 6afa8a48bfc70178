"""The choices of the compaction policy."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from storage.cleanup.compaction import Candidate, Extent, choose
from storage.cleanup.policy import CleanupPolicy

NOW = 1_000_000
COMPACT = CleanupPolicy(
    delete=False,
    compact=True,
    retention_ms=-1,
    retention_bytes=-1,
    segment_bytes=1_000,
    segment_ms=100_000,
    min_compaction_lag_ms=0,
    max_compaction_lag_ms=500_000,
    delete_retention_ms=60_000,
    min_dirty_ratio=0.5,
)
DELETE = replace(COMPACT, delete=True, compact=False, retention_bytes=100)


def dirty(partition: int = 0, size: int = 100, **more: Any) -> Extent:
    fields = {"newest_ms": NOW - 10, "dirty": True, "cleanable": True} | more
    return Extent(partition=partition, size_bytes=size, **fields)


def clean(partition: int = 0, size: int = 100, **more: Any) -> Extent:
    return dirty(partition, size, dirty=False, **more)


def segment(number: int, *extents: Extent, **more: Any) -> Candidate:
    fields = {
        "size_bytes": 100,
        "created_ms": NOW - 20,
        "parent": number - 1,
        "cleaned_ms": NOW if any(not extent.dirty for extent in extents) else None,
    } | more
    return Candidate(number=number, extents=extents, **fields)


COMPACTIONS: dict[str, tuple[list[Candidate], dict[int, set[int]] | None]] = {
    "no segments": ([], None),
    "all dirty": ([segment(1, dirty()), segment(2, dirty())], {1: {0}, 2: {0}}),
    "a third is dirty": ([segment(1, clean()), segment(2, clean()), segment(3, dirty())], None),
    "half is dirty": ([segment(1, clean()), segment(2, dirty())], {1: {0}, 2: {0}}),
    "a large clean partition does not hide a small dirty one": (
        [segment(1, clean(0, 9_000)), segment(2, dirty(0), dirty(1))],
        {2: {1}},
    ),
    "a partition that is halfway there goes along": (
        [segment(1, clean(0, 200)), segment(2, dirty(0), dirty(1))],
        {1: {0}, 2: {0, 1}},
    ),
    "overdue by its timestamps": (
        [segment(1, clean(size=900)), segment(2, dirty(newest_ms=NOW - 500_000))],
        {1: {0}, 2: {0}},
    ),
    "overdue although its timestamps are ahead": (
        [segment(1, clean(size=900)), segment(2, dirty(newest_ms=2 * NOW), created_ms=NOW - 500_000)],
        {1: {0}, 2: {0}},
    ),
    "an open transaction stops its own partition only": (
        [
            segment(1, dirty(0), dirty(1)),
            segment(2, dirty(0), dirty(1, cleanable=False)),
            segment(3, dirty(0), dirty(1)),
        ],
        {1: {0, 1}, 2: {0}, 3: {0}},
    ),
    "an unavailable segment stops the partitions in it": (
        [segment(1, dirty(0), available=False), segment(2, dirty(0), dirty(1))],
        {2: {1}},
    ),
    "recent tombstones": ([segment(1, clean(), cleaned_ms=NOW - 59_000, tombstones=True)], None),
    "expired tombstones": (
        [segment(1, clean(0), dirty(1, cleanable=False), cleaned_ms=NOW - 60_000, tombstones=True)],
        {1: {0}},
    ),
}


@pytest.mark.parametrize("case", COMPACTIONS)
def test_compaction(case: str) -> None:
    candidates, expected = COMPACTIONS[case]
    choice = choose(candidates, COMPACT, NOW)
    assert (choice and choice.segments) == expected
    assert choice is None or choice.task == "compact"


def test_min_compaction_lag_is_judged_per_partition() -> None:
    policy = replace(COMPACT, min_compaction_lag_ms=1_000)
    choice = choose([segment(1, dirty(0, newest_ms=NOW - 1_000), dirty(1, newest_ms=NOW - 999))], policy, NOW)
    assert choice is not None
    assert choice.segments == {1: {0}}


def test_a_segment_is_trimmed_when_half_of_it_has_expired() -> None:
    candidates = [
        segment(1, dirty(), expired_bytes=99),
        segment(2, dirty(), expired_bytes=100),
        segment(3, expired_bytes=1),
        segment(4, expired_bytes=100, available=False),
    ]
    choice = choose(candidates, DELETE, NOW)
    assert choice is not None
    assert (choice.task, list(choice.segments)) == ("trim", [2, 3])


def small(number: int, size: int = 100, **more: Any) -> Candidate:
    return segment(number, clean(size=size), **({"size_bytes": size, "joinable": True} | more))


def five_with_third(third: Candidate) -> list[Candidate]:
    return [small(1), small(2), third, small(4), small(5)]


JOINS: dict[str, tuple[list[Candidate], list[int]]] = {
    "four": ([small(n) for n in range(1, 5)], [1, 2, 3, 4]),
    "three are not worth it": ([small(n) for n in range(1, 4)], []),
    "as many as fit": ([small(n) for n in range(1, 15)], list(range(1, 11))),
    "none beside a large one": ([small(1, 900), small(2, 20), small(3, 20), small(4, 20)], []),
    "small ones after a large one": ([small(1, 900), *[small(n, 20) for n in range(2, 6)]], [2, 3, 4, 5]),
    "small ones before a large one": ([*[small(n, 20) for n in range(1, 5)], small(5, 900)], [1, 2, 3, 4]),
    "a dirty one": (five_with_third(segment(3, dirty(size=1), joinable=True)), []),
    "one with tombstones": (five_with_third(small(3, tombstones=True)), []),
    "one that is not joinable": (five_with_third(small(3, joinable=False)), []),
    "one that is not available": (five_with_third(small(3, available=False)), []),
    "not across a split or merge": (five_with_third(small(3, parent=None)), []),
    "after a split or merge": (
        [small(1), small(2, parent=None), *[small(n) for n in range(3, 6)]],
        [2, 3, 4, 5],
    ),
}


@pytest.mark.parametrize("case", JOINS)
def test_join(case: str) -> None:
    candidates, expected = JOINS[case]
    choice = choose(candidates, COMPACT, NOW)
    assert (list(choice.segments) if choice is not None else []) == expected
    assert choice is None or choice.task == "join"


def test_a_join_does_not_let_new_records_keep_old_ones_from_expiring() -> None:
    candidates = [small(n, created_ms=n * 40_000) for n in range(1, 5)]
    assert choose(candidates, DELETE, NOW) is not None
    assert choose(candidates, replace(DELETE, retention_ms=NOW), NOW) is None
