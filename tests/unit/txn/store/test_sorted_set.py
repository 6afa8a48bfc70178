from __future__ import annotations

import random

import pytest

from txn.store.core.sorted_set import MAX_BUFFERED, LazySortedSet


@pytest.mark.parametrize("seed", range(5))
def test_behaves_as_a_sorted_set(seed: int) -> None:
    rng = random.Random(seed)
    members = set(rng.sample(range(3000), 500))
    late = LazySortedSet(members)
    for _ in range(3000):
        member = rng.randrange(3000)
        if member in members:
            members.remove(member)
            late.remove(member)
        else:
            members.add(member)
            late.add(member)
        assert len(late) == len(members)
        if rng.random() < 0.02:
            low = rng.choice([None, rng.randrange(3000)])
            high = rng.choice([None, rng.randrange(3000)])
            above = rng.random() < 0.5
            expected = [
                m
                for m in sorted(members)
                if (low is None or m > low or (m == low and not above)) and (high is None or m < high)
            ]
            limit = rng.randrange(1, 50)
            assert late.between(low, high, limit, above=above) == expected[:limit]
            assert late.rank(member) == sum(1 for m in members if m < member)


def test_items_added_and_removed_between_reads_are_never_sorted() -> None:
    late = LazySortedSet(["b"])
    late.add("a")
    late.remove("a")
    late.remove("b")
    late.add("b")
    assert late.between(None, None, 9) == ["b"]


def test_pending_changes_per_read_are_bounded() -> None:
    late: LazySortedSet[int] = LazySortedSet()
    for number in range(10 * MAX_BUFFERED):
        late.add(number)
        assert len(late._added) < MAX_BUFFERED
    for number in range(10 * MAX_BUFFERED):
        late.remove(number)
        assert len(late._removed) < MAX_BUFFERED
    assert late.between(None, None, 1) == []
