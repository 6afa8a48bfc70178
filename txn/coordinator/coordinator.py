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

from storage.io.clock import Scheduler
from txn import keys
from txn.coordinator.end_txn import EndTxnHandler
from txn.coordinator.id_expiry import IdExpiry
from txn.coordinator.joins import Joins
from txn.coordinator.open_transactions import OpenTransactions
from txn.coordinator.verification import Verification
from txn.core.commit_protocol import CommitProtocol
from txn.core.identities import Identities, IdentityReply, InitRequest
from txn.core.node import NodeTotals, ProducerIdSource, TxnConfig
from txn.messages import Join, Query, Resolved, SendToParticipant, ToCoordinator, Vote
from txn.multi_producer.sink_expiry import SinkExpiry
from txn.multi_producer.state import MultiProducerTransaction
from txn.multi_producer.transactions import MultiProducerTransactions
from txn.store import MetaStore
from txn.transaction import Transaction, TransactionalId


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
        self.ids = Identities(
            store,
            scheduler,
            term=term,
            fence_term=fence_term,
            new_epoch_term=new_epoch_term,
            config=config,
            totals=totals,
            producer_ids=producer_ids,
        )
        self.ending = ending
        self.committing = ending.committing
        self.ids.fence = ending.fence
        seqs = keys.seqs_of_term(shard, term)
        self.open = OpenTransactions(store, scheduler, self.ids, ending, config, seqs=seqs, totals=totals)
        self.multi_producer = MultiProducerTransactions(
            store,
            scheduler,
            self.ids,
            ending,
            config=config,
            totals=totals,
            begin=self.open.begin,
            postpone=self.open.postpone,
            abort_open=self.open.abort,
        )
        self.open.forget_member = self.multi_producer.forget_member
        self.admission = Verification(
            store, self.ids, self.open, max_partitions=config.max_partitions_per_transaction
        )
        self._joins = Joins(store, scheduler, self.open, self.admission)
        self.ends = EndTxnHandler(self.ids, self.open, ending, self.multi_producer)
        self.id_expiry = IdExpiry(store, self.ids, self.multi_producer.undecided)
        self.sink_expiry = SinkExpiry(store, self.multi_producer.undecided_sinks)

    def restore(
        self, ids: Iterable[TransactionalId], groups: Iterable[MultiProducerTransaction] = ()
    ) -> None:
        """Load the recovered transactional ids, their open transactions and the multi-producer transactions."""
        self.ids.restore(ids)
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
        return self.ids.get(transactional_id)

    def transactional_ids(self) -> Iterator[TransactionalId]:
        """Iterate over all transactional ids."""
        return iter(self.ids)

    def open_transactions(self) -> Iterator[Transaction]:
        """Yield the open transactions and the members of undecided multi-producer transactions."""
        yield from self.open
        for group in self.multi_producer:
            yield from group.members.values()

    def init_producer(self, request: InitRequest, reply: IdentityReply) -> None:
        """Handle InitProducerId; see `Identities.init_producer`."""
        self.ids.init_producer(request, self.open.abort, reply)

    def forget_topic(self, name: str) -> None:
        """Remove the partitions of a deleted topic from all undecided transactions, which can still commit."""
        living = [transaction for _, _, transaction in self.open.by_deadline]
        for group in self.multi_producer:
            living += group.members.values()
        for transaction in living:
            transaction.forget_topic(name)
