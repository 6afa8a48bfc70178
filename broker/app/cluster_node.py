"""A node without its sockets: builds the node's parts, connects them, and starts and stops them.

The disk, the scheduler, the network and randomness are passed in, so the simulator runs this same class. One Raft
`Host` drives the metadata group and the groups of all ranges. See docs/internals/peer-protocol.md for what the
nodes send. A single broker is a node without peers: the only voter of all its groups.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final
from uuid import UUID

from broker.api.forwarding import Relay
from broker.app.cluster_membership import CANDIDACIES, ClusterMembership
from broker.app.leaderships import Leaderships
from broker.app.lost_state import LostState
from broker.app.request_router import RequestRouter
from broker.app.transaction_services import TransactionServices
from broker.config.broker_config import BrokerConfig
from broker.controller.controller import Controller
from broker.controller.member_changes import MemberChanges
from broker.controller.peer_requests import serve_peer_requests
from broker.coordinator.expiry import Expiry
from broker.coordinator.manager import ShardManager
from broker.coordinator.producer_ids import ProducerIds
from broker.coordinator.range_term import ShardHost
from broker.coordinator.services import NodeServices
from broker.coordinator.shard import CoordinatorShard
from broker.coordinator.totals import ShardTotals
from broker.coordinator.trimming import find_shard_gap
from broker.health.monitor import Monitor
from broker.health.probe import Probe
from broker.metadata.cluster_view import NO_NODE, Broker
from broker.metadata.data_directory import HARD_STATES, METADATA_DIRECTORY, make_dir_durable
from broker.metadata.fatal import Fatal
from broker.metadata.followed_settings import FollowedSettings
from broker.metadata.leaders import Leaders
from broker.metadata.records import RangeRecord
from broker.net.fetch_session_cache import FetchSessionCache
from broker.peers.ranges import ReplicaDropped
from broker.replicas.integrity.durable_ends import DurableEnds, remove_durable_ends
from broker.replicas.integrity.rebuild import RebuildDriver
from broker.replicas.integrity.repair import ReplicaRepair
from broker.replicas.integrity.scrubber import Scrubber
from broker.replicas.load_reports import LoadReports
from broker.replicas.loader import ReplicaEvents
from broker.replicas.manager import ReplicaManager
from broker.replicas.raft.boot_id import mark_clean_stop, mark_suspect_after_reboot
from broker.replicas.raft.hard_states import HardStateTable
from broker.replicas.raft.metadata_barrier import MetadataBarrier
from broker.replicas.raft.metadata_group import METADATA_GROUP, MetadataGroup
from broker.replicas.raft.peer_directory import Address, Links, peer_endpoint
from broker.replicas.raft.raft_log import LogLimits
from broker.replicas.raft.term_tasks import TermTasks
from broker.replicas.reassignment import ReplicaReassigner
from broker.replicas.record_watch import RecordWatch
from broker.replicas.retention.cleanup import ReplicaCleanup
from broker.replicas.retention.log_starts import LogStarts
from broker.replicas.retention.tiering import ClusterEngine
from broker.replicas.seals import SealHandler
from broker.replicas.topics import RangeTopics
from broker.replicas.view import RangesView
from broker.security.access import AccessControl
from broker.tiering.interfaces import Workers
from broker.tiering.service import Tiering
from raftish.core.config import Config
from raftish.core.messages import Message, PeerPayload
from raftish.host.host import Host
from raftish.net.datagram import Beat
from raftish.net.envelope import PeerMessage
from raftish.tasks import Signal, TaskScope, completion, next_iteration, sleep
from storage.cleanup.compaction_job import Worker
from storage.io.clock import Paced, Scheduler
from storage.io.disk import Disk
from storage.log.replicated.replica import RangeReplica
from txn import keys
from txn.store import MetaStore, Options, StoreFailed

log = logging.getLogger("sealog")

RECONCILE_MS: Final = 10
"""The minimum interval at which changes of records, leaders and replicas wake the controller and `wait_until`."""
CHECKPOINT_WAIT_HEARTBEATS: Final = 3
"""How long a stopping node waits for its logs to be committed, so that it can write their checkpoints."""
SINGLE_BROKER_LOG: Final = LogLimits(part_bytes=4 << 20, keep_bytes=0)
"""Without followers, the metadata log is needed only after its snapshot. A start reads all of it."""


class ClusterNode:
    """One node of a cluster. The transport delivers to `received` and `received_beats`."""

    def __init__(
        self,
        node_id: int,
        peers: Mapping[int, Address],
        disk: Disk,
        scheduler: Scheduler,
        config: BrokerConfig,
        network: Links,
        jitter: Callable[[], float],
        new_uuid: Callable[[], UUID],
        relay: Relay,
        compaction_worker: Worker,
        *,
        fatal: Callable[[Exception], None],
        raft_config: Config,
        boot_id: str,
        remote_workers: Workers | None = None,
    ) -> None:
        """Load the node's state from `disk`. Blocks.

        Args:
            peers: The peer addresses in `--peers`, by node id. Empty for a single broker.
            jitter: Returns a random number between 0 and 1, for election timeouts.
            relay: Forwards client requests to the controller.
            fatal: Called when the process has to stop.
            boot_id: The kernel's boot id, to detect that unflushed writes may have been lost.
            remote_workers: Runs the jobs of tiered storage; None if no object store is configured.

        Raises:
            OSError, CorruptRaftLog, CorruptStore: The files are unreadable or damaged.
            Fatal: The data directory must not be used.
        """
        self.node_id = node_id
        self.advertised = ("", 0)
        """The address that clients use for this node. Set once the listener is bound."""
        self.other_listeners: dict[str, Address] = {}
        """The advertised addresses of the additional listeners, by name."""
        self.access = AccessControl(config.security, scheduler)
        self._disk = disk
        self._scheduler = scheduler
        self._config = config
        self._heartbeat_ms = raft_config.heartbeat_ms
        self._new_uuid = new_uuid
        self.fatal = fatal
        self.tasks = TaskScope()
        self._changed = Signal()
        self._reconciles = Paced(scheduler, RECONCILE_MS, self._reconcile)
        may_rebuild = config.repair_damaged_replicas and bool(peers)
        process_id = new_uuid().int >> 76
        self.rpc = peer_endpoint(node_id, network, scheduler, first_call_id=process_id)
        self.membership = ClusterMembership(
            self,
            peers,
            disk,
            scheduler,
            network,
            new_directory_id=lambda: new_uuid().int >> 72,
            process_id=process_id,
            on_lost_state=lambda reason: self._lost_state.mark(reason),
            on_tick=self._on_tick,
            fatal=fatal,
        )
        make_dir_durable(disk, "ranges")
        self._hard_states = HardStateTable(disk, scheduler, HARD_STATES, on_failed=fatal)
        mark_suspect_after_reboot(disk, self._hard_states, boot_id)
        self.host = Host(
            node_id,
            replace(raft_config, detects_lost_entries=may_rebuild),
            scheduler,
            self._hard_states,
            network,
            jitter,
            tick_ms=raft_config.heartbeat_ms / 4,
        )
        self._lost_state: LostState = LostState(disk, self._hard_states, self.host, may_rebuild=may_rebuild)
        self.metadata: MetadataGroup = self._lost_state.open_metadata(
            lambda: MetadataGroup(
                node_id,
                disk,
                scheduler,
                METADATA_DIRECTORY,
                rpc=self.rpc,
                on_lead=self._lead,
                on_follow=self._follow,
                fatal=fatal,
                options=Options(snapshot_log_bytes=config.snapshot_log_bytes),
                limits=LogLimits() if peers else SINGLE_BROKER_LOG,
            ),
            has_peers=len({*peers, *self.membership.join.addresses}) > 1,
        )
        if self._hard_states.is_new and (self.metadata.log.last_index or disk.list("ranges")):
            raise Fatal(
                "the Raft hard state is missing although this node has logs. "
                "Start it with an empty data directory to rebuild it from its peers"
            )
        if not peers and disk.list("ranges") and not self.metadata.log.last_index:
            raise Fatal(f"the files in {METADATA_DIRECTORY} are missing although this node has ranges")
        self.metadata_barrier = MetadataBarrier(
            scheduler, self.rpc, self.metadata, self.membership.controller_id
        )
        self.leaders = Leaders()
        self.topics: RangeTopics = RangeTopics(config, lambda group: self.replica_manager.replica_of(group))
        self.replica_manager: ReplicaManager = ReplicaManager(
            node_id,
            disk,
            scheduler,
            self.host,
            self._hard_states,
            log_config=self.topics.log_config,
            events=ReplicaEvents(
                on_open=self._on_replica_opened,
                on_gone=self._on_replica_gone,
                on_progress=self._on_progress,
                on_sealed=self._on_sealed,
                on_leader=self._leader_changed,
                on_end=self._on_range_retired,
                on_change=self._reconciles.wake,
            ),
            fatal=fatal,
            rpc=self.rpc,
            disk_reserve_bytes=config.disk_reserve_bytes,
            repairs_damage=may_rebuild,
        )
        self.replica_manager.disk_guard.while_full = self._while_disk_is_full
        self._durable_ends = None
        if peers:
            remove_durable_ends(disk)
        else:
            self._durable_ends = DurableEnds(
                disk, scheduler, self.replica_manager, self.metadata.log.record_watermark
            )
        self.topics.on_changed = self.replica_manager.changes.note
        self.log_starts = LogStarts(
            scheduler,
            self.topics,
            self.replica_manager.replica_of,
            self.replica_manager.deleter_of,
            self._send_to_controller,
            lambda group: self.cleanup.changed(group),
        )
        self.replica_manager.find_gap = self._find_gap
        self.view: RangesView = RangesView(
            node_id,
            scheduler,
            self.topics,
            self.replica_manager,
            self.leaders,
            named=self.membership.brokers,
            live_nodes=self.membership.live_nodes,
            is_failing_over=self.host.is_failing_over,
            metadata=lambda: self.membership.group,
            default_replication_factor=config.default_replication_factor,
            has_peers=bool(peers),
        )
        self.shards = ShardManager(
            scheduler,
            self.replica_manager,
            self.view,
            ShardHost(
                make_shard=self._make_shard,
                loss_term=self.view.loss_term,
                metadata_index=lambda: self.metadata.replicated.applied_lsn,
                await_metadata=self._await_metadata,
                on_load_ended=self._reconciles.wake,
            ),
        )
        self.transactions = TransactionServices(
            scheduler,
            self.rpc,
            self.topics,
            self.view,
            self.shards,
            self.metadata_barrier,
        )
        SealHandler(scheduler, self.replica_manager, self.rpc, self.tasks)
        self.cleanup: ReplicaCleanup = ReplicaCleanup(
            disk,
            scheduler,
            self.topics,
            self.replica_manager,
            self.log_starts,
            compaction_worker,
        )
        engine = ClusterEngine(
            self.topics,
            self.cleanup,
            self.log_starts,
            cluster_id=self.cluster_id,
            send=self._send_to_controller,
            controller_store=lambda: self.node.controller.store if self.node.controller is not None else None,
        )
        self.tiering = Tiering(engine, remote_workers, scheduler, config, new_uuid)
        self.topics.on_grown = self.tiering.catalog.attach
        self.leaderships = Leaderships(
            self.host,
            scheduler,
            self.replica_manager,
            self.view,
            self.leaders,
            self.rpc,
            full_nodes=self.membership.directory.disk_full,
            on_change=self._reconciles.wake,
        )
        self.rebuilds = RebuildDriver(
            disk,
            self.rpc,
            self.host,
            self._hard_states,
            self.replica_manager,
            self.membership.directory,
            self.metadata_barrier.catch_up,
        )
        self._repair = ReplicaRepair(
            disk,
            scheduler,
            self.rpc,
            self.replica_manager,
            self.view,
            self.rebuilds,
            lambda group, done: self.leaderships.transfer_leadership(group, None, done),
        )
        if config.scrub_bytes_per_second:
            scrubber = Scrubber(
                disk,
                scheduler,
                self.replica_manager,
                bytes_per_second=config.scrub_bytes_per_second,
                interval_ms=config.scrub_interval_ms,
            )
            self.tasks.spawn(scrubber.run())
        self.reassigner = ReplicaReassigner(
            node_id,
            self.replica_manager,
            scheduler,
            leader_of=lambda group: self.view.of_group(group).leader,
            live_nodes=self.membership.live_nodes,
            rpc=self.rpc,
            reached_target=self.leaderships.changed,
            dropped=lambda group: self._send_to_controller(ReplicaDropped(group)),
            transfer_leadership=self.leaderships.transfer_leadership,
        )
        self._load_reports = LoadReports(
            self.rpc,
            scheduler,
            self.replica_manager,
            interval_ms=config.layout_check_interval_ms,
            incarnation=new_uuid().int >> 76,
            controller=self.view.controller,
            loads=lambda: self.node.controller.balancer.loads if self.node.controller is not None else None,
        )
        self._settings = FollowedSettings(config, self._reconfigured)
        self._controller_tasks: TermTasks | None = None
        """Runs all work of the controller, so that it ends with the term."""
        self._probe = Probe(self, scheduler)
        self.shard_services = NodeServices(
            settings=self._settings.settings,
            topics=self.topics,
            cluster=self.view,
            cluster_id=self.cluster_id,
            topic_access=self.access.authorizer,
            new_uuid=new_uuid,
            rpc=self.rpc,
            stats=self._probe.transaction_stats,
            metadata_barrier=self.metadata_barrier,
            lacks_deletion=lambda: self.membership.directory.deletion_lsn > self.topics.topics_lsn,
            totals=ShardTotals(lambda: self.shards),
            producer_ids=ProducerIds(
                scheduler,
                self.rpc,
                self.membership.controller_id,
                max_per_owner=config.limits.producer_ids_per_principal,
            ),
            shard_of=self.shards.number_of,
            shard_leader=self.view.shard_leader,
            routes=self.transactions.exchange,
        )
        self._expiry = Expiry(scheduler, self._settings.settings, lambda: self.shards)
        self.monitor = Monitor(self._probe, scheduler, lambda: self._settings.settings.current)
        self.node: RequestRouter = RequestRouter(
            self._settings.settings,
            scheduler,
            self.topics,
            self.view,
            relay,
            self.cluster_id,
            self.log_starts,
            self.transactions.participants,
            self.transactions.read_barrier,
            access=self.access,
            monitor=self.monitor,
            fetch_sessions=FetchSessionCache(scheduler, config, new_uuid),
            tiering=self.tiering,
            producer_ids=self.shard_services.producer_ids,
            shards=self.shards,
        )
        self._records = RecordWatch(
            self.topics,
            self.replica_manager,
            self.reassigner,
            on_gone=self.leaderships.forget,
            on_topics_deleted=self.membership.announce_deletion,
            on_settled=self._reconciles.wake,
        )
        serve_peer_requests(self.rpc, lambda: self.node.controller)

    def start(self) -> None:
        """Open the local replicas and begin to join the cluster. Raises OSError or `Fatal`."""
        self.replica_manager.start(has_only_copy=not self.view.has_peers)
        self.rebuilds.start()
        self._expiry.restart()
        self.tasks.spawn(self._join())
        self.membership.directory.tick()

    def announce(self) -> None:
        """Record the client address, if `advertised` was set after `start`."""
        if self.node.controller is not None:
            self.node.controller.register_nodes()

    # Joining.

    async def _join(self) -> None:
        """Take this node from its start to serving clients."""
        try:
            await self.membership.wait_until_accepted()
            if METADATA_GROUP not in self._hard_states:
                self._hard_states.add(METADATA_GROUP, 0)
            await completion(self._hard_states.when_all_durable)
            if self.membership.is_stopping:
                return
            self._join_metadata_group()
        except (OSError, Fatal) as error:
            self.fatal(error)
            return
        log.info("node %d has joined the cluster", self.node_id)
        # Announce the client address at once: the controller places replicas only on nodes that sent a heartbeat.
        self.membership.directory.tick()

        await self.metadata_barrier.catch_up()
        self.node.on_caught_up()
        self.access.caught_up()
        self.replica_manager.on_caught_up()
        self._reconciles.wake()
        self._on_tick()
        try:
            await self._lost_state.on_replicas_known()
        except OSError as error:
            self.fatal(error)

    def _make_shard(
        self, store: MetaStore, number: int, term: int, loss_term: int, tasks: TermTasks
    ) -> CoordinatorShard:
        return CoordinatorShard(store, number, term, loss_term, tasks, self.shard_services)

    async def _await_metadata(self, index: int) -> None:
        """See `ShardHost.await_metadata`. After an unsafe recovery, the metadata may never reach `index`."""
        await self.wait_until(lambda: self.node.has_caught_up)
        if self.metadata.replicated.applied_lsn < index:
            await self.metadata_barrier.catch_up()
        # The watches must first deliver the records that were just applied.
        await next_iteration(self._scheduler)

    def _join_metadata_group(self) -> None:
        state = self._hard_states.state(METADATA_GROUP)
        self.metadata.join(self.host, state, self.membership.first_members)
        self.membership.joined(self.metadata.group)
        view = self.metadata.view
        self._settings.watch(view)
        self.access.watch(view)
        # First, so that a partition knows of its remote log before its local log start offset moves.
        self.tiering.catalog.watch(view)
        self._records.watch(view)
        self.log_starts.watch(view)
        self.membership.watch(view)

    # Events from records and replicas.

    async def wait_until(self, condition: Callable[[], object]) -> None:
        """Return when `condition` holds. Whatever can make it true must wake `_reconciles`."""
        while not condition():
            await self._changed.wait()

    def _on_tick(self) -> None:
        # No event reports that the metadata store takes writes again after a failed leadership transfer.
        self._scheduler.call_soon(self._changed.notify)
        # Deferred, so that the watches first deliver all records up to this index.
        self._scheduler.call_soon(
            self.replica_manager.on_metadata_applied, self.metadata.replicated.applied_lsn
        )
        # A range's leader applies retention for all replicas, so another node's full disk counts too.
        if not self.membership.live_nodes().isdisjoint(self.membership.directory.disk_full):
            self.cleanup.hurry_retention()

    def _while_disk_is_full(self) -> None:
        self._reconciles.wake()
        self.leaderships.give_up_ranges()
        self.cleanup.hurry_retention()

    def _reconfigured(self, config: BrokerConfig) -> None:
        self.topics.reconfigure(config)
        self.shards.reconfigure()
        self._expiry.restart()

    def _reconcile(self) -> None:
        if self.node.controller is not None:
            self.node.controller.topics.reconcile()
            self.node.controller.layouts.reconcile()
        self._changed.notify()

    def _find_gap(self, record: RangeRecord, replica: RangeReplica) -> str | None:
        if record.holds_shards:
            return find_shard_gap(replica)
        # After an unsafe recovery, the metadata may be older than the logs.
        if self.metadata.view.get(keys.RECOVERIES) is not None:
            return None
        return self.log_starts.find_gap(record, replica)

    def _on_replica_opened(self, group: int) -> None:
        self.topics.replica_changed(group)
        self.log_starts.opened(group)
        self.shards.opened(group)
        self.cleanup.changed(group)
        self.reassigner.touch(group)

    def _on_replica_gone(self, group: int) -> None:
        self.topics.replica_changed(group)
        self.transactions.participants.leader_changed(group)

    def _on_sealed(self, group: int) -> None:
        self.cleanup.changed(group)
        self.shards.sealed(group)

    def _on_range_retired(self, group: int) -> None:
        self.shards.leader_changed(group)
        self.topics.wake(group)
        self.leaderships.changed([group])
        self._reconciles.wake()

    def _on_progress(self, group: int, partitions: Iterable[int]) -> None:
        self.log_starts.progressed(group)
        self.topics.progressed(group, partitions)

    def _send_to_controller(self, message: PeerMessage) -> None:
        controller = self.view.controller()
        if controller != NO_NODE:
            self.rpc.send(controller, message)

    def _leader_changed(self, group: int) -> None:
        self._probe.elections["range"] += self.view.leader_of(group) == self.node_id
        self.shards.leader_changed(group)
        self.transactions.participants.leader_changed(group)
        self.topics.wake(group)
        self.reassigner.touch(group)
        self.leaderships.changed([group])
        self._reconciles.wake()

    def cluster_id(self) -> str:
        record = self.metadata.view.get(keys.NODE)
        return str(record.value["cluster_id"]) if record is not None else ""

    # Leading the metadata.

    def _lead(self, store: MetaStore, term: int) -> None:
        if not self.membership.is_stopping:
            self._probe.elections["metadata"] += 1
            tasks = self._controller_tasks = TermTasks(self._scheduler)
            tasks.spawn(self._become_controller(store, term, tasks))

    async def _become_controller(self, store: MetaStore, term: int, tasks: TermTasks) -> None:
        # The controller decides by this node's view of the topics and ranges, so that must be complete.
        await self.wait_until(lambda: self.topics.knows_all(store) and store.takes())
        try:
            controller = self._create_controller(store, term, tasks)
            await completion(partial(store.when_durable, store.lsn))
        except StoreFailed as error:
            log.info("cannot start the controller: %s", error)
            self._follow()
            return
        self.node.serve_as(controller, self.metadata.begin_confirmation)
        self._reconciles.wake()
        if self.view.has_peers:
            MemberChanges(
                self.rpc,
                self.metadata.group,
                self.membership,
                controller.registry,
                tasks,
                store,
                self.transfer_leadership,
            )
        log.info("node %d is the controller, in epoch %d", self.node_id, term)

    def _create_controller(self, store: MetaStore, term: int, term_tasks: TermTasks) -> Controller:
        return Controller(
            store,
            term,
            term_tasks,
            self._settings.settings,
            self.topics,
            self.view,
            tiering=self.tiering,
            members=self.membership.voters,
            awaiting_metadata=self.membership.directory.awaiting_metadata,
            peer_address=self.membership.peer_address,
            new_uuid=self._new_uuid,
            rpc=self.rpc,
        )

    def _follow(self) -> None:
        tasks, self._controller_tasks = self._controller_tasks, None
        if tasks is not None:
            self.node.serve_as(None)
            self.membership.directory.extra_addresses = {}
            tasks.end()

    def transfer_leadership(self, target: int) -> None:
        """Transfer the leadership of the metadata group to node `target`, if this node has it."""
        self.leaderships.transfer_leadership(METADATA_GROUP, target)

    # Messages from other nodes.

    def received(self, number: int, message: Message) -> None:
        if isinstance(message, PeerPayload):
            self.membership.receive(message.source, message.payload)
        elif (
            self.membership.accepts_raft(message.source)
            and not (
                isinstance(message, CANDIDACIES) and self.membership.is_removed_candidate(number, message)
            )
            and self.replica_manager.has_room_for(number, message)
        ):
            self.membership.generations.is_active = True
            self.host.received(number, message)

    def received_beats(self, peer: int, incarnation: int, beats: Sequence[Beat]) -> None:
        if self.membership.accepts_raft(peer):
            self.host.received_beats(peer, incarnation, beats)

    # The node's state.

    @property
    def broker(self) -> Broker:
        """This node as clients see it."""
        return Broker(self.node_id, *self.advertised, self._config.broker_rack or None, self.other_listeners)

    @property
    def has_started(self) -> bool:
        """Whether this node has caught up with the metadata and has opened the replicas that it then had."""
        return self.replica_manager.has_started

    def remote_controller(self) -> int | None:
        """The controller's node id; None if it is this node, unknown, or has sent no heartbeat."""
        leader = self.view.controller()
        return (
            leader
            if leader != self.node_id and self.membership.directory.broker(leader) is not None
            else None
        )

    # Stopping.

    def transfer_all_leaderships(self, done: Callable[[], object]) -> None:
        """Transfer all leaderships so that clients need not wait for elections. The node never campaigns again."""
        self.membership.is_stopping = True
        self.membership.directory.tick()
        self.shards.flush()
        self.replica_manager.stop_campaigning()
        if self.membership.group is not None:
            self.membership.group.raft.may_campaign = False

        async def transfer() -> None:
            await self.leaderships.transfer_all_leaderships()
            done()

        self.tasks.spawn(transfer())

    def stop(self, done: Callable[[], None]) -> None:
        """Transfer all leaderships, flush and close everything, then call `done`."""

        self.transfer_all_leaderships(lambda: self.tasks.spawn(self._stop(done)))

    async def _stop(self, done: Callable[[], None]) -> None:
        # Each new leader has appended an entry, whose commit this node learns from a heartbeat.
        for _ in range(CHECKPOINT_WAIT_HEARTBEATS):
            replicas = (hosted.replica for hosted in self.replica_manager.active())
            if any(
                replica is not None and replica.writer.would_miss_close_checkpoint for replica in replicas
            ):
                await sleep(self._scheduler, self._heartbeat_ms)
        await self.shards.write_out()
        self.leaderships.close()
        self.shards.close()
        self._follow()
        # A replica that this process has not opened may still have unflushed writes of a killed one.
        has_opened_all = self.has_started and self.replica_manager.is_intact
        self._close()

        def flushed(error: Exception | None) -> None:
            if error is None and has_opened_all:
                try:
                    self.metadata.log.record_watermark(flush=True)
                    mark_clean_stop(self._disk, self._hard_states)
                except OSError as failure:
                    log.error("cannot record the clean stop: %s", failure)
            done()

        self.metadata.log.when_all_durable(flushed)

    def _close(self) -> None:
        self._repair.close()
        self._expiry.close()
        self.rebuilds.close()
        self.tiering.close()
        self.cleanup.close()
        self._load_reports.close()
        self.log_starts.close()
        self.transactions.close()
        self.membership.directory.close()
        self.reassigner.close()
        self._reconciles.close()
        self.tasks.close()
        self.host.close()
        self.replica_manager.close()
        if self._durable_ends is not None:
            self._durable_ends.close()
        self.metadata.close()
