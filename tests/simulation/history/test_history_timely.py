"""Tests each real-time check with a handwritten violating history and a corrected one."""

from __future__ import annotations

from dataclasses import replace
from typing import Literal

import pytest

from tests.simulation.history import (
    Begun,
    Compacted,
    Deleted,
    EndCalled,
    Ended,
    Event,
    Fenced,
    FinalEnds,
    FinalOffset,
    FinalRead,
    OffsetListed,
    OffsetSeen,
    OffsetsSent,
    Placed,
    PlainAcked,
    Read,
    Sent,
    ShardHadLoss,
    StoppedWaiting,
    check,
    violations,
)


def kinds(events: list[Event], *, replicated: bool = False) -> list[str]:
    return [violation.kind for violation in check(events, markerless=True, replicated=replicated)]


def plain(value: str, offset: int, partition: int = 0, key: str | None = None) -> list[Event]:
    return [Sent("plain", None, "t", partition, value, key), PlainAcked(value, offset)]


def txn(number: int, *placed: tuple[int, int, str], end: str = "commit", instance: int = 0) -> list[Event]:
    """(partition, offset, value) records of one transaction of p; `end`: commit, abort or nothing."""
    events: list[Event] = [Begun("p", number, instance)]
    for partition, offset, value in placed:
        events += [Sent("p", number, "t", partition, value), Placed(value, offset)]
    if end:
        commit = end == "commit"
        events += [EndCalled("p", number, commit), Ended("p", number, commit, "acked")]
    return events


def read(
    first: int,
    position: int,
    *records: tuple[int, str],
    partition: int = 0,
    committed: bool = True,
    end: int,
    stable: int | None = None,
    begun: int = 0,
    start: int = 0,
) -> Read:
    stable = end if stable is None else stable
    return Read("t", partition, committed, first, position, records, end, stable, start, begun)


def final(
    partition: int, *values: str | None, hidden: dict[int, str] | None = None, start: int = 0
) -> list[Event]:
    """Return the final events of a partition. Only read_uncommitted consumers see the `hidden` records."""
    seen = tuple((at, value) for at, value in enumerate(values) if value is not None and at >= start)
    everything = tuple(sorted([*seen, *((hidden or {}).items())]))
    end = len(values)
    return [
        FinalRead("t", partition, True, seen, end),
        FinalRead("t", partition, False, everything, end),
        FinalEnds("t", partition, start, end, end),
    ]


TWO = [*plain("a", 0), *plain("b", 1)]


def test_a_record_must_stay_at_its_acknowledged_offset() -> None:
    assert kinds([*TWO, *final(0, "a", "b")]) == []
    moved = [*plain("a", 1), *plain("b", 0), *final(0, "b", "a")]
    assert violations.MOVED not in kinds(moved)
    assert violations.MOVED in kinds([*plain("a", 1), *plain("b", 2), *final(0, "a", "b")])


def test_a_skipped_record_is_reported() -> None:
    good = [*TWO, read(0, 2, (0, "a"), (1, "b"), end=2, begun=4), *final(0, "a", "b")]
    assert kinds(good) == []
    bad = [*TWO, read(0, 2, (1, "b"), end=2, begun=4), *final(0, "a", "b")]
    assert kinds(bad) == [violations.SKIPPED]


def test_a_read_of_a_record_that_does_not_exist_is_reported() -> None:
    aborted = txn(1, (0, 0, "x"), end="abort")
    good = [
        *aborted,
        *plain("b", 1),
        read(0, 2, (1, "b"), end=2, begun=6),
        *final(0, None, "b", hidden={0: "x"}),
    ]
    assert kinds(good) == []
    bad = [
        *aborted,
        *plain("b", 1),
        read(0, 2, (0, "x"), (1, "b"), end=2, begun=6),
        *final(0, None, "b", hidden={0: "x"}),
    ]
    assert kinds(bad) == [violations.GHOST]


@pytest.mark.parametrize("name", ["high_watermark", "last_stable", "log_start"])
def test_reported_offsets_must_not_decrease(name: str) -> None:
    sent: list[Event] = [Sent("plain", None, "t", 0, value) for value in "ab"]
    earlier = replace(read(2, 2, end=2, begun=2), **{name: 2})
    later = replace(read(2, 2, end=2, begun=3), **{name: 1})
    beside = replace(later, begun=2)
    assert kinds([*sent, earlier, beside, *final(0, "a", "b", start=2)]) == [], (
        "asked for before: it may be older"
    )
    assert violations.WENT_BACK in kinds([*sent, earlier, later, *final(0, "a", "b", start=2)])


