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

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from storage.io.clock import Scheduler, Timer
from txn import keys
from txn.core.commit_protocol import CommitProtocol
from txn.core.identities import Identities, refusals
from txn.core.journal import STALL_RETRY_MS, Journal, ShardStores, unless_failed
from txn.core.node import Node
from txn.core.table import ABORTS_PER_STEP, MAX_TIMER_MS, TransactionTable
from txn.ledger import Resource
from txn.multi_producer.state import (
    OFFSETS_MEMBER,
    GroupOutcome,
    GroupState,
    MultiProducerTransaction,
    OutcomeReply,
    Winner,
)
from txn.records import Membership, State
from txn.store import Delete, LimitExceeded, Op, Put
from txn.transaction import AbortCause, Transaction, TransactionalId
from wire.errors import ErrorCode, KafkaError

ATTEMPT_BYTES = 1_024
"""The memory of a superseded attempt's name."""
BUSY_RETRY_MS = 100
"""How often an overdue batch is checked while it waits for its members."""
SINKS_PER_STEP = 1_000
"""How many sinks the expiry inspects in one event-loop iteration."""


class MultiProducerTransactions:
    """Coordinates the multi-producer transactions of one coordinator. Their records are in their shards' stores."""

    def __init__(
        self,
        journal: Journal,
        scheduler: Scheduler,
        node: Node,
        stores: ShardStores,
        table: TransactionTable,
        protocol: CommitProtocol,
        ids: Identities,
    ) -> None:
        self._journal = journal
        self._scheduler = scheduler
        self._stores = stores
        self._table = table
        self._protocol = protocol
        self._ids = ids
        self._max_members = node.config.max_multi_producer_members
        self._max_timeout_ms = node.config.max_multi_producer_timeout_ms
        self._charges = node.charges
        protocol.on_abort = self._forget_member
        self._paused_commits: list[Callable[[], None]] = []
        self._unswept: list[tuple[int, str | None]] = []
        """The shards whose sinks the expiry has yet to inspect, each with the last key that it has inspected."""
        self._groups: dict[tuple[str, int], MultiProducerTransaction] = {}
        self._timer: Timer | None = None

    def restore(self, groups: Iterable[MultiProducerTransaction]) -> None:
        """Load the undecided multi-producer transactions that recovery found, with their members."""
        self._groups.update(((group.sink, group.batch), group) for group in groups)
        for group in self:
            self._charge(group)
        for _, store in self._stores:
            for key, record in store.scan(keys.SINKS):
                self._charges.set(Resource.SINKS, key, {record.value.get("owner", ""): 1})
        self._arm_timer()

    def import_sink(self, sink: str, record: Mapping[str, Any]) -> None:
        """Store a sink's record from a backup, unless the sink has one. Its time until expiry starts again."""
        store, key = self._stores.of(sink), keys.sink(sink)
        if store.get(key) is None:
            store.apply([Put(key, {**record, "done_ms": self._scheduler.now_ms()})])
            self._charges.set(Resource.SINKS, key, {record["owner"]: 1})

    # -- queries

    def last_done(self, sink: str) -> GroupOutcome | None:
        """Return the outcome of a sink's highest committed batch, or None."""
        record = self._stores.of(sink).get(keys.sink(sink))
        if record is None:
            return None
        value = record.value
        return GroupOutcome(
            value["batch"], value["attempt"], value["members"], True, value.get("fingerprint", "")
        )

    def _forget_member(self, transaction: Transaction) -> None:
        if transaction.membership is not None:
            group = self._groups.get(transaction.membership[:2])
            if group is not None:
                group.members.pop(transaction.key, None)

    def check_vote(self, transaction: Transaction) -> None:
        """Raise KafkaError with TRANSACTION_ABORTABLE unless the transaction is a member of the current attempt."""
        member = transaction.membership
        assert member is not None
        group = self._groups.get(member[:2])
        if group is None or not group.is_open_for(member.attempt) or transaction.key not in group.members:
            raise KafkaError(ErrorCode.transaction_abortable, f"{member} was superseded or is decided")

    def undecided(self) -> set[str]:
        """Return the transactional ids of all members of undecided multi-producer transactions."""
        members = (group.members.values() for group in self._groups.values())
        return {one.transactional_id for of_group in members for one in of_group}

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
            self._table.check_memory(held, held.open.name_bytes if held.open is not None else 0)
            if group is not None and group.attempt != attempt:
                group.check_supersedes(attempt, generation)
                self._charges.ledger.check(Resource.TRANSACTION_MEMORY_BYTES, group.owner, ATTEMPT_BYTES)
                self._supersede(group, attempt, generation, timeout_ms, again)
                return
            if group is None:
                group = self._open(sink, batch, attempt, generation, timeout_ms, held.owner)
            self._join(group, held)
            outcome = GroupOutcome(batch, attempt, len(group.members), False)
            if held.durable:
                # A durable producer is not fenced after a power cut. If the cut took its membership, its next write
                # would begin an ordinary transaction, and its vote would commit that one.
                self._answer_recorded(outcome, reply)
            else:
                self._journal.when_replicated(unless_failed(reply, outcome))

    def _is_done(self, sink: str, batch: int, reply: OutcomeReply) -> bool:
        """If the batch is already committed, return True and reply with the outcome once it is durable."""
        last = self.last_done(sink)
        if last is None or batch > last.batch:
            return False
        self._answer_recorded(last, reply)
        return True

    def _answer_recorded(self, outcome: GroupOutcome, reply: OutcomeReply) -> None:
        self._journal.when_durable(self._journal.lsn, unless_failed(reply, outcome))

    def _check_time(self, timeout_ms: int) -> None:
        if not 0 < timeout_ms <= self._max_timeout_ms:
            raise KafkaError(
                ErrorCode.invalid_transaction_timeout,
                f"the multi-producer timeout must be 1 to {self._max_timeout_ms} ms, got {timeout_ms}",
            )

    def _open(
        self, sink: str, batch: int, attempt: str, generation: int, timeout_ms: int, owner: str
    ) -> MultiProducerTransaction:
        self._charges.ledger.check(Resource.MULTI_PRODUCER_TRANSACTIONS, owner)
        # Checked here and not at the commit, so that no batch is refused after its members have written.
        if self.last_done(sink) is None:
            self._charges.ledger.check(Resource.SINKS, owner)
        deadline_ms = self._scheduler.now_ms() + timeout_ms
        group = MultiProducerTransaction(sink, batch, attempt, generation, deadline_ms, owner=owner)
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
            transaction = self._table.begin(held)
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
        self._table.charge_memory(transaction, held.owner)
        self._table.set_deadline(transaction, max(transaction.deadline_ms, group.deadline_ms))
        group.members[transaction.key] = transaction
        self._journal.add(transaction.header())
        self._journal.flush_now()

    def _supersede(
        self,
        group: MultiProducerTransaction,
        attempt: str,
        generation: int,
        timeout_ms: int,
        then: Callable[[], None],
    ) -> None:
        """Switch to a newer attempt and call `then` once the old attempt's members are aborted and fenced."""
        group.superseded.add(group.attempt)
        group.attempt, group.generation = attempt, generation
        group.deadline_ms = max(group.deadline_ms, self._scheduler.now_ms() + timeout_ms)
        self._put(group)
        group.waiting.append(then)
        self._exclude_members(group)

    # -- commit and abort

    def commit(
        self,
        sink: str,
        batch: int,
        attempt: str,
        winners: Sequence[Winner],
        reply: OutcomeReply,
        fingerprint: str = "",
        owner: str = "",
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
        again = partial(self.commit, sink, batch, attempt, winners, reply, fingerprint, owner)
        if self._protocol.is_paused:
            self._paused_commits.append(again)
            return
        if group is not None and group.busy:
            group.waiting.append(again)
            return
        with refusals(reply):
            if group is None and not winners:
                group = self._open(sink, batch, attempt, 0, self._max_timeout_ms, owner)
            elif group is not None and not winners and not group.attempt and attempt not in group.superseded:
                # An empty batch has no members to enlist, so the commit itself starts the attempt after an aborted
                # one.
                group.attempt = attempt
            group = self._current(group, sink, batch, attempt)
            chosen = group.voted(winners)
            group.winners = set(winners)
            group.move(GroupState.COMMITTED)
            members = sum(name != sink + OFFSETS_MEMBER for name, _, _ in winners)
            try:
                lsn = self._apply_commit(group, members, fingerprint)
            except LimitExceeded as error:
                # Nothing was written, so the batch must stay open for an abort or its deadline.
                group.state, group.winners = GroupState.OPEN, set()
                message = f"the members' transactional ids do not fit in one record: {error}"
                raise KafkaError(ErrorCode.policy_violation, message) from error
            group.busy = True
            outcome = GroupOutcome(batch, attempt, members, False)
            self._journal.when_durable(lsn, unless_failed(self._finish_commit, group, chosen, outcome, reply))

    def resume(self) -> None:
        """Run the commits that arrived while the commit protocol was paused."""
        commits, self._paused_commits = self._paused_commits, []
        for commit in commits:
            commit()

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

    # fault point: multi-producer.finish-commit
    def _finish_commit(
        self,
        group: MultiProducerTransaction,
        chosen: list[Transaction],
        outcome: GroupOutcome,
        reply: OutcomeReply,
    ) -> None:
        """The deciding write is durable: show the winners to readers, reply, and abort the other members."""
        self._protocol.publish(chosen, State.PREPARED)
        for transaction in chosen:
            del group.members[transaction.key]
        reply(outcome)
        self._exclude_members(group)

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
        key = keys.sink(group.sink)
        owner = next(iter(self._charges.of(Resource.SINKS, key)), group.owner)
        done = {
            "batch": group.batch,
            "attempt": group.attempt,
            "members": members,
            "fingerprint": fingerprint,
            "done_ms": now_ms,
            "owner": owner,
        }
        lsn = self._put(group, [Put(key, done)])
        self._charges.set(Resource.SINKS, key, {owner: 1})
        return lsn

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
            self._answer_recorded(GroupOutcome(batch, attempt, 0, True), reply)
            return
        with refusals(reply):
            group = self._current(group, sink, batch, attempt)
            group.superseded.add(attempt)
            group.attempt = ""
            self._put(group)
            outcome = GroupOutcome(batch, attempt, 0, False)
            group.waiting.append(partial(self._answer_recorded, outcome, reply))
            self._exclude_members(group)

    def extend(self, sink: str, batch: int, attempt: str, timeout_ms: int, reply: OutcomeReply) -> None:
        """Move the deadline of an undecided attempt and its members to `timeout_ms` from now."""
        if self._is_done(sink, batch, reply):
            return
        group = self._groups.get((sink, batch))
        if group is not None and group.busy:
            group.waiting.append(partial(self.extend, sink, batch, attempt, timeout_ms, reply))
            return
        with refusals(reply):
            group = self._current(group, sink, batch, attempt)
            self._check_time(timeout_ms)
            group.deadline_ms = self._scheduler.now_ms() + timeout_ms
            self._put(group)
            self._arm_timer()
            # The members' records may not fit in a batch. A new coordinator takes their deadline from this one.
            for transaction in group.members.values():
                if transaction.holder is not None:  # It is open, or waits for votes.
                    self._table.set_deadline(transaction, max(transaction.deadline_ms, group.deadline_ms))
            outcome = GroupOutcome(batch, attempt, len(group.members), False)
            self._answer_recorded(outcome, reply)

    # -- cleanup

    # fault point: multi-producer.exclude-members
    def _exclude_members(self, group: MultiProducerTransaction) -> None:
        """Abort and fence the remaining members. `group` is busy until that is durable."""
        group.busy = True
        excluded, group.members = list(group.members.values()), {}
        left = len(excluded) + 1

        def one_done(_: object = None) -> None:
            nonlocal left
            left -= 1
            if not left:
                self._free(group)

        self._exclude_in_steps(excluded, one_done)
        one_done()

    def _exclude_in_steps(self, members: list[Transaction], one_done: Callable[[object], None]) -> None:
        for transaction in members[:ABORTS_PER_STEP]:
            self._exclude(transaction, one_done)
        if rest := members[ABORTS_PER_STEP:]:
            self._scheduler.call_later(1, self._exclude_in_steps, rest, one_done)

    def _exclude(self, transaction: Transaction, done: Callable[[object], None]) -> None:
        held = self._ids.by_name.get(transaction.transactional_id)
        if held is not None and held.busy:
            held.waiting.append(partial(self._exclude, transaction, done))
        elif transaction.state is State.ABORTED:
            done(None)
        else:
            if held is not None and held.open in (None, transaction):
                held.bump()
            self._protocol.abort(transaction, held, AbortCause.MULTI_PRODUCER, done)

    # fault point: multi-producer.free
    def _free(self, group: MultiProducerTransaction) -> None:
        """Drop the transaction if it is decided, and resume the requests that wait for it."""
        if group.state is not GroupState.OPEN and self._journal.failure is None:
            # Each member's outcome precedes this deletion in the journal.
            self._stores.of(group.sink).apply([Delete(group.key)])
            del self._groups[group.sink, group.batch]
            for resource in (Resource.MULTI_PRODUCER_TRANSACTIONS, Resource.TRANSACTION_MEMORY_BYTES):
                self._charges.set(resource, group.key, {})
        group.resume()

    def expire_sinks(self, before_ms: int) -> bool:
        """Continue a sweep that forgets the sinks without a commit since `before_ms`. Returns whether more remain.

        A replay of such a sink's last batch would be written twice. The expiration time must therefore be much longer
        than a query can stall between committing a batch and recording it in its checkpoint.
        """
        unswept = self._unswept = self._unswept or [(shard, None) for shard, _ in self._stores]
        if unswept:
            shard, after = unswept.pop()
            store = self._stores[shard]
            found = dict(store.scan(keys.SINKS, after, SINKS_PER_STEP))
            undecided = {keys.sink(sink) for sink, _ in self._groups}
            idle = [key for key, record in found.items() if record.value["done_ms"] < before_ms]
            expired = [key for key in idle if key not in undecided]
            store.apply(list(map(Delete, expired)))
            for key in expired:
                self._charges.set(Resource.SINKS, key, {})
            if len(found) == SINKS_PER_STEP:
                unswept.append((shard, max(found)))
        return bool(unswept)

    # -- deadlines

    def evict(self, owner: str) -> int:
        """Let the deadlines of an owner's undecided multi-producer transactions pass now. Returns their number."""
        owned = [group for group in self if group.owner == owner and group.state is GroupState.OPEN]
        for group in owned:
            group.deadline_ms = self._scheduler.now_ms()
            self._put(group)
        self._arm_timer()
        return len(owned)

    def expire(self) -> None:
        """Abort the multi-producer transactions that are past their deadline. The sinks' last outcomes are kept."""
        self._timer = None
        if self._journal.is_stalled:
            self._timer = self._scheduler.call_later(STALL_RETRY_MS, self.expire)
            return
        now_ms = self._scheduler.now_ms()
        for group in [group for group in self._groups.values() if group.deadline_ms <= now_ms]:
            if group.busy:
                continue
            group.move(GroupState.ABORTED)
            self._put(group)
            self._exclude_members(group)
        self._arm_timer()

    def _arm_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._groups:
            now_ms = self._scheduler.now_ms()
            delay_ms = min(max(one.deadline_ms - now_ms, BUSY_RETRY_MS if one.busy else 0) for one in self)
            self._timer = self._scheduler.call_later(min(delay_ms + 1, MAX_TIMER_MS), self.expire)

    # -- persistence

    def _put(self, group: MultiProducerTransaction, more: Sequence[Op] = ()) -> int:
        """Write the record and `more` in one batch, conditional on the record's version, and return the lsn."""
        store = self._stores.of(group.sink)
        group.version = store.apply([Put(group.key, group.record(), group.version), *more]).lsn
        self._charge(group)
        return group.version

    def _charge(self, group: MultiProducerTransaction) -> None:
        self._charges.set(Resource.MULTI_PRODUCER_TRANSACTIONS, group.key, {group.owner: 1})
        self._charges.set(
            Resource.TRANSACTION_MEMORY_BYTES, group.key, {group.owner: ATTEMPT_BYTES * len(group.superseded)}
        )
