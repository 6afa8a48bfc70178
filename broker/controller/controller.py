"""The controller: the services that the leader of the metadata group runs for the whole cluster.

It manages topics, settings, placement, transactions, consumer groups and producer ids. Its work runs on a scheduler
that ends with the term (`TermTasks`), and the next leader rebuilds it from the store.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any
from uuid import UUID

from broker.config.broker_settings import BrokerSettings, Level
from broker.config.listeners import join_address
from broker.controller.balancing import RangeBalancer
from broker.controller.dead_nodes import DeadNodeDetector
from broker.controller.merging import Merging
from broker.controller.range_placement import RangePlacement
from broker.controller.reassigner import Reassigner
from broker.controller.services import StoreServices
from broker.controller.split_merge import SplitMergeController
from broker.controller.topic_changes import ControllerTopics
from broker.controller.write_verification import WriteVerification
from broker.groups.consumer.topics import TopicAccess
from broker.metadata import succession
from broker.metadata.cluster_view import Broker
from broker.metadata.followed_settings import record_of
from broker.metadata.node_registry import NodeRegistry, views
from broker.metadata.placement import NodeView
from broker.metadata.records import RangeRecord
from broker.peers.transactions import (
    AbortRequest,
    Ack,
    ReadBarrierRequest,
    ReadBarrierResponse,
    Refused,
)
from broker.replicas.leader_client import LeaderClient
from broker.replicas.raft.term_tasks import TermTasks
from broker.replicas.retention import log_starts
from broker.replicas.topics import RangeTopics
from broker.replicas.transactions import outcome_records
from broker.replicas.transactions.outcomes import RECOVERED_TERM
from broker.replicas.transactions.participants import Participants
from broker.replicas.transactions.resolution import ClusterResolution
from broker.replicas.view import RangesView
from broker.tiering.service import Tiering
from raftish.net.rpc import Respond
from storage.io.clock import Periodic
from txn import keys
from txn.coordinator.coordinator import Coordinator, TxnConfig
from txn.coordinator.load import LoadResult, take_over
from txn.coordinator.resolution import deletions
from txn.core.commit_protocol import CommitProtocol
from txn.core.id_blocks import IdBlocks
from txn.core.identities import unavailable
from txn.core.offsets import GroupOffsets
from txn.core.stats import TransactionStats
from txn.multi_producer.state import MultiProducerTransaction
from txn.participant.partition import Partition
from txn.retry import apply_with_retry
from txn.store import Conflict, MetaStore, Op, Put, StoreFailed
from txn.transaction import AbortCause, State, Transaction, TransactionalId
from wire.errors import ErrorCode, KafkaError

log = logging.getLogger("sealog")

NODES_MS = 1000
FENCE_TERM = "untraced_fence"  # a stored key, which keeps an earlier name
"""In the record `keys.NODE`: the term of the last coordinator that found that metadata may have been lost."""


class Controller(StoreServices):
    """The context for handlers that run on the controller. The constructor raises StoreFailed."""

    def __init__(
        self,
        store: MetaStore,
        term: int,
        scheduler: TermTasks,
        settings: BrokerSettings,
        topics: RangeTopics,
        view: RangesView,
        *,
        members: Callable[[], Collection[int]],
        peer_address: Callable[[int], str],
        transfer_leadership: Callable[[int, int, int], None],
        new_uuid: Callable[[], UUID],
        participants: Participants,
        settlement: ClusterResolution,
        leaders: LeaderClient,
        stats: TransactionStats,
        confirm: Callable[[Callable[[Exception | None], None]], None],
        loss_term: int,
        topic_access: TopicAccess,
        tiering: Tiering,
    ) -> None:
        """`topics` must contain every topic in `store`. `loss_term` is `Raft.loss_term` of the metadata group, and
        `confirm` is `MetadataGroup.confirm`.
        """
        super().__init__(scheduler, settings.current, new_uuid)
        # Shared with the node, which applies committed settings like any other node.
        self.settings = settings
        self.store = store
        self.term = term
        self.cluster = view
        self.tiering = tiering
        self.topics = self.changes = ControllerTopics(
            store, scheduler, topics, view, self.node_views, new_uuid
        )
        self._ranges = topics
        self._members = members
        self._peer_address = peer_address
        self._participants = participants
        self._settlement = settlement
        self.offsets = GroupOffsets(store)
        self._ending = CommitProtocol(store, scheduler, self.offsets, settlement, participants, stats)
        self._load_transactions(loss_term)
        self.writes = WriteVerification(store, scheduler, self.coordinator, topics, confirm)
        self._log_starts_lsn = self.taken_over_lsn
        """No log start was recorded after this position in the metadata."""
        self.groups = self._open_groups(topic_access)
        self.arm_group_timer()
        self.offset_expiry = self._open_offset_expiry()
        self.registry = NodeRegistry(store, scheduler.now_ms)
        self._nodes = Periodic(scheduler, NODES_MS, self.register_nodes)
        self.register_nodes()
        self._dead_nodes = DeadNodeDetector(
            self.registry, scheduler, view.down_nodes, lambda: settings.current.dead_node_timeout_ms
        )
        self.placement = RangePlacement(self.registry, topics, view, scheduler, transfer_leadership, store)
        merging = Merging(
            store,
            topics,
            scheduler,
            order=self.placement.moves.order,
            nodes=self.node_views,
            size_of=lambda group: self.balancer.size_of(group),
        )
        self.layouts = SplitMergeController(
            store,
            topics,
            scheduler,
            led=view.leader_status,
            new_group=self.changes.new_group,
            is_needed=self._is_needed,
            leaders=leaders,
            merging=merging,
            max_ranges=settings.current.limits.ranges_per_topic,
        )
        self.partition_placement = Reassigner(
            store,
            topics,
            scheduler,
            placement=self.placement,
            layouts=self.layouts,
            merging=merging,
            nodes=self.node_views,
        )
        self.placement.held = lambda: merging.groups() | self.partition_placement.groups()
        self.balancer = RangeBalancer(
            topics,
            self.layouts,
            scheduler,
            leader_of=lambda group: view.of_group(group).leader,
            away=view.down_nodes,
            nodes=lambda: len(members()),
            interval_ms=settings.current.layout_check_interval_ms,
            automatic=settings.current.layout_automatic,
        )

    @property
    def is_active_leader(self) -> bool:
        """Whether requests can be served now. They wait during a leadership transfer and while Raft is full."""
        return self.store.takes()

    # Transactions.

    def _load_transactions(self, loss_term: int) -> None:
        """Load the previous coordinator's transactions in one batch. See docs/design.md, "Coordinator failover"."""
        record = self.store.get(keys.NODE)
        before: dict[str, Any] = record.value if record is not None else {}
        self.cluster_id: str = before.get("cluster_id") or self._new_uuid().hex[:22]
        nothing_lost = RECOVERED_TERM in before and loss_term <= before[RECOVERED_TERM]
        fence_term = before[FENCE_TERM] if nothing_lost else self.term
        producer_ids = IdBlocks(self.store, keys.PRODUCER_IDS)
        found = take_over(
            self.store,
            self._find_partition,
            lambda: producer_ids.allocate()[0],
            self.scheduler.now_ms(),
            nothing_lost=nothing_lost,
        )
        begun = {"cluster_id": self.cluster_id, RECOVERED_TERM: self.term, FENCE_TERM: fence_term}
        self.taken_over_lsn = self.store.apply([*found.ops, Put(keys.NODE, begun)]).lsn
        """Durable before this controller serves a request, so that its successor knows the last serving term."""
        config, limits = self.config, self.config.limits
        self.coordinator = Coordinator(
            self.store,
            self.scheduler,
            self.offsets,
            self._ending,
            TxnConfig(
                max_timeout_ms=config.transaction_max_timeout_ms,
                durable_threshold_ms=config.durable_transaction_threshold_ms,
                two_phase_commit=config.transaction_two_phase_commit,
                max_open_transactions=limits.open_transactions,
                max_open_transactions_per_principal=limits.open_transactions_per_principal,
                max_producer_ids_per_principal=limits.producer_ids_per_principal,
                max_transactional_ids=limits.transactional_ids,
            ),
            term=self.term,
            fence_term=fence_term,
            loss_needs_new_epoch=True,
        )
        self.coordinator.restore(found.ids.values(), found.groups.values())
        self.coordinator.ends.forget_producer = partial(self._participants.forget_producer, term=self.term)
        self._configure_id_expiry()
        self._resume_transactions(found)

    def _find_partition(self, name: str, index: int) -> Partition | None:
        topic = self.topics.get(name)
        return topic.partitions[index] if topic is not None and index < len(topic.partitions) else None

    def _resume_transactions(self, found: LoadResult) -> None:
        outcome_records.forget_gone(self.store, self.scheduler, succession.alive(self._ranges.ranges))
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

    # fault point: split-merge.parent-is-needed
    def _is_needed(self, group: int) -> bool:
        """Whether a transaction without an outcome wrote to the range, or its leader has yet to answer."""
        living = [held.open for held in self.coordinator.transactional_ids() if held.open is not None]
        return self._participants.awaits(group) or any(
            group == place[0]
            for transaction in (*living, *self.coordinator.open_transactions())
            for place in transaction.terms
        )

    def abort_by_administrator(self, request: AbortRequest, respond: Respond[Ack | Refused]) -> None:
        """Serve `AbortRequest`."""
        if not self.is_active_leader:
            respond(None)
            return

        def ended(error: KafkaError | None) -> None:
            respond(Ack() if error is None else Refused(error.code, error.message))

        self.coordinator.open.abort_by_administrator(request.producer_id, ended)

    def read_barrier(self, request: ReadBarrierRequest, respond: Respond[ReadBarrierResponse]) -> None:
        """Serve `ReadBarrierRequest`, after confirming that no later coordinator has decided anything."""

        def confirmed(error: Exception | None) -> None:
            if error is not None:
                respond(None)
                return
            undecided = self._ending.undecided(request.transactions, term=self.term)
            respond(ReadBarrierResponse(undecided, min(self._log_starts_lsn, self.store.durable_lsn)))

        self.store.when_replicated(confirmed)

    def record_log_starts(
        self, name: str, topic_id: bytes, offsets: Mapping[int, int], *, local_only: bool = False
    ) -> None:
        """Record the log starts that a range leader requests, and delete the outcome records below them."""
        starts = log_starts.record(self.store, name, topic_id, offsets, local_only=local_only)
        if starts is not None:
            self._log_starts_lsn = self.store.lsn
        topic = self.topics.get(name)
        if starts is not None and topic is not None:
            groups = succession.alive({group: self._ranges.ranges[group] for group, _ in topic.groups})
            outcome_records.forget_below(self.store, self.scheduler, groups, starts)

    def forget_range(self, group: int, record: RangeRecord | None) -> None:
        """Delete the outcome records that became obsolete when a range's record was deleted."""
        before = record.before if record is not None else ()
        gone = {group, *before} - succession.alive(self._ranges.ranges)
        outcome_records.forget_ranges(self.store, self.scheduler, sorted(gone))

    def forget_partition(self, partition: Partition) -> None:
        """Remove a partition of a deleted topic from all transactions."""
        self.coordinator.forget_partition(partition)
        self._settlement.forget_partition(partition)

    # Nodes.

    def register_nodes(self) -> None:
        """Record every member in the registry, with its client address and rack once it has announced them."""
        brokers: dict[int, Broker] = {one.id: one for one in self.cluster.brokers()}
        known = self.registry.all()
        try:
            for node in self._members():
                one = brokers.get(node)
                changes = {"peer": self._peer_address(node)}
                if one is not None:
                    changes |= {"address": join_address(one.host, one.port), "rack": one.rack or ""}
                if node not in known:
                    self.registry.change(node, "found", **changes)
                elif one is not None:
                    self.registry.change(node, "start", **changes)
        except (KafkaError, StoreFailed, Conflict) as error:
            log.info("cannot update the node registry: %s", error)

    def node_views(self) -> Sequence[NodeView]:
        """Return the nodes as placement sees them."""
        return views(self.registry.all(), self.cluster.down_nodes())

    # Settings.

    def settings_of(self, name: str) -> tuple[Level, str]:
        """Return the level and record key of a broker resource, which may name any member of the cluster."""
        if name == "":
            return Level.ALL_BROKERS, record_of(Level.ALL_BROKERS, 0)
        members = {*self._members(), *(one.id for one in self.node_views())}
        node = next((node for node in members if name == str(node)), None)
        if node is None:
            raise KafkaError(ErrorCode.invalid_request, f"broker {name!r} is not a member of this cluster")
        return Level.BROKER, record_of(Level.BROKER, node)

    def configure(
        self,
        level: Level,
        record_key: str,
        values: dict[str, str],
        done: Callable[[KafkaError | None], None],
    ) -> None:
        """Store settings and call `done` when they are durable. Each node applies them when it sees the record."""
        try:
            lsn = self.store.apply([Put(record_key, values)]).lsn
        except StoreFailed as failure:
            done(unavailable(failure))
            return
        self.store.when_durable(lsn, lambda error: done(unavailable(error) if error is not None else None))

    def reconfigure(self) -> None:
        """Apply this node's changed settings to the controller's services."""
        self._reconfigure()
