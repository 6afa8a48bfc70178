"""A participant's side of the commit protocol, during one term of its leader. No I/O.

A participant is a range, or the shard of a consumer group. What must outlive the term (votes and outcomes) is in its
log. This class holds only what a leader may forget: which transactions have joined, and its requests in flight. See
docs/design.md, "Commit protocol".
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Final, Protocol

from msgspec import Struct

from storage.io.clock import Scheduler, Timer
from txn.keys import TxnKey, shard_of_seq
from txn.messages import (
    MAX_DEFERRED_PERIODS,
    RETRY_MS,
    Committed,
    Join,
    Joined,
    JoinRefused,
    Prepare,
    Query,
    Resolve,
    Resolved,
    Scope,
    SendToCoordinator,
    Span,
    Status,
    ToParticipant,
    Vote,
)
from wire.errors import ErrorCode, KafkaError

ORPHAN_CHECK_MS: Final = 2_000
"""The participant asks about a transaction that has stayed unresolved for one whole period of this length."""
JOIN_TIMEOUT_MS: Final = 10_000
"""Well below the clients' request timeout, so that their retries do not pile up while a shard has no leader."""
_INTERRUPTED: Final = "the leader or the transaction changed while the write waited for its coordinator"

Producer = tuple[int, int]
"""(producer id, producer epoch)"""
Written = Callable[[Exception | None], None]
"""Called in a later event-loop iteration: with None when the entry is committed, or with an error if this leader
cannot append it or confirm that."""


class ParticipantLog(Protocol):
    """The participant's replicated state. Its leader has committed an entry in its term."""

    def loss_term(self) -> int: ...

    def votes(self, keys: list[TxnKey], joined: Scope, /) -> list[int | None]:
        """Return the loss term of each one's first committed Prepare entry of `joined.term` or later, or None."""
        ...

    def prepare(self, keys: list[TxnKey], done: Written, /) -> None:
        """Append a Prepare entry after all accepted writes, and flush it."""
        ...

    def is_closed(self, key: TxnKey) -> bool:
        """Return whether an unresolved transaction has a Prepare or Outcomes entry, committed or not."""
        ...

    def show_committed(self, keys: list[TxnKey], /) -> None:
        """Let readers see the transactions. They stay unresolved."""
        ...

    def resolve(self, committed: list[TxnKey], aborted: list[TxnKey], done: Written) -> None:
        """Append an Outcomes entry. Flush it at once only if it has an abort, which counts when it is committed."""
        ...

    def unresolved(self) -> Collection[TxnKey]:
        """Return the transactions that have a committed write or Prepare entry, and no committed outcome."""
        ...


class Writer(Struct):
    """A transaction that has joined in this term and is not closed."""

    key: TxnKey
    durable: bool
    """Its writes are acknowledged only when they are committed (`TransactionalId.durable`)."""
    joined: set[int | str]
    """The partitions, or the consumer groups, that it may write to."""
    transactional_id: str
    """Every write must carry this id: ACLs cover transactional ids, and any client can send any producer id."""


class Inquiry(Struct, eq=False):
    """A call of `Participant.settle`."""

    number: int
    in_doubt: set[TxnKey]
    done: Callable[[], None]
    is_overdue: bool = False


class _PendingJoin(Struct):
    request: Join
    producer: Producer
    done: Callable[[KafkaError | None], None]
    periods: int = 0
    """How often the retry timer has found it waiting."""


_Repeated = dict[tuple[Scope, TxnKey], SendToCoordinator]
"""Further requests for the votes of one Prepare entry: retries, and those for another parent of a merged range."""


