"""The controller: the services that the leader of the metadata group runs for the whole cluster.

It manages topics, settings, placement and producer ids. Its work runs on a scheduler that ends with the term
(`TermTasks`), and the next leader rebuilds it from the store.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain, islice
from typing import Final
from uuid import UUID

from broker.backup.service import Backups
from broker.config.broker_config import BrokerConfig
from broker.config.broker_settings import BrokerSettings, Level
from broker.controller.balancing import RangeBalancer
from broker.controller.layout_requests import LayoutRequests
from broker.controller.nodes import NodeController, Peers
from broker.controller.placement_driver import PlacementDriver
from broker.controller.reconciler import Reconciler
from broker.controller.shard_ranges import ShardRanges
from broker.controller.topic_changes import ControllerTopics
from broker.controller.writes import Done, commit, storage_error
from broker.metadata.followed_settings import record_of
from broker.peers.shards import ProducerIdBlock
from broker.replicas.loads import Loads
from broker.replicas.raft.term_tasks import TermTasks
from broker.replicas.seals import Seals
from broker.replicas.topics import RangeTopics
from broker.replicas.view import RangesView
from broker.snapshots.calls import ControllerTerm
from broker.snapshots.taker import SnapshotTaker
from broker.tiering.service import Tiering
from raftish.net.rpc import Respond, RpcEndpoint
from txn import keys
from txn.core.id_blocks import reserve_block
from txn.ledger import Charges, Resource
from txn.store import Delete, InvalidOperation, MetaStore, Put, StoreFailed
from wire.admin.cluster import LayoutChange
from wire.errors import ErrorCode, KafkaError

MAX_CHANGES: Final = 200
"""The most unfinished changes that a status lists."""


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
        peers: Peers,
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
        self._charges = charges
        for key, owner in store.scan(keys.GROUP_CONFIG_OWNERS):
            charges.set(Resource.GROUP_SETTINGS, key, {owner.value: 1})
        self.nodes = nodes = NodeController(store, scheduler, rpc, peers, topics, settings)
        self.registry = nodes.registry
        self.node_views = nodes.views
        self._ranges = topics
        self.topics = ControllerTopics(store, scheduler, topics, view, self.node_views, new_uuid, charges)
        record = store.get(keys.NODE)
        self.cluster_id: str = record.value["cluster_id"] if record is not None else new_uuid().hex[:22]
        if record is None:
            store.apply([Put(keys.NODE, {"cluster_id": self.cluster_id})])
        context = ControllerTerm(store, scheduler, topics, view, rpc, charges, new_uuid)
        self.snapshots = SnapshotTaker(context)
        self.backups = Backups(context, self.snapshots, tiering.workers, self.cluster_id)
        nodes.register()
        loads, new_group = Loads(scheduler.now_ms, scheduler.monotonic_ms), self.topics.new_group
        self.reconciler = Reconciler(store, scheduler, topics, view, nodes, new_group)
        self.placement = PlacementDriver(scheduler, rpc, topics, view, nodes, self.reconciler, loads)
        seals = Seals(topics, scheduler, rpc, view.leader_of)
        self.layouts = LayoutRequests(
            store,
            scheduler,
            topics,
            nodes,
            self.reconciler,
            self.placement,
            seals,
            self.topics.check_room_for_replicas,
        )
        self.balancer = RangeBalancer(topics, self.layouts, scheduler, view, loads)
        shard_ranges = ShardRanges(store, scheduler, topics, view, self.registry, self.reconciler, new_group)
        if not topics.shard_groups:
            shard_ranges.create(settings.current.coordinator_shards, new_uuid())
        if view.has_peers:
            scheduler.spawn(self.placement.run(shard_ranges))

    def reconcile(self) -> None:
        """Act on a change of the metadata, of a leader's report or of a node's liveness."""
        self.topics.reconcile()
        self.reconciler.wake()
        if self.cluster.has_peers:
            self.nodes.wake()

    def range_changes(self) -> list[LayoutChange]:
        """Describe the ranges that the reconciler is changing."""
        return list(islice(self.reconciler.changes(self._ranges.unfinished), MAX_CHANGES))

    def changes(self) -> list[LayoutChange]:
        """Describe the unfinished changes of nodes and ranges, each with what it is doing or waiting for."""
        return list(
            islice(chain(self.nodes.changes(), self.range_changes(), self.placement.changes()), MAX_CHANGES)
        )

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

    # Settings.

    def settings_of(self, name: str) -> tuple[Level, str]:
        """Return the level and record key of a broker resource, which may name any member of the cluster."""
        if name == "":
            return Level.ALL_BROKERS, record_of(Level.ALL_BROKERS, 0)
        members = {*self.cluster.members.voters(), *(one.id for one in self.node_views())}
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
