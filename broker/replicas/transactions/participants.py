"""The coordinator's side of transactions whose ranges are led elsewhere (design, sections 4 and 14).

    close      each leader that let the transaction in ends it there, and says where it wrote
    standing   the leaders say that what it wrote is committed: asked together with the first, so that a commit
               waits for one round trip to the leaders and one flush

Guarantees: a transaction is closed where its range has a leader of the term that let it in, or one that continues that
term (`broker.replicas.raft.lineage`), or its commit is refused; a position counts as lost only by the word of a leader
that knows its end (T1), or that is on record as lost. A range that is gone with its topic is asked nothing any more.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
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
from txn.transaction import UNKNOWN_RANGE, SegmentWrite, State, Transaction, within
from wire.errors import ErrorCode, KafkaError

R = TypeVar("R", bound=PeerMessage)
Done = Callable[[KafkaError | None], None]


@dataclass(slots=True, eq=False)
class _Standing:
    """What is known of the positions of one transaction that is about to commit."""

    left: int = 0
    lost: bool = False
    done: Callable[[Exception | None], None] | None = None
    ends: list[Callable[[], None]] = field(default_factory=list)

    def tell(self) -> None:
        if not self.left and self.done is not None:
            self.done(LostPosition("what it wrote to a range can never be committed") if self.lost else None)


class LostPosition(Exception):
    """A position of a PREPARING transaction that is not in its range's log, for good."""