class Participant:
    """Joins transactions, votes, records outcomes and asks about orphans.

    A deposed leader may go on accepting writes, but it cannot replicate them, so it never acknowledges one.

    Args:
        send: Sends a message to the leader of the shard that it names.
    """

    def __init__(
        self, scope: Scope, log: ParticipantLog, scheduler: Scheduler, send: SendToCoordinator
    ) -> None:
        self.scope = scope
        self.writers: dict[Producer, Writer] = {}
        """A write is accepted only if its producer is here and has joined its partition or consumer group."""
        self._log = log
        self._scheduler = scheduler
        self._send = send
        self._requests = 0
        self._joins: dict[int, _PendingJoin] = {}
        self._inquiries: dict[int, Inquiry] = {}
        self._resolves: list[tuple[Resolve, SendToCoordinator]] = []
        """Commits that wait to share the write and the flush of the next Prepare entry."""
        self._deferred_periods = 0
        self._preparing: dict[TxnKey, _Repeated] = {}
        """The transactions whose Prepare entry has yet to be committed."""
        self._has_voted = False
        """In this period of the retry timer."""
        self._retry_timer: Timer | None = None
        self._orphan_timer: Timer | None = None
        self._orphan_inquiry: Inquiry | None = None
        self._suspects = set(log.unresolved())
        """The transactions that were here at the last check for orphans, or that an earlier leader left."""
        self._is_closed = False
        if self._suspects:
            self._orphan_timer = scheduler.call_later(0, self._check_orphans)

    def receive(self, message: ToParticipant, reply: SendToCoordinator) -> None:
        """Handle a coordinator's message. `reply` sends to the node that it came from."""
        if type(message) is Joined:
            self._on_joined(message)
        elif type(message) is Prepare:
            self._on_prepare(message, reply)
        elif type(message) is Committed:
            self._show(message.keys)
        elif type(message) is Resolve:
            self._on_resolve(message, reply)
        elif type(message) is Status:
            self._on_status(message)
        elif type(message) is JoinRefused:
            self._on_join_refused(message)

    def close(self) -> None:
        """End the term. Waiting Joins fail with NOT_LEADER_OR_FOLLOWER, and inquiries end in doubt."""
        self._is_closed = True
        for timer in (self._retry_timer, self._orphan_timer):
            if timer is not None:
                timer.cancel()
        self.writers.clear()
        self._resolves.clear()
        for number in list(self._joins):
            self._cancel_join(number)
        for inquiry in self._inquiries.values():
            self._scheduler.call_soon(inquiry.done)
        self._inquiries.clear()

    # Join.

    def join(
        self,
        shard: int,
        transactional_id: str,
        producer: Producer,
        name: str,
        partitions: list[int],
        implicit: bool,
        done: Callable[[KafkaError | None], None],
    ) -> None:
        """Ask the coordinator to let a producer's transaction write here. The arguments are those of `Join`.

        `done` is called in a later event-loop iteration: with None once `writers` has the transaction, with the
        coordinator's refusal, or with NOT_LEADER_OR_FOLLOWER if the transaction or this term ended meanwhile or
        `JOIN_TIMEOUT_MS` has passed.
        """
        self._requests = number = self._requests + 1
        loss_term = self._log.loss_term()
        request = Join(
            shard, number, self.scope, loss_term, transactional_id, *producer, implicit, name, partitions
        )
        self._joins[number] = _PendingJoin(request, producer, done)
        if self._retry_timer is None:
            self._arm_retry()
        self._send(request)

    def _on_joined(self, response: Joined) -> None:
        if response.term != self.scope.term:
            return
        self._arm_orphan_check()
        for number, txn_seq in response.grants:
            pending = self._joins.pop(number, None)
            if pending is None:
                continue
            request, producer = pending.request, pending.producer
            key = request.producer_id, request.epoch, txn_seq
            writer = self.writers.get(producer)
            if self._log.is_closed(key):
                # An earlier coordinator sent Prepare, and its PREPARING record was lost.
                message = f"the transaction of {request.transactional_id!r} is ending"
                pending.done(KafkaError(ErrorCode.invalid_txn_state, message))
            elif writer is not None and writer.key > key:
                pending.done(KafkaError(ErrorCode.not_leader_or_follower, _INTERRUPTED))
            else:
                if writer is None or writer.key < key:
                    writer = self.writers[producer] = Writer(
                        key, response.durable, set(), request.transactional_id
                    )
                writer.joined.update(request.partitions or (request.name,))
                pending.done(None)

    def _on_join_refused(self, response: JoinRefused) -> None:
        if response.term == self.scope.term and response.number in self._joins:
            self._joins.pop(response.number).done(KafkaError(response.code, response.message))

    # fault point: participant.close-transactions
    def _close_transactions(self, keys: list[TxnKey]) -> bool:
        """Accept no more writes of the transactions. Returns whether all of them could write until now."""
        closed = set()
        writing = 0
        for key in keys:
            producer = key[:2]
            writer = self.writers.get(producer)
            if writer is not None:
                if writer.key > key:
                    continue  # The message is late, and the waiting writes belong to the producer's next transaction.
                writing += writer.key == key
                del self.writers[producer]
            closed.add(producer)
        # Under transactions v1, a waiting write does not say which transaction it belongs to. It fails with a
        # retriable error, and the client sends it again if it belongs to the next one.
        for number, pending in list(self._joins.items()):
            if pending.producer in closed:
                self._cancel_join(number)
        return writing == len(keys)

    def _cancel_join(self, number: int, reason: str = _INTERRUPTED) -> None:
        pending = self._joins.pop(number, None)
        if pending is not None:
            self._scheduler.call_soon(pending.done, KafkaError(ErrorCode.not_leader_or_follower, reason))

    # Prepare.

    # fault point: participant.prepare
    def _on_prepare(self, request: Prepare, reply: SendToCoordinator) -> None:
        if request.joined.term > self.scope.term:
            return  # This leader is deposed.
        keys = request.keys
        if not self._close_transactions(
            keys
        ):  # A transaction that could still write has no Prepare entry yet.
            unvoted, keys = self._vote(request.joined, keys, reply), []
            for key in unvoted:
                if key in self._preparing:
                    self._preparing[key][request.joined, key] = (
                        reply  # A second entry would start a second flush.
                    )
                else:
                    keys.append(key)
        if keys:
            if self._resolves:
                self._write_outcomes()
            repeated: _Repeated = {}
            self._preparing |= dict.fromkeys(keys, repeated)
            self._log.prepare(keys, partial(self._on_prepared, request.joined, keys, reply, repeated))

    def _on_prepared(
        self,
        joined: Scope,
        keys: list[TxnKey],
        reply: SendToCoordinator,
        repeated: _Repeated,
        error: Exception | None,
    ) -> None:
        self._has_voted = True
        self._arm_orphan_check()
        for key in keys:
            self._preparing.pop(key, None)
        if error is None:
            self._vote(joined, keys, reply)
            for (other, key), other_reply in repeated.items():
                self._vote(other, [key], other_reply)

    def _vote(self, joined: Scope, keys: list[TxnKey], reply: SendToCoordinator) -> list[TxnKey]:
        """Send the votes that the log has, and return the transactions that have none."""
        by_vote: dict[int | None, list[TxnKey]] = {}
        for key, vote in zip(keys, self._log.votes(keys, joined), strict=True):
            by_vote.setdefault(vote, []).append(key)
        for loss_term, some in by_vote.items():
            if loss_term is not None:
                reply(Vote(shard_of_seq(some[0][2]), joined, self._span(joined), some, loss_term))
        return by_vote.get(None, [])

    def _span(self, joined: Scope) -> Span | None:
        return None if joined.id == self.scope.id else (self.scope.first, self.scope.last)

    # Outcomes.

    def _show(self, committed: list[TxnKey]) -> None:
        self._log.show_committed(committed)
        if self._inquiries:
            self._decided(committed)

    def _on_resolve(self, request: Resolve, reply: SendToCoordinator) -> None:
        self._resolves.append((request, reply))
        if request.committed:
            self._arm_retry()
            self._show(request.keys)
        else:
            self._close_transactions(request.keys)
            self._write_outcomes()

    # fault point: participant.write-outcomes
    def _write_outcomes(self) -> None:
        # Appended even for unknown transactions: only a committed entry shows that this leader's log is current.
        resolves, self._resolves, self._deferred_periods = self._resolves, [], 0
        committed: list[TxnKey] = []
        aborted: list[TxnKey] = []
        for request, _ in resolves:
            (committed if request.committed else aborted).extend(request.keys)
        self._log.resolve(committed, aborted, partial(self._on_outcomes_committed, resolves, aborted))

    # fault point: participant.outcomes-committed
    def _on_outcomes_committed(
        self,
        resolves: list[tuple[Resolve, SendToCoordinator]],
        aborted: list[TxnKey],
        error: Exception | None,
    ) -> None:
        if error is not None:
            self._arm_orphan_check()
            return
        if aborted:
            self._decided(aborted)
        for request, reply in resolves:
            joined, keys = request.joined, request.keys
            reply(Resolved(shard_of_seq(keys[0][2]), joined, self._span(joined), keys, request.committed))

    # Reads and orphans.

    def settle(self, transactions: Iterable[TxnKey], done: Callable[[], None]) -> Inquiry:
        """Find out whether any of these transactions, of which there must be at least one, has finished (C6).

        `done` is called in a later event-loop iteration, when each of them either has its outcome here or was undecided
        at some moment after this call. If the term ends first, `Inquiry.in_doubt` has the others.
        """
        self._requests += 1
        inquiry = self._inquiries[self._requests] = Inquiry(self._requests, set(transactions), done)
        self._arm_retry()
        self._ask(inquiry)
        return inquiry

    def cancel(self, inquiry: Inquiry) -> None:
        """Stop asking. `done` is called only if the inquiry had already ended."""
        self._inquiries.pop(inquiry.number, None)

    def _ask(self, inquiry: Inquiry) -> None:
        by_shard: dict[int, list[TxnKey]] = {}
        for key in sorted(inquiry.in_doubt):
            by_shard.setdefault(shard_of_seq(key[2]), []).append(key)
        for shard, keys in by_shard.items():
            self._send(Query(shard, self.scope.id, self.scope.term, inquiry.number, keys))

    # fault point: participant.status
    def _on_status(self, status: Status) -> None:
        # An outcome is final, but "undecided" may be too old for any inquiry but the one that asked.
        inquiry = self._inquiries.get(status.number) if status.term == self.scope.term else None
        if inquiry is not None:
            self._narrow(inquiry, status.undecided)
        self._show(status.committed)
        if status.aborted:
            # The shard also has no record of a transaction that committed long ago. Only a deposed leader can be
            # asking about such a one, and its entry never commits.
            self._close_transactions(status.aborted)
            self._log.resolve([], status.aborted, partial(self._on_outcomes_committed, [], status.aborted))

    def _decided(self, keys: Collection[TxnKey]) -> None:
        for inquiry in list(self._inquiries.values()):
            self._narrow(inquiry, keys)

    def _narrow(self, inquiry: Inquiry, keys: Collection[TxnKey]) -> None:
        inquiry.in_doubt.difference_update(keys)
        if not inquiry.in_doubt and self._inquiries.pop(inquiry.number, None) is not None:
            self._scheduler.call_soon(inquiry.done)

    def _arm_orphan_check(self) -> None:
        if self._orphan_timer is None and not self._is_closed:
            self._orphan_timer = self._scheduler.call_later(ORPHAN_CHECK_MS, self._check_orphans)

    # fault point: participant.check-orphans
    def _check_orphans(self) -> None:
        """Ask about old transactions. A shard that has lost the record of one never sends its outcome."""
        self._orphan_timer = None
        if self._orphan_inquiry is not None:
            self.cancel(self._orphan_inquiry)
        present = {*self._log.unresolved(), *(writer.key for writer in self.writers.values())}
        old, self._suspects = present & self._suspects, present
        self._orphan_inquiry = self.settle(old, lambda: None) if old else None
        if present:
            self._arm_orphan_check()

    # Retries.

    def _arm_retry(self) -> None:
        if self._retry_timer is None and not self._is_closed:
            self._has_voted = False
            self._retry_timer = self._scheduler.call_later(RETRY_MS, self._retry)

    def _retry(self) -> None:
        self._retry_timer = None
        if self._resolves:
            # Another commit is likely to follow a recent one, and would have to wait for this entry's flush.
            self._deferred_periods += 1
            if not (self._preparing or self._has_voted) or self._deferred_periods >= MAX_DEFERRED_PERIODS:
                self._write_outcomes()
        for number, pending in list(self._joins.items()):
            pending.periods += 1
            if pending.periods * RETRY_MS > JOIN_TIMEOUT_MS:
                self._cancel_join(number, "the transaction's coordinator does not answer")
            elif pending.periods > 1:
                self._send(pending.request)
        for inquiry in list(self._inquiries.values()):
            if inquiry.is_overdue:
                self._ask(inquiry)
            inquiry.is_overdue = True
        if self._joins or self._inquiries or self._resolves:
            self._arm_retry()
