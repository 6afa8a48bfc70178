"""The transaction coordinator of a range of shards: its parts, and the requests that end transactions. No I/O.

It serves transactions v1 (partitions and offsets are added explicitly, and the epoch stays the same) and
transactions v2 (KIP-890: a write adds its partition, and every EndTxn bumps the epoch). A request changes the state in
memory and adds the same change to the journal. See docs/design.md, "Commit protocol".
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from storage.io.clock import Scheduler
from txn.coordinator.admission import Admission
from txn.core.commit_protocol import CommitProtocol
from txn.core.identities import Identities
from txn.core.journal import Journal, ShardStores, unless_failed
from txn.core.node import Node
from txn.core.table import TransactionTable
from txn.keys import TxnKey
from txn.messages import Join, Query, Resolved, SendToParticipant, ToCoordinator, Vote
from txn.multi_producer.transactions import MultiProducerTransactions
from txn.records import Change, LastEnd, Loaded, StoreBatch
from txn.transaction import (
    ABORTED,
    COMMITTED,
    OPEN,
    PREPARED,
    AbortCause,
    IdentityReply,
    Reply,
    TransactionalId,
)
from wire.errors import ErrorCode, KafkaError


class Coordinator:
    """Coordinates the transactional ids of `shards` for one term. `txn.coordinator.load` fills it.

    Each `reply` is called at most once, and is not called if the term ends first.

    Attributes:
        stores: The other records of the shards.
        table: The transactions' header records.
        protocol: Commits, aborts and resolves transactions.
        ids: InitProducerId and the expiry of transactional ids.
        admission: AddPartitionsToTxn, AddOffsetsToTxn and Join.
        multi_producer: Multi-producer transactions.
    """

    def __init__(self, journal: Journal, scheduler: Scheduler, node: Node, shards: range, term: int) -> None:
        self.journal = journal
        self.scheduler = scheduler
        self.shards = shards
        self.term = term
        self.charges = node.charges
        self.stores = ShardStores(journal, node.shard_of)
        self.table = TransactionTable(journal, scheduler, node, shards, term)
        self.protocol = CommitProtocol(journal, scheduler, node, self.table)
        self.ids = Identities(journal, scheduler, node, self.protocol)
        self.admission = Admission(journal, self.ids, self.table, node.config.max_partitions_per_transaction)
        self.multi_producer = MultiProducerTransactions(
            journal, scheduler, node, self.stores, self.table, self.protocol, self.ids
        )

    def get(self, transactional_id: str) -> TransactionalId | None:
        return self.ids.by_name.get(transactional_id)

    def receive(self, message: ToCoordinator, reply: SendToParticipant) -> None:
        """Handle a participant's message. `reply` sends to the node that it came from."""
        if type(message) is Vote:
            self.protocol.on_vote(message)
        elif type(message) is Resolved:
            self.protocol.on_resolved(message)
        elif self.journal.is_stalled:
            return  # The participant repeats its request.
        elif type(message) is Join:
            self.admission.on_join(message, reply)
        elif type(message) is Query:
            self.protocol.on_query(message, reply)

    # EndTxn.

    def end(
        self, name: str, producer_id: int, epoch: int, commit: bool, reply: IdentityReply, *, bump: bool
    ) -> None:
        """Commit or abort the producer's transaction. A retry gets the recorded outcome (T5).

        Every reply follows a commit or a barrier of the journal, so it needs no other proof of leadership (C5).

        Args:
            name: The transactional id.
            bump: Whether to bump the epoch and return the new one (EndTxn v5, KIP-890).

        Errors: INVALID_PRODUCER_ID_MAPPING, PRODUCER_FENCED, INVALID_TXN_STATE, TRANSACTION_ABORTABLE, and
        COORDINATOR_LOAD_IN_PROGRESS for a commit that may have overtaken its records.
        """
        held = self.ids.by_name.get(name)
        if held is not None and held.busy:
            held.waiting.append(partial(self.end, name, producer_id, epoch, commit, reply, bump=bump))
            return
        try:
            if held is not None and held.open is None and _is_retry(held, producer_id, epoch, commit, bump):
                self._answer_retry(held, reply)
                return
            held = self.ids.holder(name, producer_id, epoch, aborting=not commit)
            transaction = held.open
            if transaction is None:
                _check_ends_nothing(held, commit, bump)
            elif commit and transaction.membership is not None:
                self.multi_producer.check_vote(transaction)
        except KafkaError as refused:
            self.journal.when_replicated(unless_failed(reply, refused.with_traceback(None)))
            return
        held.last_end, held.used_ms = LastEnd(producer_id, epoch, commit), self.scheduler.now_ms()
        if bump:
            held.bump()
        else:
            held.lost = held.needs_new_epoch
        if transaction is None:
            self.ids.store_and_answer(held, reply)
        elif commit:
            self.protocol.commit(transaction, held, reply)
        else:
            self.protocol.abort(transaction, held, AbortCause.CLIENT, reply)

    # fault point: coordinator.answer-retry
    def _answer_retry(self, held: TransactionalId, reply: IdentityReply) -> None:
        # Writing the record again shows that no later coordinator has begun another transaction of this epoch.
        self.ids.store_and_answer(held, reply)

    def abort_by_administrator(self, key: TxnKey, reply: Reply) -> None:
        """Abort a transaction as if its deadline had passed (WriteTxnMarkers; KIP-664).

        The request may be late or repeated, so it names the transaction: its producer may have begun another.

        Errors: INVALID_TXN_STATE if the transaction has ended, or if only its votes can decide it (T3).
        """
        transaction = self.table.by_key.get(key)
        held = transaction.holder if transaction is not None else None
        if transaction is None or held is None or transaction.state in (PREPARED, COMMITTED):
            reply(KafkaError(ErrorCode.invalid_txn_state, f"the transaction of producer {key[0]} has ended"))
        elif transaction.state is OPEN and held.busy:
            held.waiting.append(partial(self.abort_by_administrator, key, reply))
        elif transaction.must_wait:
            message = f"the commit of {held.name!r} must wait for the votes, because {transaction.must_wait}"
            reply(KafkaError(ErrorCode.invalid_txn_state, message))
        else:
            if transaction.state is not ABORTED:
                self.protocol.force_abort(transaction, AbortCause.ADMIN)
            self.table.set_deadline(transaction, min(transaction.deadline_ms, self.scheduler.now_ms()))
            self.journal.add(transaction.header())
            held.waiting.append(partial(reply, None))

    # Maintenance.

    def pause(self) -> None:
        """Decide no commit until `resume`. Everything else goes on, and no transaction is aborted for it."""
        self.protocol.is_paused = True

    def resume(self) -> None:
        self.protocol.resume()
        self.multi_producer.resume()

    def close(self) -> None:
        """Give back everything that this coordinator has charged, because its term has ended."""
        self.table.close()
        self.charges.close()

    def expire_ids(self, before_ms: int) -> bool:
        """See `Identities.expire_some`."""
        return self.ids.expire_some(before_ms, self.multi_producer.undecided)

    def forget_topic(self, name: str) -> None:
        """Remove the partitions of a deleted topic from all transactions, which can still commit."""
        for transaction in self.table:
            transaction.partitions = {at: None for at in transaction.partitions if at[0] != name}

    def live_records(self) -> Iterator[Change]:
        """Yield changes that recreate all records. The state may change between them; each is current when yielded."""
        yield Loaded(self.term)
        for held in self.ids:
            if self.get(held.name) is held:
                yield held.record()
        for transaction in self.table:
            if transaction.key in self.table.by_key:
                yield transaction.header()
        for shard, store in self.stores:
            after = None
            while found := next(store.scan("", after, 1), None):
                after = found[0]
                yield StoreBatch(shard, {after: found[1].value}, [])


