"""Sends Prepare to a transaction's participants and counts their votes. No I/O.

A vote is a function of the participant's committed log, so every coordinator that asks gets the same one. A
participant that is down delays the result until it returns: no timeout decides (T3).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from msgspec import Struct

from storage.io.clock import Scheduler, Timer
from txn import keys
from txn.core.identities import unavailable
from txn.core.routes import LOST, Routes, still_needed
from txn.messages import RETRY_MS, Prepare, Scope, Vote
from txn.retry import apply_with_retry
from txn.store import MetaStore, Put
from txn.transaction import State, Transaction, may_have_lost
from wire.errors import ErrorCode, KafkaError


class _Ballot(Struct, eq=False):
    transaction: Transaction
    done: Callable[[KafkaError | None], None]
    missing: dict[int, Scope]
    """The joined participants whose votes are incomplete."""
    records: int = 1
    """How many writes to the store have yet to be committed."""
    partial_votes: frozenset[tuple[int, tuple[int, int]]] = frozenset()
    """(joined range, the successor's partitions) for each successor that has voted yes."""
    is_overdue: bool = False


class Votes:
    """The votes that one coordinator is waiting for. A transaction has one ballot at a time."""

    def __init__(self, store: MetaStore, scheduler: Scheduler, routes: Routes) -> None:
        self._store = store
        self._scheduler = scheduler
        self._routes = routes
        self._ballots: dict[keys.TxnKey, _Ballot] = {}
        self._timer: Timer | None = None

    def is_waiting(self) -> bool:
        return bool(self._ballots)

    # fault point: votes.collect
    def collect(self, transaction: Transaction, lsn: int, done: Callable[[KafkaError | None], None]) -> None:
        """Send Prepare to all participants while the store commits up to `lsn`.

        Args:
            done: Gets None when the store has done so and all have voted yes (T1), TRANSACTION_ABORTABLE as soon as one
                may have lost a write, or COORDINATOR_NOT_AVAILABLE if the store has failed. The votes on an OPEN
                transaction all count as yes, because they only serve to close it.
        """
        ballot = self._ballots[transaction.key] = _Ballot(transaction, done, transaction.joined.copy())
        self._store.when_durable(lsn, partial(self._on_recorded, ballot))
        if self._timer is None:
            self._timer = self._scheduler.call_later(RETRY_MS, self._retry)
        for joined in list(ballot.missing.values()):
            self._ask(ballot, joined)

    def _ask(self, ballot: _Ballot, joined: Scope) -> None:
        voters = self._routes.locate(joined)
        if voters is None:
            return
        if voters == (joined.id,) and not ballot.partial_votes:
            self._routes.send(Prepare(joined.id, ballot.transaction.key, joined))
        elif not voters:
            self._waive(ballot, joined)
        elif LOST in voters and ballot.transaction.state is not State.OPEN:
            self._finish(ballot, _lost_writes())
        elif not (unheard := self._unheard(ballot, joined, voters)):
            self._complete(ballot, joined.id)
        else:
            for voter in unheard:
                self._routes.send(Prepare(voter, ballot.transaction.key, joined))

    def _unheard(self, ballot: _Ballot, joined: Scope, voters: Sequence[int]) -> list[int]:
        if ballot.partial_votes:
            spans = [span for joined_id, span in ballot.partial_votes if joined_id == joined.id]
            voters = still_needed(self._routes, joined, voters, spans)
        return [one for one in voters if one != LOST]

    # fault point: votes.count
    def on_vote(self, vote: Vote) -> None:
        ballot = self._ballots.get(vote.key)
        joined = ballot.missing.get(vote.joined_id) if ballot is not None else None
        if ballot is None or joined is None or joined.term != vote.joined_term:
            return
        transaction = ballot.transaction
        if (
            may_have_lost(joined.term, vote.loss_term)
            and not transaction.durable
            and transaction.state is not State.OPEN
        ):
            self._finish(ballot, _lost_writes())
        elif vote.voter == joined.id:
            self._complete(ballot, joined.id)
        elif vote.span is not None:
            ballot.partial_votes |= {(joined.id, vote.span)}
            voters = self._routes.locate(joined)
            if voters and LOST not in voters and not self._unheard(ballot, joined, voters):
                self._complete(ballot, joined.id)

    # fault point: votes.waive
    def _waive(self, ballot: _Ballot, joined: Scope) -> None:
        """Decide without a range whose topic was deleted.

        The waiver is committed first, because a later coordinator could still get a no from that range.
        """
        transaction = ballot.transaction
        if transaction.state is State.PREPARING:
            del transaction.joined[joined.id]
            ballot.records += 1
            recorded = partial(self._on_recorded, ballot)
            apply_with_retry(
                self._store,
                self._scheduler,
                lambda: (
                    [Put(keys.txn(transaction.key), transaction.header())]
                    if transaction.state is State.PREPARING
                    else []
                ),
                lambda lsn: self._store.when_durable(lsn, recorded),
                recorded,
            )
        self._complete(ballot, joined.id)

    def _complete(self, ballot: _Ballot, joined_id: int) -> None:
        ballot.missing.pop(joined_id, None)
        if not ballot.missing and not ballot.records:
            self._finish(ballot, None)

    def _on_recorded(self, ballot: _Ballot, error: Exception | None) -> None:
        ballot.records -= 1
        if error is not None:
            self._finish(ballot, unavailable(error))  # The next coordinator decides (T3).
        elif not ballot.missing and not ballot.records:
            self._finish(ballot, None)

    def _finish(self, ballot: _Ballot, error: KafkaError | None) -> None:
        key = ballot.transaction.key
        if self._ballots.get(key) is ballot:
            del self._ballots[key]
            ballot.done(error)

    def _retry(self) -> None:
        self._timer = None
        for ballot in list(self._ballots.values()):
            for joined in list(ballot.missing.values()) if ballot.is_overdue else ():
                self._ask(ballot, joined)
            ballot.is_overdue = True
        if self._ballots and self._timer is None:
            self._timer = self._scheduler.call_later(RETRY_MS, self._retry)


def _lost_writes() -> KafkaError:
    message = "a partition may have lost writes of this transaction, because several replicas failed"
    return KafkaError(ErrorCode.transaction_abortable, message)
