"""The controller: the services that the leader of the metadata group runs for the whole cluster.

It manages topics, settings, placement and producer ids. Its work runs on a scheduler that ends with the term
(`TermTasks`), and the next leader rebuilds it from the store.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Sequence
from uuid import UUID

from broker.backup.service import Backups
from broker.config.broker_config import BrokerConfig
from broker.config.broker_settings import BrokerSettings, Level
from broker.config.listeners import join_address
from broker.controller.balancing import RangeBalancer
from broker.controller.dead_nodes import DeadNodeDetector
from broker.controller.merging import Merging
from broker.controller.range_placement import RangePlacement
from broker.controller.reassigner import Reassigner
from broker.controller.shard_ranges import ShardRanges
from broker.controller.split_merge import SplitMergeController
from broker.controller.topic_changes import ControllerTopics
from broker.controller.writes import Done, commit, storage_error
from broker.metadata.cluster_view import Broker
from broker.metadata.followed_settings import record_of
from broker.metadata.node_registry import NodeRegistry, views
from broker.metadata.placement import NodeView
from broker.peers.shards import ProducerIdBlock
from broker.replicas.raft.term_tasks import TermTasks
from broker.replicas.seals import Seals
from broker.replicas.topics import RangeTopics
from broker.replicas.view import RangesView
from broker.snapshots.calls import ControllerTerm
from broker.snapshots.taker import SnapshotTaker
from broker.tiering.service import Tiering
from raftish.net.rpc import Respond, RpcEndpoint
from storage.io.clock import Periodic
from txn import keys
from txn.core.id_blocks import reserve_block
from txn.ledger import Charges, Resource
from txn.store import Conflict, Delete, InvalidOperation, MetaStore, Put, StoreFailed
from wire.errors import ErrorCode, KafkaError

log = logging.getLogger("sealog")

NODES_MS = 1000
MOVES_MS = 200
"""How often replica moves and partition reassignments are advanced."""


class Controller:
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
        awaiting_metadata: Collection[int],
        peer_address: Callable[[int], str],
        new_uuid: Callable[[], UUID],
        rpc: RpcEndpoint,
        tiering: Tiering,
        charges: Charges,
    ) -> None:
        """`topics` must contain every topic in `store`."""
        self.scheduler = scheduler
        # Shared with the node, which applies committed settings like any other node.
        self.settings = settings
        self.store = store
        self.term = term
        self.cluster = view
        self.tiering = tiering
        self.topics = ControllerTopics(store, scheduler, topics, view, self.node_views, new_uuid, charges)
        self._charges = charges
        for key, owner in store.scan(keys.GROUP_CONFIG_OWNERS):
            charges.set(Resource.GROUP_SETTINGS, key, {owner.value: 1})
        self._members = members
        self._awaiting_metadata = awaiting_metadata
        self._peer_address = peer_address
        record = store.get(keys.NODE)
        self.cluster_id: str = record.value["cluster_id"] if record is not None else new_uuid().hex[:22]
        if record is None:
            store.apply([Put(keys.NODE, {"cluster_id": self.cluster_id})])
        context = ControllerTerm(store, scheduler, topics, view, rpc, new_uuid)
        self.snapshots = SnapshotTaker(context)
        self.backups = Backups(context, self.snapshots, tiering.workers, self.cluster_id)
        self.registry = NodeRegistry(store, scheduler.now_ms)
        self.register_nodes()
        if view.has_peers:
            Periodic(scheduler, NODES_MS, self.register_nodes)
            DeadNodeDetector(
                self.registry, scheduler, view.down_nodes, lambda: settings.current.dead_node_timeout_ms
            )
        self.placement = RangePlacement(self.registry, topics, view, scheduler, rpc, store)
        merging = Merging(
            store,
            topics,
            scheduler,
            self.placement.moves,
            self.node_views,
            lambda group: self.balancer.size_of(group),
        )
        self.layouts = SplitMergeController(
            store,
            topics,
            scheduler,
            led=view.leader_status,
            new_group=self.topics.new_group,
            seals=Seals(topics, scheduler, rpc, view.leader_of),
            merging=merging,
        )
        shard_ranges = ShardRanges(
            store, scheduler, topics, view, self.registry, self.layouts, self.topics.new_group
        )
        if not topics.shard_groups:
            shard_ranges.create(settings.current.coordinator_shards, new_uuid())
        self.partition_placement = Reassigner(
            store,
            topics,
            placement=self.placement,
            layouts=self.layouts,
            merging=merging,
            nodes=self.node_views,
        )
        if view.has_peers:
            Periodic(scheduler, NODES_MS, shard_ranges.reconcile)
            Periodic(scheduler, MOVES_MS, self.placement.moves.reconcile)
            Periodic(scheduler, MOVES_MS, self.partition_placement.reconcile)
        self.placement.held = lambda: merging.groups() | self.partition_placement.groups()
        self.balancer = RangeBalancer(topics, self.layouts, scheduler, view, lambda: len(members()))

    @property
    def config(self) -> BrokerConfig:
        """The settings in force, dynamic changes included."""
        return self.settings.current

    @property
    def is_active_leader(self) -> bool:
        """Whether requests can be served now. They wait during a leadership transfer and while Raft is full."""
        return self.store.takes()

    def reserve_producer_ids(self, respond: Respond[ProducerIdBlock]) -> None:
        """Reserve a block of producer ids for a node. `respond` gets it once it is committed, or None on failure."""
        try:
            ids, lsn = reserve_block(self.store, keys.PRODUCER_IDS)
        except StoreFailed:
            respond(None)
            return
        block = ProducerIdBlock(ids.start, ids.stop)
        self.store.when_durable(lsn, lambda error: respond(block if error is None else None))

    # Nodes.

    def register_nodes(self) -> None:
        """Record every member in the registry, with its client address and rack once it has announced them."""
        brokers: dict[int, Broker] = {one.id: one for one in self.cluster.brokers()}
        known = self.registry.all()
        try:
            for node in self._members():
                one = brokers.get(node)
                changes = {"peer": self._peer_address(node)}
                if one is not None and one.port:
                    changes |= {"address": join_address(one.host, one.port), "rack": one.rack or ""}
                if node not in known:
                    self.registry.change(node, "found", **changes)
                elif one is not None:
                    self.registry.change(node, "start", **changes)
        except (KafkaError, StoreFailed, Conflict) as error:
            log.info("cannot update the node registry: %s", error)

    def node_views(self) -> Sequence[NodeView]:
        """Return the nodes as placement sees them. A wiped node counts as down until it knows what it has lost."""
        return views(self.registry.all(), {*self.cluster.down_nodes(), *self._awaiting_metadata})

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

    def configure(self, level: Level, record_key: str, values: dict[str, str], done: Done) -> None:
        """Store settings and call `done` when they are durable. Each node applies them when it sees the record."""
        commit(self.store, "the broker settings", lambda: [Put(record_key, values)], done)
        if record_key == record_of(level, self.config.node_id):
            # A change at the other level must not contradict this one.
            self.settings.stored(level, self.stored_settings(record_key))

    def stored_settings(self, record_key: str) -> dict[str, str]:
        """Return the stored settings, including writes that are not durable yet, as the base for the next change."""
        record = self.store.get(record_key)
        return dict(record.value) if record is not None else {}

    def configure_group(self, group_id: str, owner: str, values: dict[str, str], done: Done) -> None:
        """Replace a consumer group's settings with validated `values`. They apply from each member's next heartbeat.

        Args:
            done: Called when the settings are durable, or with POLICY_VIOLATION if `owner` has no room for
                more, or INVALID_REQUEST if the id is too long.
        """
        key, owner_key, what = (
            keys.group_config(group_id),
            keys.GROUP_CONFIG_OWNERS + group_id,
            "the group's settings",
        )
        try:
            if known := self.store.get(owner_key):
                owner = known.value
            elif values:
                self._charges.ledger.check(Resource.GROUP_SETTINGS, owner)
            lsn = self.store.apply(
                [Put(key, values), Put(owner_key, owner)] if values else [Delete(key), Delete(owner_key)]
            ).lsn
            self._charges.set(Resource.GROUP_SETTINGS, owner_key, {owner: 1} if values else {})
        except KafkaError as refused:
            done(refused)
        except InvalidOperation:
            done(KafkaError(ErrorCode.invalid_request, "the group id is too long"))
        except StoreFailed as failure:
            done(storage_error(what, failure))
        else:
            self.store.when_durable(lsn, lambda error: done(storage_error(what, error) if error else None))