def test_a_watermark_below_what_was_acknowledged() -> None:
    assert kinds([*TWO, read(0, 1, (0, "a"), end=1, begun=3), *final(0, "a", "b")]) == []
    assert kinds([*TWO, read(0, 1, (0, "a"), end=1, begun=4), *final(0, "a", "b")]) == [violations.BEHIND]


def test_an_unknown_last_stable_offset_is_no_decrease() -> None:
    known, later = read(0, 2, (0, "a"), (1, "b"), end=2, begun=4), read(2, 2, end=2, begun=5)
    assert kinds([*TWO, known, replace(later, last_stable=-1), *final(0, "a", "b")]) == []
    assert violations.WENT_BACK in kinds([*TWO, known, replace(later, last_stable=1), *final(0, "a", "b")])


def test_only_a_deposed_leader_may_report_an_old_watermark() -> None:
    new, old = read(0, 2, (0, "a"), (1, "b"), end=2, begun=4), read(0, 1, (0, "a"), end=1, begun=5)
    last = final(0, "a", "b")
    assert kinds([*TWO, new, replace(old, superseded=True), *last], replicated=True) == []
    found = kinds([*TWO, replace(new, superseded=True), old, *last], replicated=True)
    assert set(found) == {violations.WENT_BACK, violations.BEHIND}


def test_reading_past_an_undecided_record_is_reported() -> None:
    open_ = txn(1, (0, 0, "x"), end="")
    end: list[Event] = [EndCalled("p", 1, True), Ended("p", 1, True, "acked")]
    seen = read(0, 1, (0, "x"), end=1, begun=3)
    assert kinds([*open_, *end, seen, *final(0, "x")]) == []
    assert kinds([*open_, end[0], seen, end[1], *final(0, "x")]) == [], (
        "it may be committed before it is answered"
    )
    assert kinds([*open_, seen, *end, *final(0, "x")]) == [violations.UNDECIDED]
    stable = read(1, 1, end=1, committed=False, begun=3)
    assert kinds([*open_, stable, *end, *final(0, "x")]) == [violations.UNDECIDED], "the answer says so, too"


@pytest.mark.parametrize("end", ["commit", "abort"])
def test_lso_stuck_at_a_finished_transaction(end: str) -> None:
    over = txn(1, (0, 0, "x"), end=end)
    held = read(0, 0, end=1, stable=0, begun=len(over))
    last = final(0, "x") if end == "commit" else final(0, None, hidden={0: "x"})
    assert kinds([*over, replace(held, begun=len(over) - 1), *last]) == []
    assert kinds([*over, held, *last]) == [violations.HELD_BACK]


@pytest.mark.parametrize("end", ["commit", "abort"])
@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("loss_at", [1, 3, 5], ids=["before the write", "while open", "after the end"])
def test_only_an_abort_across_a_loss_entry_may_leave_an_orphan(end: str, durable: bool, loss_at: int) -> None:
    over = [Begun("p", 1, 0, durable), *txn(1, (0, 0, "x"), end=end)[1:]]
    over.insert(loss_at, ShardHadLoss())
    held = read(0, 0, end=1, stable=0, begun=len(over))
    last = final(0, "x") if end == "commit" else final(0, None, hidden={0: "x"})
    is_orphan = (end, durable, loss_at) == ("abort", False, 3)
    assert kinds([*over, held, *last], replicated=True) == ([] if is_orphan else [violations.HELD_BACK])


@pytest.mark.parametrize(
    ("end", "producer_id", "is_allowed"), [("abort", 7, True), ("abort", 8, False), ("commit", 7, False)]
)
def test_an_abort_may_hold_back_reads_if_its_coordinator_stopped_waiting(
    end: str, producer_id: int, is_allowed: bool
) -> None:
    over = [
        replace(one, producer_id=7) if isinstance(one, Sent) else one for one in txn(1, (0, 0, "x"), end=end)
    ]
    over.insert(-1, StoppedWaiting(producer_id))
    held = read(0, 0, end=1, stable=0, begun=len(over))
    last = final(0, "x") if end == "commit" else final(0, None, hidden={0: "x"})
    assert kinds([*over, held, *last]) == ([] if is_allowed else [violations.HELD_BACK])


def test_lso_stuck_at_a_non_transactional_record() -> None:
    held = read(1, 1, end=2, stable=1, begun=4)
    assert kinds([*TWO, replace(held, last_stable=2), *final(0, "a", "b")]) == []
    assert kinds([*TWO, held, *final(0, "a", "b")]) == [violations.HELD_BACK]
    # After the log start has advanced, the record at the last stable offset may be deleted.
    assert kinds([*TWO, replace(held, log_start=1), *final(0, None, "b", start=1)]) == []


