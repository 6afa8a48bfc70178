"""Multi-producer transactions, in which the transactions of many producers commit as one (T10).

A multi-producer transaction, called `group` in the code, is identified by (sink, batch). Members enlist their own
transactions in an *attempt* at it. A member's EndTxn(commit) is a durable vote that makes nothing visible. One
conditional write then names the winners and commits them. All other members of all attempts are aborted and fenced.
The outcome is kept under `/sink/<sink>`, so a replay, a late abort or a second committer gets it and changes
nothing.

    OPEN -> COMMITTED        OPEN -> ABORTED        (aborting one attempt leaves the state OPEN)

A newer attempt permanently supersedes the current one, whose members are aborted and fenced. Members do not depend
on a connection: an extendable deadline aborts a batch that is never committed. See docs/design.md, "Multi-producer
transactions".
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

from storage.io.clock import Scheduler, Timer
from txn import keys
from txn.core.commit_protocol import CommitProtocol
from txn.core.identities import Identities, Reply, refusals, unavailable
from txn.core.node import NodeTotals, TxnConfig
from txn.multi_producer.excluded_members import ExcludedMembers
from txn.multi_producer.state import (
    OFFSETS_MEMBER,
    GroupOutcome,
    GroupState,
    MultiProducerTransaction,
    OutcomeReply,
    Winner,
)
from txn.retry import AGAIN_MS, apply_with_retry
from txn.store import Delete, LimitExceeded, MetaStore, Op, Put, StoreFailed
from txn.transaction import Membership, State, Transaction, TransactionalId
from wire.errors import ErrorCode, KafkaError

MAX_TIMER_MS = 60_000


class MultiProducerTransactions:
    """Coordinates all multi-producer transactions. Each `reply` is called exactly once, synchronously or later."""

    def __init__(
        self,
        store: MetaStore,
        scheduler: Scheduler,
        identities: Identities,
        ending: CommitProtocol,
        *,
        config: TxnConfig,
        totals: NodeTotals,
        begin: Callable[[TransactionalId], Transaction],
        postpone: Callable[[Transaction, int], None],
        abort_open: Callable[[TransactionalId, Transaction, Reply], None],
    ) -> None:
        self._store = store
        self._scheduler = scheduler
        self._ids = identities
        self._ending = ending
        self._max_groups = config.max_multi_producer_transactions
        self._max_sinks = config.max_sinks
        self._max_members = config.max_multi_producer_members
        self._max_timeout_ms = config.max_multi_producer_timeout_ms
        self._totals = totals
        self._begin = begin
        self._postpone = postpone
        self._losers = ExcludedMembers(identities, ending, abort_open, freed=self._free)
        self._groups: dict[tuple[str, int], MultiProducerTransaction] = {}
        self._timer: Timer | None = None

    def restore(self, groups: Iterable[MultiProducerTransaction]) -> None:
        """Load the undecided multi-producer transactions that recovery found, with their members."""
        self._groups.update(((group.sink, group.batch), group) for group in groups)
        self._arm_timer()

    # -- queries

    def last_done(self, sink: str) -> GroupOutcome | None:
        """Return the outcome of a sink's highest committed batch, or None."""
        record = self._store.get(keys.sink(sink))
        if record is None:
            return None
        value = record.value
        return GroupOutcome(
            value["batch"], value["attempt"], value["members"], True, value.get("fingerprint", "")
        )

    def sink_count(self) -> int:
        """Return the number of sinks whose last committed batch is remembered."""
        return self._store.count(keys.SINKS)

    def forget_member(self, transaction: Transaction) -> None:
        """Remove a member that was aborted individually: by its producer, by fencing or by its own timeout."""
        if transaction.membership is not None:
            group = self._groups.get(transaction.membership[:2])
            if group is not None:
                group.members.pop(transaction.key, None)

    def may_vote(self, transaction: Transaction) -> bool:
        """Return whether the transaction is still a member of the current attempt."""
        assert transaction.membership is not None
        group = self._groups.get(transaction.membership[:2])
        return (
            group is not None
            and group.state is GroupState.OPEN
            and group.attempt == transaction.membership.attempt
            and transaction.key in group.members
        )

    def undecided(self) -> set[str]:
        """Return the transactional ids of all members of undecided multi-producer transactions."""
        members = (group.members.values() for group in self._groups.values())
        return {one.transactional_id for of_group in members for one in of_group}

    def undecided_sinks(self) -> set[str]:
        """Return the sinks that have an undecided batch."""
        return {sink for sink, _ in self._groups}

    def __iter__(self) -> Iterator[MultiProducerTransaction]:
        return iter(self._groups.values())

    def __len__(self) -> int:
        return len(self._groups)

    # -- members

    def enlist(
        self,
        sink: str,
        batch: int,
        attempt: str,
        generation: int,
        timeout_ms: int,
        member: Winner,
        reply: OutcomeReply,
    ) -> None:
        """Add the member's transaction to an attempt, beginning the transaction if necessary.

        If the batch is already committed, the reply is the recorded outcome and the member need not write. A
        different attempt supersedes the current one if its generation is at least as high and it was never
        superseded itself.

        Errors: those of `Identities.holder`, PRODUCER_FENCED for a superseded attempt, INVALID_TXN_STATE,
        INVALID_TRANSACTION_TIMEOUT, and POLICY_VIOLATION at a limit.
        """
        if self._is_done(sink, batch, reply):
            return
        group = self._groups.get((sink, batch))
        again = partial(self.enlist, sink, batch, attempt, generation, timeout_ms, member, reply)
        if group is not None and group.busy:
            group.waiting.append(again)
            return
        with refusals(reply):
            held = self._ids.holder(*member)
            if held.busy:
                held.waiting.append(again)
                return
            self._check_time(timeout_ms)
            self._store.check()
            if group is not None and group.attempt != attempt:
                group.check_supersedes(attempt, generation)
                self._supersede(group, attempt, generation, timeout_ms, again)
                return
            if group is None:
                group = self._open(sink, batch, attempt, generation, timeout_ms)
            self._join(group, held)
            outcome = GroupOutcome(batch, attempt, len(group.members), False)

            def recorded(error: Exception | None) -> None:
                reply(unavailable(error) if error else outcome)

            if held.durable:
                # A durable producer is not fenced after a power cut. If the cut took its membership, its next write
                # would begin an ordinary transaction, and its vote would commit that one.
                self._store.when_durable(self._store.lsn, recorded)
            else:
                self._store.when_replicated(recorded)

    def _is_done(self, sink: str, batch: int, reply: OutcomeReply) -> bool:
        """If the batch is already committed, return True and reply with the outcome once it is durable."""
        last = self.last_done(sink)
        if last is None or batch > last.batch:
            return False
        self._answer_recorded(keys.sink(sink), last, reply)
        return True

    def _answer_recorded(self, key: str, outcome: GroupOutcome, reply: OutcomeReply) -> None:
        self._store.when_record_durable(key, lambda error: reply(unavailable(error) if error else outcome))

    def _check_time(self, timeout_ms: int) -> None:
        if not 0 < timeout_ms <= self._max_timeout_ms:
            raise KafkaError(
                ErrorCode.invalid_transaction_timeout,
                f"the multi-producer timeout must be 1 to {self._max_timeout_ms} ms, got {timeout_ms}",
            )

    def _open(
        self, sink: str, batch: int, attempt: str, generation: int, timeout_ms: int
    ) -> MultiProducerTransaction:
        if self._totals.multi_producer_transactions() >= self._max_groups:
            raise KafkaError(
                ErrorCode.policy_violation,
                f"this broker has reached its limit of {self._max_groups} multi-producer transactions",
            )
        # Checked here and not at the commit, so that no batch is refused after its members have written.
        if self.last_done(sink) is None and self._totals.sinks() >= self._max_sinks:
            raise KafkaError(
                ErrorCode.policy_violation, f"this broker has reached its limit of {self._max_sinks} sinks"
            )
        deadline_ms = self._scheduler.now_ms() + timeout_ms
        group = MultiProducerTransaction(sink, batch, attempt, generation, deadline_ms)
        self._put(group)
        self._groups[sink, batch] = group
        self._arm_timer()
        return group

    def _join(self, group: MultiProducerTransaction, held: TransactionalId) -> None:
        transaction = held.open
        wanted = Membership(group.sink, group.batch, group.attempt)
        if transaction is None:
            if (held.producer_id, held.epoch) in {(key[0], key[1]) for key in group.members}:
                # Transactions v1 keeps the epoch, so a second vote could not be distinguished from the first.
                raise KafkaError(
                    ErrorCode.invalid_txn_state,
                    f"{held.name!r} has voted in attempt {group.attempt!r} already",
                )
            transaction = self._begin(held)
        elif transaction.membership not in (None, wanted):
            raise KafkaError(
                ErrorCode.invalid_txn_state,
                f"the transaction of {held.name!r} is enlisted elsewhere: {transaction.membership}",
            )
        if len(group.members) >= self._max_members and transaction.key not in group.members:
            raise KafkaError(
                ErrorCode.policy_violation,
                f"a multi-producer transaction may have at most {self._max_members} members",
            )
        transaction.membership = wanted
        self._postpone(transaction, group.deadline_ms)
        group.members[transaction.key] = transaction
        self._store.apply([Put(keys.txn(transaction.key), transaction.header())])

    def _supersede(
        self,
        group: MultiProducerTransaction,
        attempt: str,
        generation: int,
        timeout_ms: int,
        then: Callable[[], None],
    ) -> None:
        """Switch to a newer attempt and call `then` once the old attempt's members are aborted and fenced."""
        losers = list(group.members.values())
        group.superseded.add(group.attempt)
        group.attempt, group.generation = attempt, generation
        group.deadline_ms = max(group.deadline_ms, self._scheduler.now_ms() + timeout_ms)
        self._put(group)
        group.waiting.append(then)
        self._losers.discard(group, losers)

    # -- commit and abort

    def commit(
        self,
        sink: str,
        batch: int,
        attempt: str,
        winners: Sequence[Winner],
        reply: OutcomeReply,
        fingerprint: str = "",
    ) -> None:
        """Commit exactly the `winners`, in one conditional write.

        `fingerprint` is stored in the same write, and returned to every later request for this batch or an older
        one.

        Errors: PRODUCER_FENCED for a superseded attempt, INVALID_TXN_STATE if a winner has not voted or the batch
        is not open, INVALID_REQUEST if a winner is named twice, and POLICY_VIOLATION if their names are too long.
        """
        if self._is_done(sink, batch, reply):
            return
        group = self._groups.get((sink, batch))
        if group is not None and group.busy:
            group.waiting.append(partial(self.commit, sink, batch, attempt, winners, reply, fingerprint))
            return
        with refusals(reply):
            if group is None and not winners:
                group = self._open(sink, batch, attempt, 0, self._max_timeout_ms)
            elif group is not None and not winners and not group.attempt and attempt not in group.superseded:
                # An empty batch has no members to enlist, so the commit itself starts the attempt after an aborted
                # one.
                group.attempt = attempt
            group = self._current(group, sink, batch, attempt)
            chosen = group.voted(winners)
            self._store.check()
            group.winners = list(winners)
            group.move(GroupState.COMMITTED)
            members = sum(name != sink + OFFSETS_MEMBER for name, _, _ in winners)
            try:
                lsn = self._apply_commit(group, members, fingerprint)
            except LimitExceeded as error:
                # Nothing was written, so the batch must stay open for an abort or its deadline.
                group.state, group.winners = GroupState.OPEN, []
                message = f"the members' transactional ids do not fit in one record: {error}"
                raise KafkaError(ErrorCode.policy_violation, message) from error
            self._finish_commit(group, chosen, lsn, GroupOutcome(batch, attempt, members, False), reply)

    def check_commit(
        self,
        sink: str,
        batch: int,
        attempt: str,
        winners: Sequence[Winner],
        reply: Callable[[int | KafkaError | None], None],
    ) -> None:
        """Reply with the error of `commit`, None if the batch is done, or else the generation for one more member."""
        last, group = self.last_done(sink), self._groups.get((sink, batch))
        if last is not None and batch <= last.batch:
            reply(None)
        elif group is not None and group.busy:
            group.waiting.append(partial(self.check_commit, sink, batch, attempt, winners, reply))
        else:
            with refusals(reply):
                if winners or (group is not None and (group.attempt or attempt in group.superseded)):
                    self._current(group, sink, batch, attempt).voted(winners)
                reply(group.generation if group is not None else 0)

    def _finish_commit(
        self,
        group: MultiProducerTransaction,
        chosen: Sequence[Transaction],
        lsn: int,
        outcome: GroupOutcome,
        reply: OutcomeReply,
    ) -> None:
        """Once the deciding write is durable, expose the winners, reply, and abort the other members."""
        unrecorded = len(chosen) + 1

        def durable(error: Exception | None) -> None:
            if error is not None:
                reply(unavailable(error))
                group.resume()
                return
            # Expose all winners in one event-loop iteration, so that readers see all of the batch or none of it.
            for transaction in chosen:
                self._ending.finish_commit(transaction, recorded)
                del group.members[transaction.key]
            reply(outcome)
            recorded()

        def recorded() -> None:
            # The store may put a winner's record off. Recovery would abort it if the deciding record were gone.
            nonlocal unrecorded
            unrecorded -= 1
            if not unrecorded:
                self._losers.discard(group, list(group.members.values()))

        group.busy = True
        self._store.when_durable(lsn, durable)

    @staticmethod
    def _current(
        group: MultiProducerTransaction | None, sink: str, batch: int, attempt: str
    ) -> MultiProducerTransaction:
        if group is None:
            raise KafkaError(ErrorCode.invalid_txn_state, f"{sink!r} has no open batch {batch}")
        if group.attempt != attempt:
            raise KafkaError(
                ErrorCode.producer_fenced,
                f"attempt {attempt!r} at batch {batch} of {sink!r} was superseded by {group.attempt!r}",
            )
        return group

    def _apply_commit(
        self,
        group: MultiProducerTransaction,
        members: int,
        fingerprint: str,
    ) -> int:
        now_ms = self._scheduler.now_ms()
        done = {
            "batch": group.batch,
            "attempt": group.attempt,
            "members": members,
            "fingerprint": fingerprint,
            "done_ms": now_ms,
        }
        return self._put(group, [Put(keys.sink(group.sink), done)])

    def abort(self, sink: str, batch: int, attempt: str, reply: OutcomeReply) -> None:
        """Abort an attempt's members. Another attempt may follow. A committed batch only returns its outcome."""
        if self._is_done(sink, batch, reply):
            return
        group = self._groups.get((sink, batch))
        if group is None:
            reply(GroupOutcome(batch, attempt, 0, True))
            return
        if group.busy:
            group.waiting.append(partial(self.abort, sink, batch, attempt, reply))
            return
        if attempt in group.superseded:
            self._answer_recorded(group.key, GroupOutcome(batch, attempt, 0, True), reply)
            return
        with refusals(reply):
            group = self._current(group, sink, batch, attempt)
            self._store.check()
            losers = list(group.members.values())
            group.superseded.add(attempt)
            group.attempt = ""
            self._put(group)
            outcome = GroupOutcome(batch, attempt, 0, False)
            group.waiting.append(partial(self._answer_recorded, group.key, outcome, reply))
            self._losers.discard(group, losers)

    def extend(self, sink: str, batch: int, attempt: str, timeout_ms: int, reply: OutcomeReply) -> None:
        """Move the deadline of an undecided attempt and its open members to `timeout_ms` from now."""
        if self._is_done(sink, batch, reply):
            return
        group = self._groups.get((sink, batch))
        if group is not None and group.busy:
            group.waiting.append(partial(self.extend, sink, batch, attempt, timeout_ms, reply))
            return
        with refusals(reply):
            group = self._current(group, sink, batch, attempt)
            self._check_time(timeout_ms)
            self._store.check()
            group.deadline_ms = self._scheduler.now_ms() + timeout_ms
            lsn = self._put(group)
            # The members' records may not fit in a batch. A new coordinator takes their deadline from this one.
            for transaction in group.members.values():
                if transaction.state is State.OPEN:
                    self._postpone(transaction, group.deadline_ms)
            outcome = GroupOutcome(batch, attempt, len(group.members), False)
            self._store.when_durable(lsn, lambda error: reply(unavailable(error) if error else outcome))

    # -- cleanup

    # fault point: multi-producer.free
    def _free(self, group: MultiProducerTransaction) -> None:
        """Called when the excluded members are aborted. Drops a decided transaction and resumes waiting requests."""
        if group.state is GroupState.OPEN:
            group.resume()
            return

        def deleted(_: int | StoreFailed) -> None:
            self._groups.pop((group.sink, group.batch), None)
            group.resume()

        # Each member's header now holds its outcome and precedes this deletion in the store's log.
        apply_with_retry(self._store, self._scheduler, [Delete(group.key)], deleted, deleted)

    # -- deadlines

    def expire(self) -> None:
        """Abort the multi-producer transactions that are past their deadline. The sinks' last outcomes are kept."""
        self._timer = None
        if not self._store.takes():
            self._timer = self._scheduler.call_later(AGAIN_MS, self.expire)
            return
        now_ms = self._scheduler.now_ms()
        for group in [group for group in self._groups.values() if group.deadline_ms <= now_ms]:
            if group.busy:
                continue
            losers = list(group.members.values())
            group.move(GroupState.ABORTED)
            try:
                self._put(group)
            except StoreFailed:
                return  # the store reports its own failure
            self._losers.discard(group, losers)
        self._arm_timer()

    def _arm_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._groups:
            first = min(group.deadline_ms for group in self._groups.values())
            delay_ms = min(max(first - self._scheduler.now_ms(), 0) + 1, MAX_TIMER_MS)
            self._timer = self._scheduler.call_later(delay_ms, self.expire)

    # -- persistence

    def _put(self, group: MultiProducerTransaction, more: Sequence[Op] = ()) -> int:
        """Write the record and `more` in one batch, conditional on the record's version, and return the lsn."""
        lsn = self._store.apply([Put(group.key, group.record(), group.version), *more]).lsn
        record = self._store.get(group.key)
        assert record is not None
        group.version = record.version
        return lsn
