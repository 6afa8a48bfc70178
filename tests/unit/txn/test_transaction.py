"""Transactions and transactional ids as plain state."""

from __future__ import annotations

import itertools

import pytest

from txn.core.replay import Replay
from txn.records import Header, IdRecord, LastEnd, Moved, State, StoreBatch
from txn.transaction import (
    MAX_EPOCH,
    PRODUCER_ID_STEP,
    TRANSITIONS,
    IllegalTransition,
    Transaction,
    TransactionalId,
    move,
)


def transaction(state: State = State.OPEN) -> Transaction:
    return Transaction((1, 0, 5), "t", 0, 1000, False, state)


@pytest.mark.parametrize(("before", "after"), list(itertools.product(State, State)))
def test_only_listed_state_transitions_are_allowed(before: State, after: State) -> None:
    subject = transaction(before)
    if after in TRANSITIONS[before]:
        move([subject], before, after)
        assert subject.state is after
    else:
        with pytest.raises(IllegalTransition):
            move([subject], before, after)
        assert subject.state is before


def test_ended_transaction_cannot_change_state() -> None:
    assert TRANSITIONS[State.COMMITTED] == TRANSITIONS[State.ABORTED] == frozenset()


def test_replay_refuses_a_transition_from_another_state_than_expected() -> None:
    one = transaction(State.PREPARING)
    with pytest.raises(IllegalTransition):
        Replay([0]).apply([one.header(), Moved([one.key], State.OPEN, State.ABORTED)])


@pytest.mark.parametrize(("stored", "in_memory"), [(IdRecord, TransactionalId), (Header, Transaction)])
def test_an_object_begins_with_the_fields_of_its_record(stored, in_memory) -> None:
    assert in_memory.__struct_fields__[: len(stored.__struct_fields__)] == stored.__struct_fields__


def test_replay_keeps_only_the_records_of_its_shards() -> None:
    own, other = (
        TransactionalId(f"t{shard}", shard, 7, 3, 60_000, LastEnd(7, 2, True), (7, 1)) for shard in (1, 0)
    )
    found = Replay([1])
    found.apply([own.record(), other.record(), transaction().header(), StoreBatch(0, {"k": 1}, [])])
    assert [one.record() for one in found.ids.values()] == [own.record()]
    assert found.transactions == found.stores == {}


@pytest.mark.parametrize(
    ("epoch", "by", "bumped"),
    [
        (MAX_EPOCH - 2, 1, (7, MAX_EPOCH - 1)),
        (MAX_EPOCH - 1, 1, (7 + PRODUCER_ID_STEP, 0)),
        (MAX_EPOCH - 2, 2, (7 + PRODUCER_ID_STEP, 0)),
    ],
)
def test_epoch_exhaustion_assigns_a_new_producer_id(epoch: int, by: int, bumped: tuple[int, int]) -> None:
    """The last epoch is never handed out: a fence above every client's epoch must exist (KIP-360)."""
    held = TransactionalId("t", 0, 7, epoch, 60_000)
    held.bump(by)
    assert (held.producer_id, held.epoch) == bumped
