"""The state transitions of range records during splits and merges."""

from __future__ import annotations

from dataclasses import replace

import msgpack
import msgspec
import pytest

from broker.metadata import succession
from broker.metadata.moves import started
from broker.metadata.records import RangeRecord
from broker.peers.ranges import LeaderStatus

PARENT = RangeRecord("t", b"i" * 16, 0, 5, (1, 2, 3), 7)
LED = LeaderStatus(2, 4, (1, 2, 3), (1, 2), 0, is_retired=True)
CHILDREN = ((20, 0, 2), (21, 3, 5))


def test_range_record_round_trips_through_msgpack():
    record = replace(succession.requested(PARENT, CHILDREN), loss_terms=((0, 5, 2),), base_term=9)
    assert RangeRecord.of(msgpack.unpackb(msgpack.packb(record.value()))) == record
    assert RangeRecord.of({key: one for key, one in PARENT.value().items() if key != "becomes"}) == PARENT


@pytest.mark.parametrize(
    ("at", "spans"),
    [
        ((3,), [(0, 2), (3, 5)]),
        ((5, 1, 1, 9, 0), [(0, 0), (1, 4), (5, 5)]),
        ((6,), [(0, 5)]),
    ],
)
def test_cut_starts_a_span_at_each_split_point(at, spans):
    assert succession.cut(0, 5, at) == spans


def test_replica_moves_and_splits_exclude_each_other():
    wished = succession.requested(PARENT, CHILDREN)
    with pytest.raises(AssertionError):
        started(wished, 4)
    moving = started(PARENT, 4)
    assert not succession.is_at_rest(moving)
    assert not succession.is_at_rest(wished)
    assert succession.is_at_rest(PARENT)


def test_range_has_ended_when_leader_reports_it_retired_with_the_recorded_members():
    wished = succession.requested(PARENT, CHILDREN)
    assert succession.has_ended(wished, LED)
    assert not succession.has_ended(wished, None)
    assert not succession.has_ended(wished, msgspec.structs.replace(LED, is_retired=False))
    assert not succession.has_ended(wished, msgspec.structs.replace(LED, voters=(1, 2)))
    assert not succession.has_ended(wished, msgspec.structs.replace(LED, learners=(4,)))


def test_split_creates_children_that_inherit_from_the_parent():
    wished = succession.requested(PARENT, CHILDREN)
    retired, children = succession.succeeded({16: wished}, {16: LED}, 50)
    assert retired == {16: replace(wished, retired=True)}
    assert [(group, one.first, one.last) for group, one in children.items()] == list(CHILDREN)
    for one in children.values():
        assert one.replicas == (2, 1, 3), "the parent's leader is the preferred leader"
        assert (one.parents, one.loss_terms, one.factor, one.becomes) == ((16,), (), 3, ())
        assert one.base_term > LED.term + 1


def test_children_inherit_the_loss_terms_of_all_their_ancestors():
    wished = succession.requested(replace(PARENT, loss_terms=((0, 1, 3), (2, 5, 0))), CHILDREN)
    _, children = succession.succeeded({16: wished}, {16: LED}, 50)
    assert [one.loss_terms for one in children.values()] == [((0, 1, 3), (2, 2, 0)), ()]
    _, children = succession.succeeded({16: wished}, {16: msgspec.structs.replace(LED, loss_term=4)}, 50)
    assert [one.loss_terms for one in children.values()] == [((0, 2, 4),), ((3, 5, 4),)]


def test_merged_range_inherits_all_parents_and_their_replication_factor():
    left = replace(PARENT, last=2, becomes=((30, 0, 5),), began=(1, 2), wanted=0)
    right = replace(PARENT, first=3, becomes=((30, 0, 5),))
    leader_statuses = {18: LED, 17: msgspec.structs.replace(LED, leader=3, term=9, loss_term=8)}
    _, children = succession.succeeded({18: right, 17: left}, leader_statuses, 50)
    assert list(children) == [30]
    merged = children[30]
    assert merged.parents == (17, 18)
    assert succession.loss_terms(merged, 0) == ((0, 2, 8), (3, 5, 0)), (
        "term 8 of one parent is no loss in the other"
    )
    assert succession.loss_terms(merged, 120) == ((0, 5, 120),)
    assert merged.replicas[0] == 3
    assert merged.base_term > 9
    assert merged.factor == 3
    assert succession.same_members([left, right])
    assert not succession.same_members([left, replace(right, replicas=(1, 2))])


def test_parent_can_be_deleted_once_all_children_have_all_replicas():
    retired, children = succession.succeeded({16: succession.requested(PARENT, CHILDREN)}, {16: LED}, 50)
    ranges = {**retired, **children}
    there = msgspec.structs.replace(LED, all_have_replica=True)
    assert succession.is_over(retired[16], ranges, {20: there, 21: there})
    assert not succession.is_over(retired[16], ranges, {20: there, 21: LED})
    assert not succession.is_over(retired[16], ranges, {20: there, 21: None})
    assert not succession.is_over(
        retired[16], ranges, {20: there, 21: msgspec.structs.replace(there, voters=(1, 2))}
    )
    # A child that was itself split or merged and then deleted no longer needs the parent.
    del ranges[21]
    assert succession.is_over(retired[16], ranges, {20: there, 21: None})
