"""EndTxn handling for transactions v1 and v2 (KIP-890). See docs/design.md, "Commit protocol".

Invariants:

- Success is reported only when the outcome is durable (T2).
- A retried EndTxn gets the recorded outcome (T5).
- The next transaction may begin as soon as EndTxn is answered (T6).
"""

from __future__ import annotations

from functools import partial

from txn.coordinator.open_transactions import OpenTransactions
from txn.core.commit_protocol import CommitProtocol
from txn.core.identities import Identities, Identity, IdentityReply, refusals
from txn.multi_producer.transactions import MultiProducerTransactions
from txn.store import Op
from txn.transaction import LastEnd, State, Transaction, TransactionalId
from wire.errors import ErrorCode, KafkaError


class EndTxnHandler:
    """Handles EndTxn. Each `reply` is called exactly once, synchronously or later."""

    def __init__(
        self,
        identities: Identities,
        open_transactions: OpenTransactions,
        ending: CommitProtocol,
        groups: MultiProducerTransactions,
    ) -> None:
        self._ids = identities
        self._open = open_transactions
        self._ending = ending
        self._groups = groups

    def end(
        self, name: str, producer_id: int, epoch: int, commit: bool, reply: IdentityReply, *, bump: bool
    ) -> None:
        """Commit or abort the producer's transaction.

        Args:
            name: The transactional id.
            bump: Whether to bump the epoch and return the new one (EndTxn v5, KIP-890).

        Errors: INVALID_PRODUCER_ID_MAPPING, PRODUCER_FENCED, INVALID_TXN_STATE, TRANSACTION_ABORTABLE,
        COORDINATOR_NOT_AVAILABLE, and COORDINATOR_LOAD_IN_PROGRESS for a commit that may have overtaken its records.
        """
        held = self._ids.get(name)
        if held is not None and held.busy:
            held.waiting.append(partial(self.end, name, producer_id, epoch, commit, reply, bump=bump))
            return
        with refusals(reply):
            if held is not None and self._is_repeat(held, producer_id, epoch, commit, bump=bump):
                self._ids.used(held)
                self._ids.answer_retry(held, reply)
                return
            held = self._ids.holder(name, producer_id, epoch, aborting=not commit)
            if held.open is None:
                self._end_nothing(held, commit, reply, bump=bump)
            else:
                self._end_open(held, held.open, commit, reply, bump=bump)

    def _is_repeat(
        self, held: TransactionalId, producer_id: int, epoch: int, commit: bool, *, bump: bool
    ) -> bool:
        """Return whether this EndTxn is a retry of the last one (T5).

        Raises:
            KafkaError: INVALID_TXN_STATE or PRODUCER_FENCED if the transaction had the opposite outcome, and
                PRODUCER_FENCED if it is impossible to tell whether this is a retry.
        """
        last = held.last_end
        if held.open is not None or last is None or (last.producer_id, last.epoch) != (producer_id, epoch):
            return False
        still = (producer_id, epoch) == (held.producer_id, held.epoch)
        if not (bump or still):
            # A timeout fenced the producer. Only transactions v2 can continue from a response to its old epoch.
            return False
        if still and self._ids.may_have_lost(held):
            if last.committed and (commit or not held.was_told_to_abort):
                # Transactions v1 does not change the epoch. This is either a retry of the last commit or the end of
                # a later transaction that a power cut erased. Confirming a commit would be wrong in the second case
                # (D2), and confirming an abort in the first, so fence the producer.
                raise KafkaError(
                    ErrorCode.producer_fenced,
                    f"unflushed writes may have been lost, so it is unknown which transaction {held.name!r} is ending",
                )
            return False
        if last.committed is commit:
            return True
        if still:
            return False
        # A retry repeats the original request, so a commit gets here only after a timeout or an administrator
        # aborted the transaction. Report PRODUCER_FENCED, from which Kafka Streams recovers (KAFKA-20785).
        code = ErrorCode.producer_fenced if commit else ErrorCode.invalid_txn_state
        raise KafkaError(code, f"the transaction of {held.name!r} already ended with the opposite outcome")

    def _end_nothing(self, held: TransactionalId, commit: bool, reply: IdentityReply, *, bump: bool) -> None:
        """Handle EndTxn without an open transaction: no record reached the broker, or a crash lost the transaction.

        Under transactions v2, the first such commit of an epoch gets a retriable error. The Java client's sender
        checks for in-flight records before it dequeues the next request, so a commit queued in between is sent
        first, and its records follow only after the response. Any other error would be fatal to that producer.
        """
        if commit and bump and held.early_commit_epoch != held.epoch:
            held.early_commit_epoch = held.epoch
            raise KafkaError(
                ErrorCode.coordinator_load_in_progress,
                f"no write of the transaction of {held.name!r} has arrived yet",
            )
        if commit or not (bump or self._ids.may_have_lost(held)):
            raise KafkaError(ErrorCode.invalid_txn_state, f"{held.name!r} has no transaction to end")
        held.last_end = LastEnd(held.producer_id, held.epoch, False)
        self._ids.ends(held, bump=bump)
        self._ids.store_and_answer(held, reply)

    def _end_open(
        self,
        held: TransactionalId,
        transaction: Transaction,
        commit: bool,
        reply: IdentityReply,
        *,
        bump: bool,
    ) -> None:
        if commit and transaction.membership is not None and not self._groups.may_vote(transaction):
            raise KafkaError(
                ErrorCode.transaction_abortable, f"{transaction.membership} was superseded or is decided"
            )
        held.last_end = LastEnd(held.producer_id, held.epoch, commit)
        self._ids.ends(held, bump=bump)
        identity = Identity(held.producer_id, held.epoch)
        if commit:
            held.busy = True
            done = partial(self._commit_ended, held, transaction, reply, identity)
            refused_ops = partial(self._aborted_after_all, held)
            self._ending.commit(transaction, self._ids.record_ops(held), done, refused_ops=refused_ops)
        else:
            self._open.abort(held, transaction, lambda error: reply(error or identity))

    def _commit_ended(
        self,
        held: TransactionalId,
        transaction: Transaction,
        reply: IdentityReply,
        identity: Identity,
        error: KafkaError | None,
    ) -> None:
        if transaction.membership is not None and transaction.state is not State.PREPARED:
            self._groups.forget_member(transaction)
        self._open.closed(held)
        reply(error or identity)

    def _aborted_after_all(self, held: TransactionalId) -> list[Op]:
        """Return the operations that correct the id's record after its commit ended in an abort."""
        held.commit_refused()
        return self._ids.record_ops(held)
