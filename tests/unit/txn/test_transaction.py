"""Transactions and transactional ids as plain state."""

from __future__ import annotations

import itertools

import pytest

from txn.transaction import (
    MAX_EPOCH,
    PRODUCER_ID_STEP,
    TRANSITIONS,
    IllegalTransition,
    LastEnd,
    State,
    Transaction,
    TransactionalId,
)


def transaction(state: State = State.OPEN) -> Transaction:
    return Transaction("t", 1, 0, 5, created_ms=0, deadline_ms=1000, state=state)


@pytest.mark.parametrize(("before", "after"), list(itertools.product(State, State)))
def test_only_listed_state_transitions_are_allowed(before: State, after: State) -> None:
    subject = transaction(before)
    if after in TRANSITIONS[before]:
        subject.move(after)
        assert subject.state is after
    else:
        with pytest.raises(IllegalTransition):
            subject.move(after)
        assert subject.state is before


def test_ended_transaction_cannot_change_state() -> None:
    assert TRANSITIONS[State.COMMITTED] == TRANSITIONS[State.ABORTED] == frozenset()


def test_transactional_id_round_trips_through_its_record() -> None:
    held = TransactionalId("t", 7, 3, 60_000, 2, LastEnd(7, 2, True), (7, 1))
    again = TransactionalId.from_record("t", held.record())
    assert again.record() == held.record()
    assert again.last_end == held.last_end
    assert again.previous == (7, 1)


def test_epoch_exhaustion_assigns_a_new_producer_id() -> None:
    """The last epoch is never handed out: a fence above every client's epoch must exist (KIP-360)."""
    held = TransactionalId("t", 7, MAX_EPOCH - 2, 60_000, 1)
    assert held.next_epoch(1) == (7, MAX_EPOCH - 1)
    held.epoch = MAX_EPOCH - 1
    assert held.next_epoch(1) == (7 + PRODUCER_ID_STEP, 0)
    held.epoch = MAX_EPOCH - 2
    assert held.next_epoch(2) == (7 + PRODUCER_ID_STEP, 0), "a double bump must not step over the end"


def test_the_record_lists_the_partitions_in_order_and_earlier_records_do_not_change():
    transaction = Transaction("x", 1, 0, 1, 0, 0, partitions={("b", 1)})
    first = transaction.header()
    transaction.add_partitions({("b", 0), ("a", 7), ("c", 2)})
    assert transaction.header()["partitions"] == [["a", 7], ["b", 0], ["b", 1], ["c", 2]]
    assert transaction.header()["partitions"] is transaction.header()["partitions"], "built for each Join"
    transaction.forget_topic("b")
    assert transaction.header()["partitions"] == [["a", 7], ["c", 2]]
    assert transaction.partitions == {("a", 7), ("c", 2)}
    assert first["partitions"] == [["b", 1]]
