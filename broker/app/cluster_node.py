"""A node without its sockets: lists the node's parts, passes events between them, and starts and stops them.

The disk, the scheduler, the network and randomness are passed in, so the simulator runs this same class. One Raft
`Host` drives the metadata group and the groups of all ranges. See docs/internals/peer-protocol.md for what the
nodes send. A single broker is a node without peers: the only voter of all its groups.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

from broker.app.cluster_membership import CANDIDACIES, ClusterMembership
from broker.app.consensus import Consensus
from broker.app.controller_role import ControllerRole
from broker.app.coordinators import Coordinators
from broker.app.environment import Environment
from broker.app.maintenance import Maintenance
from broker.app.request_router import RequestRouter
from broker.backup.agent import BackupAgent
from broker.config.broker_config import BrokerConfig
from broker.controller.link import ControllerLink
from broker.coordinator.manager import ShardManager
from broker.health.monitor import Monitor
from broker.health.probe import Probe
from broker.metadata.cluster_view import Broker
from broker.metadata.fatal import Fatal
from broker.metadata.followed_settings import FollowedSettings
from broker.metadata.leaders import Leaders
from broker.metadata.records import RangeRecord
from broker.replicas.changes import NodeChanges
from broker.replicas.hosted import HostedReplicas
from broker.replicas.integrity.rebuild import RebuildDriver
from broker.replicas.leader_epochs import LeaderEpochs
from broker.replicas.leaderships import Leaderships
from broker.replicas.manager import ReplicaManager
from broker.replicas.raft.loss_record import LossRecord
from broker.replicas.raft.metadata_barrier import MetadataBarrier
from broker.replicas.raft.metadata_group import METADATA_GROUP, MetadataGroup
from broker.replicas.raft.peer_directory import Address
from broker.replicas.raft.peer_links import PeerLinks
from broker.replicas.record_watch import RecordWatch
from broker.replicas.topics import RangeTopics
from broker.replicas.view import RangesView
from broker.security.access import AccessControl
from raftish.core.messages import Message, PeerPayload
from raftish.net.datagram import Beat
from raftish.tasks import TaskScope, sleep
from storage.io.stall_detector import StallDetector
from storage.log.replicated.replica import RangeReplica
from txn import keys
from txn.store import MetaStore

log = logging.getLogger("sealog")

CHECKPOINT_WAIT_HEARTBEATS: Final = 3
"""How long a stopping node waits for its logs to be committed, so that it can write their checkpoints."""


class ClusterNode:
    """One node of a cluster. The transport delivers to `received` and `received_beats`.

    A part that is given the node declares what it uses of it in a protocol, such as `LocalNode` or `ReplicaEvents`.
    """

    def __init__(self, env: Environment) -> None:
        """Load the node's state from its disk. Blocks.

        Raises:
            OSError, CorruptLog: The files are unreadable or damaged.
            Fatal: The data directory must not be used.
        """
        config, scheduler = env.config, env.scheduler
        self._env = env
        self.node_id = env.node_id
        self.advertised = ("", 0)
        """The address that clients use for this node. Set once the listener is bound."""
        self.other_listeners: dict[str, Address] = {}
        """The advertised addresses of the additional listeners, by name."""
        self.access = AccessControl(config, scheduler)
        self.tasks = TaskScope()
        self._followed_settings = FollowedSettings(config, self._reconfigured)
        self.settings = self._followed_settings.settings

        # The cluster and its metadata.
        process_id = env.new_process_id()
        stalls = StallDetector(env.disk, scheduler, config.disk_stall_timeout_ms)
        self.links = PeerLinks(env.node_id, env.network, scheduler, env.raft_config, stalls, self, process_id)
        self.received, self.received_beats = self.links.received, self.links.received_beats
        self.rpc = self.links.rpc
        self.losses = LossRecord(env.disk, process_id)
        self.membership = ClusterMembership(env, self, process_id)
        self.consensus = Consensus(env, self.links, self.losses, self.membership, self)
        self.host = self.consensus.host
        self.metadata: MetadataGroup = self.consensus.metadata
        self.metadata_barrier = MetadataBarrier(scheduler, self.rpc, self.metadata, self.membership)
        self.controller = ControllerLink(self.rpc, self.membership)
        self.changes = NodeChanges(scheduler, self.controller.reconcile)

        # Topics and their replicas.
        hosted, leaders = HostedReplicas(), Leaders()
        self.topics: RangeTopics = RangeTopics(config, hosted.replica_of)
        self.replica_manager: ReplicaManager = ReplicaManager(
            hosted,
            env.disk,
            scheduler,
            self.host,
            self.consensus.hard_states,
            self.losses,
            log_config=self.topics.log_config,
            events=self,
            fatal=env.fatal,
            refills=self.consensus.refills,
            disk_reserve_bytes=config.disk_reserve_bytes,
            max_replicas=config.limits.replicas_per_node,
            repairs_damage=env.may_rebuild,
        )
        self.topics.on_changed = self.replica_manager.changes.note
        self.view: RangesView = RangesView(
            self.membership,
            self.host,
            scheduler,
            self.topics,
            self.replica_manager,
            LeaderEpochs(self.rpc, self.membership, self.metadata.view, leaders),
            self.changes,
        )
        self.leaderships: Leaderships = Leaderships(
            self.host, scheduler, self.replica_manager, self.view, leaders, self.rpc, self.changes
        )
        self._maintenance = Maintenance(env, self)
        self.log_starts = self._maintenance.log_starts
        self.cleanup = self._maintenance.cleanup
        self.tiering = self._maintenance.tiering
        self.rebuilds: RebuildDriver = self._maintenance.rebuilds
        self.range_membership = self._maintenance.range_membership

        # What serves clients.
        self._probe = Probe(self, scheduler)
        self.monitor = Monitor(self._probe, scheduler, self.settings)
        self._coordinators = Coordinators(env, self, self._probe.transaction_stats)
        self.shards: ShardManager = self._coordinators.shards
        self.transactions = self._coordinators.transactions
        self.producer_ids = self._coordinators.producer_ids
        self.dispatcher = self._coordinators.dispatcher
        self.node: RequestRouter = RequestRouter(env, self)
        self._backup_agent = BackupAgent(scheduler, self, env.new_uuid)
        self._controller_role = ControllerRole(env, self, self.node)

    def start(self) -> None:
        """Open the local replicas and begin to join the cluster. Raises OSError or `Fatal`."""
        self.replica_manager.start(has_only_copy=not self.view.has_peers)
        self.rebuilds.start()
        self._coordinators.expiry.restart()
        self.tasks.spawn(self._join())
        self.membership.directory.tick()

    def announce(self) -> None:
        """Record the client address, if `advertised` was set after `start`."""
        if self.node.controller is not None:
            self.node.controller.nodes.wake()

    # Joining.

    async def _join(self) -> None:
        """Take this node from its start to serving clients."""
        try:
            if not await self.consensus.join_metadata_group():
                return
        except (OSError, Fatal) as error:
            self._env.fatal(error)
            return
        self._watch(self.metadata.view)
        log.info("node %d has joined the cluster", self.node_id)
        # Announce the client address at once: the controller places replicas only on nodes that sent a heartbeat.
        self.membership.directory.tick()

        await self.metadata_barrier.catch_up()
        self.node.on_caught_up()
        self.access.caught_up()
        self.replica_manager.on_caught_up()
        self.changes.wake()
        self.on_tick()
        try:
            await self.consensus.lost_state.on_replicas_known()
        except OSError as error:
            self._env.fatal(error)

    def _watch(self, view: MetaStore) -> None:
        self._followed_settings.watch(view)
        self.access.watch(view)
        # First, so that a partition knows of its remote log before its local log start offset moves.
        self.tiering.catalog.watch(view)
        RecordWatch(self.topics, self.replica_manager, self.range_membership, self).watch(view)
        self.log_starts.watch(view)
        self.membership.watch(view)

    # Events from the cluster and its metadata.

    def on_lost_state(self, reason: str) -> None:
        self.consensus.lost_state.mark(reason)

    def on_metadata_lead(self, store: MetaStore, term: int) -> None:
        if not self.membership.is_stopping:
            self._probe.elections["metadata"] += 1
            self._controller_role.begin(store, term)

    def on_metadata_follow(self) -> None:
        self._controller_role.end()

    def on_range_deleted(self, group: int) -> None:
        self.leaderships.forget(group)

    def on_topics_deleted(self) -> None:
        self.membership.announce_deletion()

    def on_tick(self) -> None:
        # No event reports a node's silence, or that the metadata store takes writes again after a failed transfer.
        self.changes.wake()
        self.leaderships.on_tick()
        # Deferred, so that the watches first deliver all records up to this index.
        self._env.scheduler.call_soon(
            self.replica_manager.on_metadata_applied, self.metadata.replicated.applied_lsn
        )
        # A range's leader applies retention for all replicas, so another node's full disk counts too.
        if not self.membership.live_nodes().isdisjoint(self.membership.directory.disk_full):
            self.cleanup.hurry_retention()

    def _reconfigured(self, config: BrokerConfig) -> None:
        self.topics.reconfigure(config)
        self._coordinators.reconfigure()

    # Events from the replicas. See `ReplicaEvents`.

    def on_change(self) -> None:
        self.changes.wake()

    def while_disk_is_full(self) -> None:
        self.changes.wake()
        self.leaderships.give_up_ranges()
        self.cleanup.hurry_retention()

    def on_fault(self) -> None:
        self._maintenance.repair.check_soon()

    def find_gap(self, record: RangeRecord, replica: RangeReplica) -> str | None:
        return self._maintenance.find_gap(record, replica)

    def on_open(self, group: int) -> None:
        self.topics.replica_changed(group)
        self.log_starts.opened(group)
        self.shards.opened(group)
        self.cleanup.changed(group)
        self.range_membership.touch(group)

    def on_gone(self, group: int) -> None:
        self.topics.replica_changed(group)
        self.transactions.participants.leader_changed(group)

    def on_sealed(self, group: int) -> None:
        self.cleanup.changed(group)
        self.shards.sealed(group)
        self.changes.wake()

    def on_end(self, group: int) -> None:
        self.shards.leader_changed(group)
        self.topics.wake(group)
        self.leaderships.changed([group])
        self.changes.wake()

    def on_progress(self, group: int, partitions: Iterable[int]) -> None:
        self.log_starts.progressed(group)
        self.topics.progressed(group, partitions)

    def on_leader(self, group: int) -> None:
        self._probe.elections["range"] += self.view.leader_of(group) == self.node_id
        self.shards.leader_changed(group)
        self.transactions.participants.leader_changed(group)
        self.topics.wake(group)
        self.range_membership.touch(group)
        self.leaderships.changed([group])
        self.changes.wake()

    # Messages from other nodes.

    def on_message(self, number: int, message: Message) -> None:
        if type(message) is PeerPayload:
            self.membership.receive(message.source, message.payload)
        elif (
            self.membership.accepts_raft(message.source)
            and not (type(message) in CANDIDACIES and self.membership.is_removed_candidate(number, message))
            and self.replica_manager.has_room_for(number, message)
        ):
            self.membership.generations.is_active = True
            self.host.received(number, message)

    def on_beats(self, peer: int, incarnation: int, beats: Sequence[Beat]) -> None:
        if self.membership.accepts_raft(peer):
            self.host.received_beats(peer, incarnation, beats)

    # The node's state.

    def cluster_id(self) -> str:
        record = self.metadata.view.get(keys.NODE)
        return str(record.value["cluster_id"]) if record is not None else ""

    @property
    def has_caught_up(self) -> bool:
        """Whether this node has applied all metadata that was committed before its start."""
        return self.node.has_caught_up

    @property
    def broker(self) -> Broker:
        """This node as clients see it."""
        return Broker(
            self.node_id, *self.advertised, self._env.config.broker_rack or None, self.other_listeners
        )

    @property
    def has_started(self) -> bool:
        """Whether this node has caught up with the metadata and has opened the replicas that it then had."""
        return self.replica_manager.has_started

    def route_to_controller(self) -> int | None:
        """Return the node that gets forwarded requests: the controller, or without a direct link, one that reaches it.

        None if the controller is this node, is unknown, or has sent no heartbeat.
        """
        leader = self.view.controller()
        if leader == self.node_id or self.membership.directory.broker(leader) is None:
            return None
        return self.links.next_hop(leader)

    # Transferring leaderships, and stopping.

    def transfer_leadership(self, target: int) -> None:
        """Transfer the leadership of the metadata group to node `target`, if this node has it."""
        self.leaderships.transfer_leadership(METADATA_GROUP, target)

    def transfer_all_leaderships(self, done: Callable[[], object]) -> None:
        """Transfer all leaderships so that clients need not wait for elections. The node never campaigns again."""
        self.tasks.spawn(_then(self._transfer_all_leaderships(), done))

    def stop(self, done: Callable[[], object]) -> None:
        """Transfer all leaderships, flush and close everything, then call `done`."""
        TaskScope().spawn(_then(self._stop(), done))  # `_stop` closes `tasks`.

    async def _transfer_all_leaderships(self) -> None:
        self.membership.is_stopping = True
        self.membership.directory.tick()
        self.shards.flush()
        self.replica_manager.stop_campaigning()
        if self.membership.group is not None:
            self.membership.group.raft.may_campaign = False
        await self.leaderships.transfer_all_leaderships()
        self.membership.close_to_clients()

    async def _stop(self) -> None:
        await self._transfer_all_leaderships()
        # Each new leader has appended an entry, whose commit this node learns from a heartbeat.
        for _ in range(CHECKPOINT_WAIT_HEARTBEATS):
            replicas = (hosted.replica for hosted in self.replica_manager.active())
            if any(
                replica is not None and replica.writer.would_miss_close_checkpoint for replica in replicas
            ):
                await sleep(self._env.scheduler, self._env.raft_config.heartbeat_ms)
        await self.shards.write_out()
        self.leaderships.close()
        self._coordinators.close()
        self._controller_role.end()
        self._backup_agent.close()
        self._maintenance.close()
        self.membership.directory.close()
        self.changes.close()
        self.tasks.close()
        self.host.close()
        self.replica_manager.close()
        self.consensus.close()


async def _then(work: Awaitable[None], done: Callable[[], object]) -> None:
    await work
    done()
