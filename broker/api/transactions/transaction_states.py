"""Kafka's names for transaction states, as DescribeTransactions and ListTransactions report them."""

from __future__ import annotations

from txn.records import State
from txn.transaction import TransactionalId

EMPTY, ONGOING, COMMITTING, ABORTING = "Empty", "Ongoing", "PrepareCommit", "PrepareAbort"
COMMITTED, ABORTED = "CompleteCommit", "CompleteAbort"

_UNUSED_STATES = ("Dead", "PrepareEpochFence")
KNOWN = frozenset({EMPTY, ONGOING, COMMITTING, ABORTING, COMMITTED, ABORTED, *_UNUSED_STATES})
"""The names that are valid in a state filter."""

_OPEN = {
    State.OPEN: ONGOING,
    State.PREPARING: COMMITTING,
    State.PREPARED: COMMITTING,
    State.COMMITTED: COMMITTING,
    State.ABORTED: ABORTING,
}


def state_name(held: TransactionalId) -> str:
    """Return the state of the id's running transaction, or else the outcome of its last one."""
    if held.open is not None:
        return _OPEN[held.open.state]
    if held.last_end is None:
        return EMPTY
    return COMMITTED if held.last_end.committed else ABORTED
