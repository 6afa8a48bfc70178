"""The coordinator's calls to the leaders of the ranges that a transaction wrote to.

A commit makes two calls per range. `CloseRequest` stops further writes and returns the written offsets.
`CheckWritesRequest` waits until Raft has committed them; it runs in parallel with the flush of the PREPARING record,
and is skipped if they are committed already. See docs/design.md, "Transactions on a cluster".
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import TypeVar

from broker.peers.transactions import (
    CheckWritesRequest,
    CheckWritesResponse,
    CloseRequest,
    CloseResponse,
    ForgetSequencesRequest,
    TransactionDecided,
    WrittenSpan,
)
from broker.replicas.leader_client import LeaderClient
from broker.replicas.topics import RangeTopics
from broker.replicas.transactions.outcomes import spans_of
from raftish.net.envelope import PeerMessage, Request
from txn import keys
from txn.transaction import UNKNOWN_RANGE, SegmentWrite, State, Transaction, may_have_lost, within
from wire.errors import ErrorCode, KafkaError

R = TypeVar("R", bound=PeerMessage)
Done = Callable[[KafkaError | None], None]


class LostPosition(Exception):
    """A write of a PREPARING transaction is not in its range's log, and never will be."""


class Participants:
    """Implements `txn.core.commit_protocol.Participants` for one term of the coordinator.

    A range whose topic was deleted is skipped. A range that is down delays the answer until it returns.

    Args:
        broadcast: Sends a message to all nodes. It may be lost.
    """

    def __init__(
        self,
        topics: RangeTopics,
        leaders: LeaderClient,
        broadcast: Callable[[TransactionDecided], None],
    ) -> None:
        self._topics = topics
        self._leaders = leaders
        self._broadcast = broadcast
        self._closed: dict[keys.TxnKey, dict[int, CloseResponse]] = {}
        """The responses, by range, from `close` until `when_writes_durable` of a commit."""
        self._calls_in_flight: Counter[int] = Counter()

    def awaits(self, group: int) -> bool:
        """Whether a call to the range's leader is in flight."""
        return group in self._calls_in_flight

    def _call_all(self, requests: dict[int, Request[R]], done: Callable[[dict[int, R]], None]) -> None:
        """Send each request to the leader of its range. `done` gets the responses of the ranges that still exist."""
        responses: dict[int, R] = {}
        waiting = len(requests)

        def answered(group: int, response: R | None) -> None:
            nonlocal waiting
            self._calls_in_flight[group] -= 1
            if not self._calls_in_flight[group]:
                del self._calls_in_flight[group]
            if response is not None:
                responses[group] = response
            waiting -= 1
            if not waiting:
                done(responses)

        for group in requests:
            self._calls_in_flight[group] += 1
            self._leaders.start_call(group, partial(requests.__getitem__, group), partial(answered, group))
        if not requests:
            done(responses)

    def close(self, transaction: Transaction, done: Done, *, commit: bool) -> None:
        """Stop the transaction's writes at every range, and fill in `transaction.writes`.

        For a commit, `done` gets TRANSACTION_ABORTABLE if a range may have lost an acknowledged write.
        """
        aborts = transaction.state is State.ABORTED
        terms = self._terms_by_range(transaction)
        requests: dict[int, Request[CloseResponse]] = {
            group: CloseRequest(transaction.key, group, terms[group], transaction.durable, aborts)
            for group in terms
            if not self._topics.ranges[group].lost
        }

        def closed(responses: dict[int, CloseResponse]) -> None:
            is_lost = len(requests) < len(terms)
            for group, response in responses.items():
                self._record_writes(transaction, group, response.written)
                if (aborts or not transaction.durable) and any(
                    may_have_lost(term, response.loss_term) for term in terms[group].values()
                ):
                    is_lost = True
                    self._forget_in_successors(group, transaction)
            if commit and is_lost:
                message = (
                    "a partition may have lost writes of this transaction, because several replicas failed"
                )
                done(KafkaError(ErrorCode.transaction_abortable, message))
                return
            if commit:
                self._closed[transaction.key] = responses
            done(None)

        self._call_all(requests, closed)

    def when_writes_durable(self, transaction: Transaction, done: Callable[[Exception | None], None]) -> None:
        """Call `done(None)` when all the transaction's writes are committed, or `done(LostPosition)` if one is lost."""
        closed = self._closed.pop(transaction.key, None)
        requests: dict[int, Request[CheckWritesResponse]] = {}
        is_lost = False
        if closed is not None:
            for group, response in closed.items():
                if response.uncommitted_lsn is not None:
                    requests[group] = CheckWritesRequest(
                        transaction.key, group, response.term, response.written, response.uncommitted_lsn
                    )
        elif not transaction.durable:
            # An earlier coordinator closed it, and its PREPARING record has the positions.
            for group, terms in self._terms_by_range(transaction).items():
                if self._topics.ranges[group].lost:
                    is_lost = True
                else:
                    written = _spans_in(transaction, group)
                    requests[group] = CheckWritesRequest(
                        transaction.key, group, max(terms.values()), written, None
                    )

        def checked(responses: dict[int, CheckWritesResponse]) -> None:
            is_whole = not is_lost and all(response.committed for response in responses.values())
            done(None if is_whole else LostPosition("a range has lost some of its writes"))

        self._call_all(requests, checked)

    def decided(self, transaction: Transaction) -> None:
        """Tell all nodes the outcome, so that readers need not wait for it to arrive in the metadata."""
        if transaction.terms:
            self._broadcast(TransactionDecided(transaction.key, transaction.state is State.ABORTED))

    def forget_producer(self, producer_id: int, *, term: int) -> None:
        """Let the producer restart its sequence numbers wherever it has not written under the coordinator of `term`."""
        for group, record in self._topics.ranges.items():
            if not record.lost:
                self._ask_to_forget(group, producer_id, keys.first_seq(term) - 1)

    def _forget_in_successors(self, group: int, transaction: Transaction) -> None:
        """The successors of a split or merged range have inherited its producer state."""
        record = self._topics.ranges.get(group)
        for child, _, _ in record.becomes if record is not None and record.retired else ():
            if child in self._topics.ranges:
                self._ask_to_forget(child, transaction.producer_id, transaction.txn_seq)

    def _ask_to_forget(self, group: int, producer_id: int, txn_seq: int) -> None:
        self._leaders.start_call(
            group, lambda: ForgetSequencesRequest(producer_id, txn_seq, group), lambda _: None
        )

    # fault point: commit.ranges-written
    def _terms_by_range(self, transaction: Transaction) -> dict[int, dict[int, int]]:
        """Return {range: {partition: the leader term in which it was verified}}, retired ranges included."""
        found: dict[int, dict[int, int]] = {}
        for (group, name, index), term in transaction.terms.items():
            groups = [group] if group != UNKNOWN_RANGE else self._topics.groups_with(name, index)
            for one in groups:
                if one in self._topics.ranges:
                    found.setdefault(one, {})[index] = term
        return found

    def _record_writes(self, transaction: Transaction, group: int, written: list[WrittenSpan]) -> None:
        partitions = self._topics.partitions_of(group)
        for index, segment_id, first, last in written:
            partition = partitions.get(index)
            if partition is not None:
                transaction.writes.setdefault(partition, {})[segment_id] = SegmentWrite(first, last)


def _spans_in(transaction: Transaction, group: int) -> list[WrittenSpan]:
    return [
        span
        for partition, writes in transaction.writes.items()
        for span in spans_of(within(writes, group), partition.index)
    ]
