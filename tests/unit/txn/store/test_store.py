"""Tests `MetaStore` end to end: value round trips, limits and failed batches."""

from __future__ import annotations

from enum import Enum, IntEnum
from typing import Any, NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.unit.txn.store.node import Leader
from txn.store import (
    ABSENT,
    Conflict,
    Delete,
    InvalidOperation,
    LimitExceeded,
    MetaStore,
    Op,
    Options,
    Put,
)
from txn.store.core.ops import Applied

OPTIONS = Options(max_key_bytes=64, max_value_bytes=1000, max_batch_bytes=3000)


def fresh() -> MetaStore:
    return Leader(None, OPTIONS).store


def test_get_scan_and_count() -> None:
    store = fresh()
    applied = store.apply([Put("/i/b", 2), Put("/i/a", 9), Put("/q/1", "s")])
    assert applied == Applied(1)
    assert store.get("/i/a") == (9, 1)
    assert store.get("/none") is None
    assert list(store.scan("/i/", after="/i/a", limit=5)) == [("/i/b", (2, 1))]
    assert store.count("/i/") == 2
    assert len(store) == 3


plain = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=False)
    | st.text(st.characters(exclude_categories=["Cs"]), max_size=20)
    | st.binary(max_size=20),
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.dictionaries(
            st.text(st.characters(exclude_categories=["Cs"]), max_size=8) | st.integers(-5, 2**40),
            inner,
            max_size=4,
        )
    ),
    max_leaves=12,
)


@settings(max_examples=60)
@given(values=st.lists(plain, min_size=1, max_size=6), snapshot=st.booleans())
def test_values_round_trip(values: list[Any], snapshot: bool) -> None:
    node = Leader()
    node.apply(*(Put(f"/{number}", value) for number, value in enumerate(values)))
    expected = dict(node.store.scan(""))
    again = node.from_snapshot() if snapshot else Leader()
    again.replicated.committed(1, node.log[1], own=False)
    found = dict(again.view.scan(""))
    assert found == expected
    assert repr(found) == repr(expected)  # 1, 1.0 and True compare equal, so compare the reprs


class Colour(Enum):
    RED = "red"


class Number(IntEnum):
    ONE = 1


class Pair(NamedTuple):
    left: int
    right: int


@pytest.mark.parametrize(
    "value",
    [(1, 2), Pair(1, 2), Colour.RED, Number.ONE, {1, 2}, 2**64, -(2**63) - 1, object(), "\ud800", {(1,): 2}],
    # A repr may contain an address, which would give each test process different ids.
    ids=lambda value: type(value).__name__,
)
def test_value_that_does_not_round_trip_is_refused(value: Any) -> None:
    store = fresh()
    for wrapped in (value, [value], {"k": [{"deep": value}]}):
        with pytest.raises(InvalidOperation):
            store.apply([Put("/a", 1), Put("/b", wrapped)])
    assert len(store) == 0
    assert store.lsn == 0


def test_infinitely_nested_value_is_refused() -> None:
    value: list[Any] = []
    value.append(value)
    with pytest.raises(InvalidOperation):
        fresh().apply([Put("/a", value)])


def test_key_that_is_not_valid_text_is_refused() -> None:
    with pytest.raises(InvalidOperation):
        fresh().apply([Put("/\ud800", 1)])


class TestLimits:
    @pytest.mark.parametrize(
        ("ops", "what"),
        [
            ([Put("/" + "k" * 64, 1)], "64 bytes"),
            ([Put("/v", "x" * 1000)], "/v: a value of 1003 bytes, the limit is 1000"),
            ([Put(f"/{n}", "x" * 900) for n in range(4)], "the limit is 3000"),
        ],
    )
    def test_nothing_is_applied(self, ops: list[Op], what: str) -> None:
        store = fresh()
        with pytest.raises(LimitExceeded, match=what):
            store.apply([Put("/i/first", 1), *ops])
        assert (store.lsn, len(store)) == (0, 0)
        assert store.apply([Put("/q/1", 1)]) == Applied(1)

    def test_up_to_the_limit(self) -> None:
        store = fresh()
        store.apply(
            [Put("/" + "k" * 63, 1), Put("/v", "x" * 997), Put("/w", "x" * 997), Put("/u", "x" * 700)]
        )
        assert len(store) == 4

    @pytest.mark.parametrize(
        "options",
        [
            {"max_batch_bytes": 0},
            {"max_key_bytes": -1},
            {"max_value_bytes": 0},
            {"snapshot_step_records": 0},
        ],
    )
    def test_invalid_limits_are_refused(self, options: dict[str, int]) -> None:
        with pytest.raises(ValueError):
            Options(**options)  # type: ignore[arg-type]


def test_a_batch_that_fails_leaves_no_trace_anywhere() -> None:
    node = Leader(None, OPTIONS)
    store = node.store
    store.apply([Put("/i/a", 1)])
    node.commit(node.last)
    node.scheduler.run_until_idle()
    events: list[Any] = []
    store.watch(events.extend, prefix="")
    changes = len(node.log)
    batches: list[list[Op]] = [
        [Put("/i/b", 2), Delete("/i/a", ABSENT)],
        [Delete("/i/a"), Put("/i/c", object())],
        [Put("/i/a", 5), Put("", 1)],
    ]
    for ops in batches:
        with pytest.raises((Conflict, InvalidOperation)):
            store.apply(ops)
    node.commit(node.last)
    node.scheduler.run_until_idle()
    assert len(events) == 1
    assert len(node.log) == changes
    assert list(store.scan("")) == [("/i/a", (1, 1))]


def test_a_batch_without_effect_writes_nothing_and_has_the_last_lsn() -> None:
    node = Leader(None, OPTIONS)
    store = node.store
    store.apply([Put("/a", 1)])
    node.commit(node.last)
    node.scheduler.run_until_idle()
    changes = len(node.log)
    for ops in ([], [Delete("/none")], [Put("/b", 1), Delete("/b")]):
        assert store.apply(ops) == Applied(1)
    node.commit(node.last)
    node.scheduler.run_until_idle()
    assert len(node.log) == changes


def test_versions_continue_after_a_restart() -> None:
    node = Leader(None, OPTIONS)
    store = node.store
    store.apply([Put("/a", 1), Put("/q/1", 1)])
    store.apply([Delete("/a"), Delete("/q/1")])
    node.commit(node.last)
    store = node.from_snapshot().store
    assert store.lsn == 2
    assert store.apply([Put("/a", 1, ABSENT), Put("/q/1", 1)]) == Applied(3)
    assert store.get("/a") == (1, 3)