def test_lso_stuck_at_a_fenced_transaction() -> None:
    open_ = [*plain("a", 0), *txn(1, (0, 1, "x"), end="", instance=1)]
    held = read(1, 1, end=2, stable=1, begun=6)
    last = [EndCalled("p", 1, True), Ended("p", 1, True, "failed"), *final(0, "a", None, hidden={1: "x"})]
    assert kinds([*open_, Fenced("p", 1), held, *last]) == []
    assert kinds([*open_, Fenced("p", 2), held, *last]) == [violations.HELD_BACK]


def test_a_transaction_that_is_visible_in_part() -> None:
    both = [*plain("a", 0, partition=1), *txn(1, (0, 0, "x"), (1, 1, "y"), end="")]
    call, answer = EndCalled("p", 1, True), Ended("p", 1, True, "acked")
    here = read(0, 1, (0, "x"), end=1, begun=8)
    there = read(1, 1, end=2, stable=1, partition=1, begun=9)
    last = [*final(0, "x"), *final(1, "a", "y")]
    assert kinds([*both, call, replace(there, begun=8), here, answer, *last]) == []
    assert kinds([*both, call, here, there, answer, *last]) == [violations.TORN_IN_TIME]


def test_a_producer_that_was_fenced() -> None:
    early = [*txn(1, (0, 0, "x"), end="", instance=1), EndCalled("p", 1, True), Fenced("p", 2)]
    assert kinds([*early, Ended("p", 1, True, "acked"), *final(0, "x")]) == [], (
        "it asked before it was fenced"
    )
    late = [*txn(1, (0, 0, "x"), end="", instance=1), Fenced("p", 2), EndCalled("p", 1, True)]
    assert kinds([*late, Ended("p", 1, True, "failed"), *final(0, None, hidden={0: "x"})]) == []
    assert violations.FENCED_COMMIT in kinds([*late, Ended("p", 1, True, "acked"), *final(0, "x")])
    write = [Begun("p", 1, 1), Fenced("p", 2), Sent("p", 1, "t", 0, "x"), EndCalled("p", 1, True)]
    assert violations.FENCED_WRITE in kinds([*write, Ended("p", 1, True, "unknown"), *final(0, "x")])


def moves(
    number: int, start: int, stop: int, *values: tuple[str, str], outcome: str = "acked"
) -> list[Event]:
    """Return a transaction that consumes start..stop of in-0 and writes (value, input value) pairs."""
    events: list[Event] = [Begun("loop", number)]
    events += [Sent("loop", number, "out", 0, value, None, source) for value, source in values]
    events.append(OffsetsSent("loop", number, "g", "in", 0, stop, start))
    return [*events, EndCalled("loop", number, True), Ended("loop", number, True, outcome)]


def loop_final(*made: str, offset: int) -> list[Event]:
    return [
        FinalRead("in", 0, True, ((0, "a"), (1, "b")), 2),
        FinalRead("out", 0, True, tuple(enumerate(made)), len(made)),
        FinalOffset("g", "in", 0, offset),
    ]


INPUT = [
    Sent("source", None, "in", 0, "a"),
    PlainAcked("a", 0),
    Sent("source", None, "in", 0, "b"),
    PlainAcked("b", 1),
]


def test_an_exactly_once_loop() -> None:
    first, second = moves(1, 0, 1, ("1", "a")), moves(2, 1, 2, ("2", "b"))
    assert kinds([*INPUT, *first, *second, *loop_final("1", "2", offset=2)]) == []
    twice = [*INPUT, *first, *moves(2, 0, 2, ("2", "a"), ("3", "b")), *loop_final("1", "2", "3", offset=2)]
    assert kinds(twice) == [violations.GAP, violations.TWICE]
    past = [*INPUT, *first, *moves(2, 1, 2), *loop_final("1", offset=2)]
    assert kinds(past) == [violations.UNPROCESSED]
    gap = [*INPUT, *moves(1, 1, 2, ("1", "b")), *loop_final("1", offset=2)]
    assert kinds(gap) == [violations.GAP, violations.UNPROCESSED]
    perhaps = [*INPUT, *moves(1, 0, 1, outcome="unknown"), *moves(2, 1, 2, ("1", "a"), ("2", "b"))]
    assert violations.GAP not in kinds([*perhaps, *loop_final("1", "2", offset=2)]), (
        "the first may have committed"
    )