def _is_retry(held: TransactionalId, producer_id: int, epoch: int, commit: bool, bump: bool) -> bool:
    """Return whether an EndTxn for an id without a transaction repeats the last one (T5).

    Raises:
        KafkaError: INVALID_TXN_STATE or PRODUCER_FENCED if the transaction had the opposite outcome, and
            PRODUCER_FENCED if it is impossible to tell whether this is a retry.
    """
    last = held.last_end
    if last is None or (last.producer_id, last.epoch) != (producer_id, epoch):
        return False
    is_current = (producer_id, epoch) == (held.producer_id, held.epoch)
    if not (bump or is_current):
        # A timeout fenced the producer. Only transactions v2 can continue from a response to its old epoch.
        return False
    if is_current and held.lost:
        if last.committed and (commit or not held.was_told_to_abort):
            # Transactions v1 does not change the epoch. This is either a retry of the last commit or the end of
            # a later transaction that a power cut erased. Confirming a commit would be wrong in the second case
            # (D2), and confirming an abort in the first, so fence the producer.
            raise KafkaError(
                ErrorCode.producer_fenced,
                f"unflushed writes may have been lost, so it is unknown which transaction {held.name!r} is ending",
            )
        return False
    if last.committed is commit or is_current:
        return last.committed is commit
    # A retry repeats the original request, so a commit gets here only after a timeout or an administrator
    # aborted the transaction. Report PRODUCER_FENCED, from which Kafka Streams recovers (KAFKA-20785).
    code = ErrorCode.producer_fenced if commit else ErrorCode.invalid_txn_state
    raise KafkaError(code, f"the transaction of {held.name!r} already ended with the opposite outcome")


def _check_ends_nothing(held: TransactionalId, commit: bool, bump: bool) -> None:
    """Check an EndTxn without an open transaction: no record reached the broker, or a crash lost the transaction.

    Under transactions v2, the first such commit of an epoch gets a retriable error. The Java client's sender
    checks for in-flight records before it dequeues the next request, so a commit queued in between is sent
    first, and its records follow only after the response. Any other error would be fatal to that producer.
    """
    if commit and bump and held.early_commit_epoch != held.epoch:
        held.early_commit_epoch = held.epoch
        message = f"no write of the transaction of {held.name!r} has arrived yet"
        raise KafkaError(ErrorCode.coordinator_load_in_progress, message)
    if commit or not (bump or held.lost):
        raise KafkaError(ErrorCode.invalid_txn_state, f"{held.name!r} has no transaction to end")
