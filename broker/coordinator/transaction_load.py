"""Continues the transactions that a shard's previous leader left. See docs/design.md, "Coordinator failover"."""

from __future__ import annotations

from functools import partial

from broker.replicas.transactions.participants import Participants
from broker.replicas.transactions.resolution import ClusterResolution
from storage.io.clock import Scheduler
from txn import keys
from txn.coordinator.coordinator import Coordinator
from txn.coordinator.load import LoadResult
from txn.coordinator.resolution import deletions
from txn.core.commit_protocol import CommitProtocol
from txn.core.offsets import GroupOffsets
from txn.multi_producer.state import MultiProducerTransaction
from txn.retry import apply_with_retry
from txn.store import MetaStore, Op, Put
from txn.transaction import AbortCause, State, Transaction, TransactionalId
from wire.errors import KafkaError


class LoadedTransactions:
    """Decides, closes or resolves each loaded transaction, according to its state."""

    def __init__(
        self,
        store: MetaStore,
        scheduler: Scheduler,
        coordinator: Coordinator,
        offsets: GroupOffsets,
        ending: CommitProtocol,
        participants: Participants,
        settlement: ClusterResolution,
    ) -> None:
        self.store = store
        self.scheduler = scheduler
        self.coordinator = coordinator
        self.offsets = offsets
        self._ending = ending
        self._participants = participants
        self._settlement = settlement

    def resume(self, found: LoadResult) -> None:
        for transaction in found.committed:
            self._settlement.finished(transaction)
        for transaction in found.open:
            for group_id, offsets in list(transaction.offsets.items()):
                self.offsets.hold(transaction, group_id, offsets)
            if transaction.membership is not None:
                group = found.groups[transaction.membership[:2]]
                group.members[transaction.key] = transaction
        for transaction in found.preparing:
            self._decide(
                transaction, found.groups.get(transaction.membership[:2]) if transaction.membership else None
            )
        for group in found.groups.values():
            self._wait_for_votes(group)
        self._ending.stats.aborts[AbortCause.RECOVERY] += len(found.aborted)
        for transaction in found.aborted:
            held = self.coordinator.get(transaction.transactional_id)
            if held is not None and not held.busy:
                held.busy = True
            else:
                held = None
            self._participants.close(transaction, partial(self._closed, transaction, held), commit=False)

    def _closed(self, transaction: Transaction, held: TransactionalId | None, _: KafkaError | None) -> None:
        """No range leader accepts writes of this aborted transaction any more."""
        ops = deletions(transaction.key, transaction.op_count)
        apply_with_retry(self.store, self.scheduler, ops, lambda _: None, lambda _: None, lazily=True)
        if held is not None:
            self.coordinator.release(held)

    def _decide(self, transaction: Transaction, group: MultiProducerTransaction | None) -> None:
        """Decide a PREPARING transaction (T3). Requests for its id or its multi-producer transaction wait."""
        held = self.coordinator.get(transaction.transactional_id)
        if held is not None and held.open is not transaction:
            # Its EndTxn was answered and the next transaction has begun; only the COMMITTED record is missing.
            held = None
        for group_id, offsets in list(transaction.offsets.items()):
            self.offsets.hold(transaction, group_id, offsets)
        if held is not None:
            held.busy = True
        if group is not None:
            group.members[transaction.key] = transaction

        def done(error: KafkaError | None) -> None:
            if held is not None:
                self.coordinator.open.closed(held)
            if group is not None:
                if transaction.state is not State.PREPARED:
                    group.members.pop(transaction.key, None)
                self._wait_for_votes(group)

        def refused() -> list[Op]:
            if held is None:
                return []
            held.commit_refused()
            return [Put(keys.txid(held.name), held.record())]

        self._ending.resolve_prepared(transaction, done, refused_ops=refused)

    @staticmethod
    def _wait_for_votes(group: MultiProducerTransaction) -> None:
        """Block a multi-producer transaction while the vote of any member is undecided."""
        group.busy = any(member.state is State.PREPARING for member in group.members.values())
        if not group.busy:
            group.resume()
