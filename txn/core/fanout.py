"""Sends a request to all participants of many transactions, and repeats it until they have answered. No I/O.

Prepare and Resolve both work this way. The transactions that have joined the same participant share one message.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final, Protocol

from txn.keys import TxnKey
from txn.messages import Scope, Span, ToParticipant
from txn.transaction import Transaction

LOST: Final = 0
"""In the result of `Routes.locate`: a range of which an unsafe recovery found no replica. It never answers."""
MAX_KEYS: Final = 1_000
"""The most transactions in one request."""


class Routes(Protocol):
    """How a coordinator reaches the participants of its transactions."""

    def locate(self, joined: Scope) -> Sequence[int] | None:
        """Return the participants that now hold what `joined` held: itself, or all of its successors.

        The result may be out of date. It is empty only if the topic is known to be deleted, and None while this node
        cannot tell.
        """

    def send(self, message: ToParticipant) -> None:
        """Send a message to the leader of the participant that it names; see `txn.messages.SendToParticipant`."""


def by_participant(transactions: Iterable[Transaction]) -> dict[Scope, dict[TxnKey, Transaction]]:
    """Group transactions by each participant that they have joined."""
    batches: dict[Scope, dict[TxnKey, Transaction]] = {}
    for transaction in transactions:
        for joined in transaction.joined.values():
            batches.setdefault(joined, {})[transaction.key] = transaction
    return batches


class Fanout:
    """The unanswered requests of one kind. A transaction is in one `Fanout` at a time.

    Args:
        request: Builds the message from the receiver, the joined participant and the transactions.
        retry_periods: A request is repeated after this many calls of `retry`, not counting the first.
        on_answered: Gets the transactions whose participants have all answered.
        on_gone: Gets a transaction, a joined range that is about to be skipped, and True if that range is `LOST` or
            False if its topic was deleted.

    Attributes:
        waiting: By joined participant, the transactions for which it has yet to answer.
    """

    def __init__(
        self,
        routes: Routes,
        request: Callable[[int, Scope, list[TxnKey]], ToParticipant],
        retry_periods: int,
        on_answered: Callable[[list[Transaction]], None],
        on_gone: Callable[[Transaction, Scope, bool], None] = lambda *_: None,
    ) -> None:
        self.waiting: dict[Scope, dict[TxnKey, Transaction]] = {}
        self._routes = routes
        self._request = request
        self._retry_periods = retry_periods
        self._on_answered = on_answered
        self._on_gone = on_gone
        self._spans: dict[tuple[Scope, TxnKey], frozenset[Span]] = {}
        """The partitions for which successors of a joined range have answered."""

    def start(self, transactions: list[Transaction]) -> None:
        without_participants = []
        for transaction in transactions:
            transaction.unanswered, transaction.periods = len(transaction.joined), 0
            if not transaction.joined:
                without_participants.append(transaction)
        batches = by_participant(transactions)
        for joined, batch in batches.items():
            self.waiting.setdefault(joined, {}).update(batch)
        # Only now, because a participant on this node may answer at once.
        for joined, batch in batches.items():
            self._ask(joined, list(batch))
        if without_participants:
            self._on_answered(without_participants)

    def cancel(self, transaction: Transaction) -> None:
        """Stop asking about a transaction, and ignore later answers."""
        for joined in transaction.joined.values():
            self._remove(joined, (transaction.key,))

    def pending(self, joined: Scope, keys: Iterable[TxnKey]) -> list[Transaction]:
        """Return those of these transactions for which `joined` has yet to answer."""
        return list(filter(None, map(self.waiting.get(joined, {}).get, keys)))

    def answer(self, joined: Scope, span: Span | None, keys: list[TxnKey]) -> None:
        """Count an answer from `joined` itself, or from its successor for the partitions in `span`."""
        if span is None:
            if complete := self._remove(joined, keys):
                self._on_answered(complete)
            return
        for one in self.pending(joined, keys):
            self._spans[joined, one.key] = self._spans.get((joined, one.key), frozenset()) | {span}
        self._successors(joined, self._routes.locate(joined), keys)

    def retry(self) -> list[Transaction]:
        """Count a period of the retry timer, repeat the requests that are due, and return their transactions."""
        due = []
        for one in {one: None for batch in self.waiting.values() for one in batch.values()}:
            if one.periods == self._retry_periods:
                due.append(one)
            one.periods = one.periods % self._retry_periods + 1
        for joined, batch in by_participant(due).items():
            if keys := [one.key for one in self.pending(joined, batch)]:
                self._ask(joined, keys)
        return due

    def _ask(self, joined: Scope, keys: list[TxnKey]) -> None:
        located = self._routes.locate(joined)
        requests = {joined.id: keys} if located == (joined.id,) else self._successors(joined, located, keys)
        for receiver, some in requests.items():
            for start in range(0, len(some), MAX_KEYS):
                self._routes.send(self._request(receiver, joined, some[start : start + MAX_KEYS]))

    # fault point: fanout.successors
    def _successors(
        self, joined: Scope, located: Sequence[int] | None, keys: list[TxnKey]
    ) -> dict[int, list[TxnKey]]:
        """Return the transactions for which each successor has yet to answer. The others count as answered."""
        requests: dict[int, list[TxnKey]] = {}
        if located is None:
            return requests
        answered = []
        for transaction in self.pending(joined, keys):
            key = transaction.key
            if not located or LOST in located:
                self._on_gone(transaction, joined, bool(located))
            spans = self._spans.get((joined, key))
            needed = still_needed(self._routes, joined, located, spans) if spans else located
            receivers = [one for one in needed if one != LOST]
            for receiver in receivers:
                requests.setdefault(receiver, []).append(key)
            if not receivers:
                answered.append(key)
        self.answer(joined, None, answered)
        return requests

    def _remove(self, joined: Scope, keys: Iterable[TxnKey]) -> list[Transaction]:
        """Stop waiting for one participant, and return the transactions that wait for no other."""
        complete: list[Transaction] = []
        batch = self.waiting.get(joined)
        if batch is None:
            return complete
        for key in keys:
            transaction = batch.pop(key, None)
            if transaction is not None:
                transaction.unanswered -= 1
                if not transaction.unanswered:
                    complete.append(transaction)
                if self._spans:
                    self._spans.pop((joined, key), None)
        if not batch:
            del self.waiting[joined]
        return complete


def still_needed(
    routes: Routes, joined: Scope, located: Sequence[int], answered: Iterable[Span]
) -> list[int]:
    """Return those of `joined`'s `located` successors that hold a partition outside the `answered` spans.

    A successor inherits what its ancestors answered. If each had to answer anew, frequent splits and merges could keep
    a transaction waiting for ever.
    """
    needed: set[int] = set()
    first = joined.first
    for begin, end in (*sorted(answered), (joined.last + 1, joined.last)):
        if first < begin and first <= joined.last:
            found = routes.locate(joined._replace(first=first, last=min(begin - 1, joined.last)))
            needed.update(located if found is None else found)
        first = max(first, end + 1)
    return [one for one in located if one in needed]
