"""Assembles the transaction coordinator from its parts.

It serves transactions v1 (partitions and offsets are added explicitly, and the epoch stays the same) and
transactions v2 (KIP-890: a write adds its partition, and every EndTxn bumps the epoch). It does no I/O of its own;
durability comes from the injected store, and participants are reached through the injected routes.

    admission            adds partitions and consumer groups to transactions (`verification`)
    receive              the messages of participants (`joins`, `txn.core.commit_protocol`)
    open                 begins transactions and enforces deadlines (`open_transactions`)
    ends                 EndTxn (`end_txn`)
    init_producer        InitProducerId (`identities`)
    multi_producer       multi-producer transactions (`txn.multi_producer`)
    id_expiry            expires idle transactional ids (`id_expiry`)
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from storage.io.clock import Scheduler
from txn import keys
from txn.coordinator.end_txn import EndTxnHandler
from txn.coordinator.id_expiry import IdExpiry
from txn.coordinator.joins import Joins
from txn.coordinator.open_transactions import OpenTransactions
from txn.coordinator.verification import Verification
from txn.core.commit_protocol import CommitProtocol
from txn.core.identities import Identities, IdentityReply, InitRequest
from txn.core.node import NodeTotals, ProducerIdSource
from txn.messages import Join, Query, Resolved, SendToParticipant, ToCoordinator, Vote
from txn.multi_producer.sink_expiry import SinkExpiry
from txn.multi_producer.state import GroupLimits, MultiProducerTransaction
from txn.multi_producer.transactions import MultiProducerTransactions
from txn.store import MetaStore
from txn.transaction import Transaction, TransactionalId


@dataclass(frozen=True, slots=True)
class TxnConfig:
    """Limits of the transaction coordinator. Times are in milliseconds."""

    max_timeout_ms: int = 900_000
    durable_threshold_ms: int = 60_000
    """Producers with a transaction timeout above this get durable transactions (`TransactionalId.durable`)."""
    two_phase_commit: bool = False
    """Whether producers may request two-phase commit (KIP-939), whose transactions never time out."""
    max_open_transactions: int = 20_000
    max_open_transactions_per_principal: int = 5_000
    max_transactional_ids: int = 1_000_000
    max_partitions_per_transaction: int = 20_000
    groups: GroupLimits = field(default_factory=GroupLimits)


class Coordinator:
    """The transaction coordinator of one shard for one term, built by `txn.coordinator.load.load_coordinator`."""

    def __init__(
        self,
        store: MetaStore,
        scheduler: Scheduler,
        ending: CommitProtocol,
        config: TxnConfig,
        *,
        shard: int,
        term: int,
        fence_term: int,
        new_epoch_term: int,
        totals: NodeTotals,
        producer_ids: ProducerIdSource,
    ) -> None:
        self._ids = Identities(
            store,
            scheduler,
            term=term,
            fence_term=fence_term,
            new_epoch_term=new_epoch_term,
            max_ids=config.max_transactional_ids,
            max_timeout_ms=config.max_timeout_ms,
            durable_threshold_ms=config.durable_threshold_ms,
            totals=totals,
            producer_ids=producer_ids,
            two_phase_enabled=config.two_phase_commit,
        )
        self.ending = ending
        self.committing = ending.committing
        self._ids.fence = ending.fence
        self.open = OpenTransactions(
            store,
            scheduler,
            self._ids,
            ending,
            seqs=keys.seqs_of_term(shard, term),
            max_open=config.max_open_transactions,
            max_open_per_owner=config.max_open_transactions_per_principal,
            totals=totals,
        )
        self.multi_producer = MultiProducerTransactions(
            store,
            scheduler,
            self._ids,
            ending,
            limits=config.groups,
            totals=totals,
            begin=self.open.begin,
            postpone=self.open.postpone,
            abort_open=self.open.abort,
        )
        self.open.forget_member = self.multi_producer.forget_member
        self.admission = Verification(
            store, self._ids, self.open, max_partitions=config.max_partitions_per_transaction
        )
        self._joins = Joins(store, scheduler, self.open, self.admission)
        self.ends = EndTxnHandler(self._ids, self.open, ending, self.multi_producer)
        self.id_expiry = IdExpiry(store, self._ids, self.multi_producer.undecided)
        self.sink_expiry = SinkExpiry(store, self.multi_producer.undecided_sinks)

    def restore(
        self, ids: Iterable[TransactionalId], groups: Iterable[MultiProducerTransaction] = ()
    ) -> None:
        """Load the recovered transactional ids, their open transactions and the multi-producer transactions."""
        self._ids.restore(ids)
        self.multi_producer.restore(groups)
        self.open.restore()

    def receive(self, message: ToCoordinator, reply: SendToParticipant) -> None:
        """Handle a participant's message. `reply` sends to the node that it came from."""
        if type(message) is Join:
            self._joins.on_join(message, reply)
        elif type(message) is Vote:
            self.ending.votes.on_vote(message)
        elif type(message) is Resolved:
            self.ending.resolution.on_resolved(message)
        elif type(message) is Query:
            self.ending.on_query(message, reply)

    def get(self, transactional_id: str) -> TransactionalId | None:
        return self._ids.get(transactional_id)

    def release(self, held: TransactionalId) -> None:
        """Mark the id as no longer busy and resume the requests that were waiting for it."""
        self._ids.release(held)

    def limit_timeouts(self, max_timeout_ms: int) -> None:
        """Set the maximum transaction timeout for subsequent InitProducerId requests."""
        self._ids.max_timeout_ms = max_timeout_ms

    @property
    def id_count(self) -> int:
        return len(self._ids)

    def transactional_ids(self) -> Iterator[TransactionalId]:
        """Iterate over all transactional ids."""
        return iter(self._ids)

    def open_transactions(self) -> Iterator[Transaction]:
        """Yield the open transactions and the members of undecided multi-producer transactions."""
        yield from self.open
        for group in self.multi_producer:
            yield from group.members.values()

    def init_producer(self, request: InitRequest, reply: IdentityReply) -> None:
        """Handle InitProducerId; see `Identities.init_producer`."""
        self._ids.init_producer(request, self.open.abort, reply)

    def forget_topic(self, name: str) -> None:
        """Remove the partitions of a deleted topic from all undecided transactions, which can still commit."""
        living = [transaction for _, _, transaction in self.open.by_deadline]
        for group in self.multi_producer:
            living += group.members.values()
        for transaction in living:
            transaction.forget_topic(name)