class Participants:
    """`ask` ends with the leadership of the metadata. `tell(words)` is a note to all nodes, which may be lost."""

    def __init__(
        self,
        topics: RangeTopics,
        leaders: LeaderClient,
        broadcast: Callable[[TransactionDecided], None],
    ) -> None:
        self._topics = topics
        self._leaders = leaders
        self._broadcast = broadcast
        self._standing: dict[keys.TxnKey, _Standing] = {}
        self._asked: Counter[int] = Counter()

    def awaits(self, group: int) -> bool:
        """Whether some question to its leader is not answered yet."""
        return self._asked[group] > 0

    def _question(
        self, group: int, request: Callable[[], Request[R]], told: Callable[[R | None], None]
    ) -> Callable[[], None]:
        is_over = False

        def over() -> None:
            nonlocal is_over
            self._asked[group] -= not is_over
            is_over = True

        def answered(answer: R | None) -> None:
            over()
            told(answer)

        def end() -> None:
            over()
            give_up()

        self._asked[group] += 1
        give_up = self._leaders.start_call(group, request, answered)
        return end

    def close(self, transaction: Transaction, done: Done, *, commit: bool) -> None:
        """No further write of it anywhere; `done` when `transaction.writes` says all that it wrote; of a durable
        transaction that is committed then.

        Errors: TRANSACTION_ABORTABLE where some of it may be lost, for a commit.
        """
        aborts = transaction.state is State.ABORTED
        places = self._groups(transaction)
        groups = {group: terms for group, terms in places.items() if not self._is_lost(group)}
        waiting = len(groups)
        is_lost = len(groups) < len(places)

        def told(group: int, terms: dict[int, int], answer: CloseResponse | None) -> None:
            nonlocal waiting, is_lost
            if answer is not None:
                lineage, written = answer.lineage, answer.written
                if any(term not in lineage for term in terms.values()) and (
                    aborts or not transaction.durable
                ):
                    is_lost = True
                    self._forget_in_successors(group, transaction)
                self._note(transaction, group, written)
            waiting -= 1
            if not waiting:
                self._closed(transaction, done, is_lost=commit and is_lost)

        for group, terms in groups.items():
            request = partial(CloseRequest, transaction.key, group, terms, transaction.durable, aborts)
            self._question(group, request, partial(told, group, terms))
        if commit and not transaction.durable:
            # On the heels of the other question, so that it finds the transaction closed.
            self._begin_standing(transaction, places)
        if not groups:
            self._closed(transaction, done, is_lost=commit and is_lost)

    def _forget_in_successors(self, group: int, transaction: Transaction) -> None:
        """As its leader does, where its partitions are others' by now."""
        record = self._topics.ranges.get(group)
        for child, _, _ in record.becomes if record is not None and record.retired else ():
            if child in self._topics.ranges:
                self._ask_to_forget(child, transaction.producer_id, transaction.txn_seq)

    def _ask_to_forget(self, group: int, producer_id: int, txn_seq: int) -> None:
        self._leaders.start_call(
            group, lambda: ForgetSequencesRequest(producer_id, txn_seq, group), lambda _: None
        )

    def _closed(self, transaction: Transaction, done: Done, *, is_lost: bool) -> None:
        if not is_lost:
            done(None)
            return
        self._forget(transaction.key)
        done(
            KafkaError(
                ErrorCode.transaction_abortable,
                "a partition that it wrote to has another leader now, and may have lost some of it",
            )
        )

    def when_standing(self, transaction: Transaction, done: Callable[[Exception | None], None]) -> None:
        """`done(None)` when all that it wrote is committed in its ranges; with `LostPosition` when some of it never
        will be. Neither, as long as nobody knows."""
        if transaction.durable:
            done(None)  # its leaders waited for that before they said where it wrote
            return
        standing = self._standing.get(transaction.key)
        if standing is None:
            # Of a coordinator before this one, which has recorded where it wrote.
            standing = self._begin_standing(transaction, self._groups(transaction))

        def told(error: Exception | None) -> None:
            self._forget(transaction.key)
            done(error)

        standing.done = told
        standing.tell()

    def decided(self, transaction: Transaction) -> None:
        """Readers need not wait until the metadata tell them."""
        aborted = transaction.state is State.ABORTED
        if transaction.terms:
            self._broadcast(TransactionDecided(transaction.key, aborted))

    def forget_producer(self, producer_id: int, *, term: int) -> None:
        """Its sequences begin anew in every partition where it has not written under the coordinator of `term`."""
        for group, record in self._topics.ranges.items():
            if not record.lost:
                self._ask_to_forget(group, producer_id, keys.first_seq(term) - 1)

    def _forget(self, key: keys.TxnKey) -> None:
        standing = self._standing.pop(key, None)
        if standing is not None:
            for end in standing.ends:
                end()

    def _groups(self, transaction: Transaction) -> dict[int, dict[int, int]]:
        """Per range, its partitions in the transaction, each with the leader epoch that let it in; UNKNOWN_TERM. Ranges
        that others have succeeded among them."""
        found: dict[int, dict[int, int]] = {}
        for (group, name, index), term in transaction.terms.items():
            groups = [group] if group != UNKNOWN_RANGE else self._topics.groups_with(name, index)
            for one in groups:
                if one in self._topics.ranges:
                    found.setdefault(one, {})[index] = term
        return found

    def _is_lost(self, group: int) -> bool:
        return self._topics.ranges[group].lost

    def _begin_standing(self, transaction: Transaction, groups: dict[int, dict[int, int]]) -> _Standing:
        standing = self._standing[transaction.key] = _Standing()
        for group, terms in groups.items():
            if self._is_lost(group):
                standing.lost = True
            else:
                self._ask_standing(transaction, standing, group, max(terms.values()))
        return standing

    def _ask_standing(self, transaction: Transaction, standing: _Standing, group: int, term: int) -> None:
        def request() -> CheckWritesRequest:
            positions = [
                span
                for partition, writes in transaction.writes.items()
                for span in spans_of(within(writes, group), partition.index)
            ]
            known = transaction.state is not State.OPEN
            return CheckWritesRequest(transaction.key, group, term, positions if known else None)

        def told(answer: CheckWritesResponse | None) -> None:
            standing.left -= 1
            standing.lost |= answer is not None and not answer.committed
            standing.tell()

        standing.left += 1
        standing.ends.append(self._question(group, request, told))

    def _note(self, transaction: Transaction, group: int, written: list[WrittenSpan]) -> None:
        partitions = self._topics.partitions_of(group)
        for index, segment_id, first, last in written:
            partition = partitions.get(index)
            if partition is not None:
                transaction.writes.setdefault(partition, {})[segment_id] = SegmentWrite(first, last)