def test_an_offset_that_is_older_than_one_committed_before() -> None:
    events = [*INPUT, *moves(1, 0, 2, ("1", "a"), ("2", "b"))]
    last = loop_final("1", "2", offset=2)
    number = len(events)
    assert kinds([*events, OffsetSeen("g", "in", 0, None, number - 1), *last]) == [], (
        "asked for before the answer"
    )
    assert kinds([*events, OffsetSeen("g", "in", 0, 2, number), *last]) == []
    assert kinds([*events, OffsetSeen("g", "in", 0, None, number), *last]) == [violations.STALE_OFFSET]
    assert kinds([*events, OffsetSeen("g", "in", 0, 1, number), *last]) == [violations.STALE_OFFSET]


def test_records_that_may_have_been_deleted_are_not_reported() -> None:
    assert kinds([*TWO, *final(0, None, "b", start=1)]) == [], "below the log start"
    assert kinds([*TWO, *final(0, "a", None, start=0)]) == [violations.LOST_PLAIN]
    assert kinds([*TWO, Deleted("t")]) == []
    keyed = [Compacted("t"), *plain("a", 0, key="k"), *plain("b", 1, key="k")]
    assert kinds([*keyed, *final(0, None, "b")]) == []
    assert kinds([*keyed, *final(0, "a", None)]) == [violations.LOST_PLAIN], "the last of a key stays"


@pytest.mark.parametrize("committed", [False, True])
@pytest.mark.parametrize("after_disk_error", [False, True])
def test_on_a_single_broker_only_a_read_uncommitted_fetch_after_a_disk_error_may_lag(
    committed: bool, after_disk_error: bool
) -> None:
    over = txn(1, (0, 0, "x"))
    held = replace(
        read(0, 0, end=1, stable=0, begun=len(over)), committed=committed, after_disk_error=after_disk_error
    )
    expected = [] if after_disk_error and not committed else [violations.HELD_BACK]
    assert kinds([*over, held, *final(0, "x")]) == expected


def test_on_a_cluster_only_a_read_committed_fetch_at_the_current_leader_must_be_current() -> None:
    over = txn(1, (0, 0, "x"))
    held = read(0, 0, end=1, stable=0, begun=len(over))
    assert kinds([*over, held, *final(0, "x")], replicated=True) == [violations.HELD_BACK]
    for excused in ({"superseded": True}, {"committed": False}, {"last_stable": -1}):
        assert kinds([*over, replace(held, **excused), *final(0, "x")], replicated=True) == []


@pytest.mark.parametrize("kind", ["high_watermark", "last_stable", "log_start"])
def test_listed_offsets_never_move_back(kind: Literal["high_watermark", "last_stable", "log_start"]) -> None:
    sent: list[Event] = [Sent("plain", None, "t", 0, value) for value in "ab"]
    last = final(0, "a", "b", start=2)
    for earlier in (OffsetListed("t", 0, kind, 2, 2), read(2, 2, end=2, start=2, begun=2)):
        assert kinds([*sent, earlier, OffsetListed("t", 0, kind, 1, 2), *last], replicated=True) == []
        later = OffsetListed("t", 0, kind, 1, 3)
        assert kinds([*sent, earlier, later, *last], replicated=True) == [violations.WENT_BACK]


def test_listed_end_covers_acknowledged_writes_of_an_open_transaction() -> None:
    open_ = txn(1, (0, 0, "x"), end="")
    kept = final(0, None, hidden={0: "x"})
    behind = OffsetListed("t", 0, "high_watermark", 0, len(open_))
    assert kinds([*open_, replace(behind, offset=1), *kept]) == []
    assert kinds([*open_, replace(behind, begun=len(open_) - 1), *kept]) == []
    assert kinds([*open_, behind, *kept]) == [violations.BEHIND]
    assert kinds([*open_, behind, *final(0)]) == [], "a power cut may lose the write"


def test_listed_stable_offset_is_neither_held_back_nor_ahead() -> None:
    open_ = txn(1, (0, 0, "x"), (1, 0, "y"), end="")
    called, ended = EndCalled("p", 1, True), Ended("p", 1, True, "acked")
    last = [*final(0, "x"), *final(1, "y")]
    held = OffsetListed("t", 0, "last_stable", 0, len(open_) + 2)
    seen = read(0, 1, (0, "y"), partition=1, end=1, begun=len(open_))
    assert kinds([*open_, called, ended, replace(held, begun=len(open_) + 1), *last]) == []
    assert kinds([*open_, called, ended, held, *last]) == [violations.HELD_BACK]
    assert kinds([*open_, called, seen, held, ended, *last]) == [violations.TORN_IN_TIME]
    ahead = OffsetListed("t", 0, "last_stable", 1, len(open_))
    assert kinds([*open_, ahead, called, ended, *last]) == [violations.UNDECIDED]
