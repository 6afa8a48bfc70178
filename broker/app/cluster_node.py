"""A node of a cluster whose ranges have groups of their own, without its sockets: docs/raft.md, section 8.

    ALONE -> JOINED        it takes part once all nodes of a new cluster have met (`bootstrap`)

Disk, scheduler, network and randomness are handed in. `on_ready` when it takes part; `fatal` when this process has to
end. One host drives all groups; notes between nodes carry who leads what, snapshots of the metadata, and requests to
hand a range over.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Final
from uuid import UUID

from broker.api.forwarding import Relay
from broker.app.catch_up import catch_up, serve_commit_index
from broker.app.fenced_nodes import FencedNodes
from broker.app.leaderships import Leaderships
from broker.app.metadata_leader import MetadataLeader
from broker.app.probes import ClusterProbe
from broker.app.request_router import RequestRouter
from broker.app.transaction_services import RangeTransactions
from broker.config.broker_config import BrokerConfig
from broker.controller.controller import Controller
from broker.controller.member_changes import MemberChanges
from broker.controller.node_join import NodeJoin
from broker.metadata.cluster_view import NO_NODE, Broker
from broker.metadata.fatal import Fatal
from broker.metadata.followed_settings import FollowedSettings
from broker.metadata.leaders import Leaders
from broker.metadata.node_marker import HARD_STATES, METADATA_DIRECTORY, make_dir_durable
from broker.metadata.records import RangeRecord
from broker.monitoring.monitor import Monitor
from broker.peers.membership import KnownRecoveries, NodeHeartbeat, NodeRemoved, NodeStopping, PeerAddresses
from broker.peers.ranges import AdvanceLogStarts, AllLeaders, ReplicaDropped
from broker.replicas.cleanup import ReplicaCleanup
from broker.replicas.load_reports import LoadReports
from broker.replicas.loader import ReplicaEvents
from broker.replicas.log_starts import LogStarts
from broker.replicas.manager import ReplicaManager
from broker.replicas.raft.boot_id import mark_suspect_after_reboot
from broker.replicas.raft.hard_states import HardStateTable
from broker.replicas.raft.metadata_group import METADATA_GROUP, MetadataGroup
from broker.replicas.raft.peer_directory import ADVERTISE_MS, Address, Links, PeerDirectory, peer_endpoint
from broker.replicas.raft.term_tasks import TermTasks
from broker.replicas.reassignment import ReplicaReassigner
from broker.replicas.record_watch import RecordWatch
from broker.replicas.seals import SealHandler
from broker.replicas.topics import RangeTopics
from broker.replicas.view import RangesView
from broker.security.access import AccessControl
from raftish.core.config import Config
from raftish.core.membership import Membership
from raftish.core.messages import Message, PeerPayload
from raftish.host.host import Group, Host
from raftish.net.datagram import Beat
from raftish.net.envelope import PeerMessage
from raftish.tasks import TaskScope, completion
from storage.cleanup.compaction_job import Worker
from storage.io.clock import Paced, Scheduler
from storage.io.disk import Disk
from storage.log.replicated.replica import RangeReplica
from txn import keys
from txn.store import MetaStore, Options

log = logging.getLogger("sealog")

RECONCILE_MS: Final = 10
"""How often the controller looks, at most, whether topics that it makes have come to be."""
FULL_ANNOUNCEMENT_TICKS: Final = 10
"""Who leads what is said when it changes, and in every so many of the turns in which a node says where it is."""


class ClusterNode:
    """A `raftish.net.transport.Receiver`."""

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
        on_ready: Callable[[], None],
        on_controller: Callable[[int], None],
        fatal: Callable[[Exception], None],
        raft_config: Config,
        boot_id: str,
    ) -> None:
        """Blocks while it reads what is there. `on_controller(term)`: this node leads the metadata. Raises OSError,
        `Fatal`, `CorruptRaftLog`, `CorruptStore`."""
        self.node_id = node_id
        self.advertised = ("", 0)
        """Where clients reach this node; known once it listens."""
        self.other_listeners: dict[str, Address] = {}
        """The advertised addresses of the additional listeners, by name."""
        self.access = AccessControl(config.security, scheduler)
        self._scheduler = scheduler
        self._config = config
        self._new_uuid = new_uuid
        self._on_ready = on_ready
        self._on_controller = on_controller
        self._fatal = fatal
        self._disk = disk
        self._configured_peers = dict(peers)
        self._fenced_nodes = FencedNodes(disk)
        make_dir_durable(disk, METADATA_DIRECTORY)
        make_dir_durable(disk, "ranges")
        self._tasks = TaskScope()
        self.rpc = peer_endpoint(node_id, network, scheduler, first_call_id=new_uuid().int >> 76)
        self._node_join = NodeJoin(
            self.rpc,
            list(peers),
            disk,
            lambda: new_uuid().int >> 72,
            has_nothing=lambda: not self.metadata.replicated.applied_lsn,
            fatal=fatal,
        )
        self._hard_states = HardStateTable(disk, scheduler, HARD_STATES, on_failed=fatal)
        mark_suspect_after_reboot(disk, self._hard_states, boot_id)
        self.host = Host(
            node_id,
            raft_config,
            scheduler,
            self._hard_states,
            network,
            jitter,
            tick_ms=raft_config.heartbeat_ms / 4,
        )
        self._peer_directory = PeerDirectory(
            self.rpc,
            peers,
            network,
            scheduler,
            recorded=self._recorded_addresses,
            members=self._members,
            announcements=self._announcements,
        )
        self._node_join.peer_directory = self._peer_directory
        self._peer_directory.hints = self._node_join.addresses
        self.metadata = MetadataGroup(
            node_id,
            disk,
            scheduler,
            METADATA_DIRECTORY,
            keys.SCHEMA,
            rpc=self.rpc,
            on_lead=self._lead,
            on_follow=lambda: self._metadata_leader.follow(),
            fatal=fatal,
            options=Options(snapshot_log_bytes=config.snapshot_log_bytes, written_is_durable=True),
        )
        if self._hard_states.is_new and (self.metadata.log.last_index or disk.list("ranges")):
            raise Fatal(
                "what this node promised is gone, though it took part: its folder must not be used any more"
            )
        self.leaders = Leaders()
        self._ticks = 0
        self.topics = RangeTopics(config, self._replica_of)
        self.replica_manager = ReplicaManager(
            node_id,
            disk,
            scheduler,
            self.host,
            self._hard_states,
            log_config=self.topics.log_config,
            events=ReplicaEvents(
                on_open=self._on_replica_opened,
                on_gone=self.topics.gone,
                on_progress=self._on_progress,
                on_transactional=lambda group, batches: self.transactions.committed(group, batches),
                on_sealed=lambda group: self.cleanup.changed(group),
                on_leader=self._leader_changed,
                on_end=self._on_range_retired,
            ),
            fatal=fatal,
            rpc=self.rpc,
        )
        self.log_starts = LogStarts(
            scheduler,
            self.topics,
            self.replica_manager.replica_of,
            self.replica_manager.front_of,
            self._send_to_controller,
            self._log_starts_moved,
        )
        self.view = RangesView(
            node_id,
            scheduler,
            self.topics,
            self.replica_manager,
            self.leaders,
            named=self.brokers,
            live_nodes=self.live_nodes,
            metadata=lambda: self._metadata_group,
            default_replication_factor=config.default_replication_factor,
        )
        self.transactions = RangeTransactions(
            self.rpc,
            self.topics,
            self.view,
            metadata=lambda: self.metadata.view,
            nodes=self._members,
        )
        SealHandler(scheduler, self.replica_manager, self.rpc, self._tasks)
        self._reconciles = Paced(scheduler, RECONCILE_MS, self._reconcile)
        self.cleanup = ReplicaCleanup(
            disk,
            scheduler,
            self.topics,
            self.replica_manager,
            self.log_starts,
            compaction_worker,
            self.transactions.outcomes.resolved,
        )
        self.leaderships = Leaderships(
            node_id,
            scheduler,
            self.replica_manager,
            self.view,
            self.leaders,
            self.rpc,
            metadata=lambda: self.metadata if self._metadata_group is not None else None,
            members=lambda: self._members() or (),
            on_change=self._reconciles.wake,
        )
        self.reassigner = ReplicaReassigner(
            node_id,
            self.replica_manager,
            scheduler,
            leader_of=lambda group: self.view.of_group(group).leader,
            live_nodes=self.live_nodes,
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
        self._metadata_leader = MetadataLeader(
            scheduler,
            knows_all=self.topics.knows_all,
            make=self._create_controller,
            serve=self._serve,
            end=self._stop_serving,
        )
        self._probe = ClusterProbe(self)
        self.monitor = Monitor(self._probe, scheduler, lambda: self._settings.settings.current)
        self.node = RequestRouter(
            self._settings.settings,
            scheduler,
            self.topics,
            self.view,
            relay,
            self._cluster_id,
            self.log_starts,
            self.transactions.admissions,
            access=self.access,
            has_caught_up=lambda: self._has_caught_up,
            monitor=self.monitor,
        )
        self._has_caught_up = False
        self._records = RecordWatch(
            self.topics,
            self.replica_manager,
            self.reassigner,
            on_gone=self._on_range_deleted,
            on_settled=self._reconciles.wake,
        )
        self._metadata_group: Group | None = None
        self._use_recorded_brokers_until_ms = scheduler.monotonic_ms() + ADVERTISE_MS
        self._is_stopping = False
        self.rpc.on(NodeRemoved, self._on_node_removed)
        self.rpc.on(AdvanceLogStarts, self._on_advance_log_starts)
        self.rpc.on(ReplicaDropped, self._on_replica_dropped)

    def start(self) -> None:
        """Raises OSError, `Fatal`."""
        self.replica_manager.start()
        self._tasks.spawn(self._join())
        self._peer_directory.tick()

    # Coming in.

    async def _join(self) -> None:
        """Take this node from its start to serving clients."""
        await self._node_join.accepted
        try:
            if METADATA_GROUP not in self._hard_states:
                self._hard_states.add(METADATA_GROUP, 0)
            await completion(self._hard_states.when_all_durable)
        except OSError as error:
            self._fatal(error)
            return
        self._join_metadata_group()
        self._on_ready()
        # Announce the client address at once: the controller places no replicas on a node that it has not heard from.
        self._peer_directory.tick()

        await catch_up(self._scheduler, self.rpc, self.metadata)
        self._has_caught_up = True
        self.node.on_caught_up()
        self.access.caught_up()
        # Deferred, so that the watches first deliver the records that were just applied.
        self._scheduler.call_soon(self.replica_manager.on_caught_up)

    def _join_metadata_group(self) -> None:
        state = self._hard_states.state(METADATA_GROUP)
        self.metadata.join(self.host, state, Membership(frozenset(self._node_join.bootstrap.founders)))
        self._metadata_group = self.metadata.group
        view = self.metadata.view
        self._settings.watch(view)
        self.access.watch(view)
        self._records.watch(view)
        self.transactions.watch(view)
        self.log_starts.watch(view)
        view.watch(
            lambda _: self._node_join.remember_addresses(self._recorded_addresses()), prefix=keys.NODES
        )
        serve_commit_index(self.rpc, self.metadata)

    # The ranges.

    def _reconfigured(self, config: BrokerConfig) -> None:
        self.topics.reconfigure(config)
        if self.node.controller is not None:
            self.node.controller.reconfigure()

    def _on_range_deleted(self, group: int, record: RangeRecord | None) -> None:
        self.leaderships.forget(group)
        if self.node.controller is not None:
            self.node.controller.forget_range(group, record)

    def _reconcile(self) -> None:
        if self.node.controller is not None:
            self.node.controller.topics.reconcile()
            self.node.controller.layouts.reconcile()

    def _replica_of(self, group: int) -> RangeReplica | None:
        return self.replica_manager.replica_of(group)

    def _on_replica_opened(self, group: int) -> None:
        self.topics.opened(group)
        self.log_starts.opened(group)
        self.cleanup.changed(group)
        self.reassigner.touch(group)

    def _on_range_retired(self, group: int) -> None:
        """Its leader tells the controller of it."""
        self.leaderships.changed([group])
        self._reconciles.wake()

    def _on_progress(self, group: int, partitions: Iterable[int]) -> None:
        self.log_starts.progressed(group)
        self.topics.progressed(group, partitions)

    def _log_starts_moved(self, group: int) -> None:
        self.transactions.outcomes.resolved_told()
        self.cleanup.changed(group)

    def _send_to_controller(self, message: PeerMessage) -> None:
        controller = self.view.controller()
        if controller != NO_NODE:
            self.rpc.send(controller, message)

    def _on_advance_log_starts(self, peer: int, message: AdvanceLogStarts) -> None:
        if self.node.controller is not None:
            self.node.controller.record_log_starts(message.topic, message.topic_id, message.offsets)

    def _leader_changed(self, group: int) -> None:
        self._probe.elections["range"] += self.view.leader_of(group) == self.node_id
        self.topics.wake(group)
        self.reassigner.touch(group)
        self.leaderships.changed([group])
        self._reconciles.wake()

    def _cluster_id(self) -> str:
        record = self.metadata.view.get(keys.NODE)
        return str(record.value["cluster_id"]) if record is not None else ""

    # Leading the metadata.

    def _lead(self, store: MetaStore, term: int) -> None:
        if not self._is_stopping:
            self._probe.elections["metadata"] += 1
            self._metadata_leader.lead(store, term)

    def _create_controller(self, store: MetaStore, term: int, term_tasks: TermTasks) -> Controller:
        return Controller(
            store,
            term,
            term_tasks,
            self._settings.settings,
            self.topics,
            self.view,
            members=self._voters,
            peer_address=self._peer_address,
            transfer_leadership=self.leaderships.request_transfer,
            new_uuid=self._new_uuid,
            participants=self.transactions.participants(term_tasks),
            settlement=self.transactions.settlement(store, term_tasks),
            leaders=self.transactions.leader_client(term_tasks),
            stats=self._probe.transaction_stats,
            confirm=self.metadata.confirm,
            loss_term=self.metadata.group.raft.loss_term,
        )

    def _serve(self, controller: Controller, term_tasks: TermTasks) -> None:
        self.transactions.lead(controller)
        self.node.serve_as(controller, self.metadata.begin_confirmation)
        assert self._metadata_group is not None
        registry, store = controller.registry, controller.store
        MemberChanges(
            self, self._metadata_group, self._peer_directory, registry, term_tasks, store, self._node_join
        )
        self._on_controller(controller.term)

    def _stop_serving(self, term_tasks: TermTasks) -> None:
        self.node.serve_as(None)
        self.transactions.follow(term_tasks)
        self._peer_directory.extra_addresses = {}

    def transfer_leadership(self, target: int) -> None:
        """The metadata: it leads it no more."""
        self.leaderships.transfer_leadership(METADATA_GROUP, target)

    def _peer_address(self, node: int) -> str:
        return self._peer_directory.addresses_of([node]).get(node, "")

    # What the network brings.

    def received(self, number: int, message: Message) -> None:
        is_accepted = self._fenced_nodes.accepts(message.source, self._members)
        if isinstance(message, PeerPayload):
            self.rpc.receive(
                message.source,
                message.payload,
                None if is_accepted else partial(self._screen, message.source),
            )
        elif is_accepted:
            self.host.received(number, message)

    def _screen(self, peer: int, message: PeerMessage) -> bool:
        return self._fenced_nodes.screen(
            peer, message, self._peer_directory, self.rpc, leads=self._leads_metadata()
        )

    def received_beats(self, peer: int, beats: Sequence[Beat]) -> None:
        if self._fenced_nodes.accepts(peer, self._members):
            self.host.received_beats(peer, beats)

    def _members(self) -> Collection[int] | None:
        group = self._metadata_group
        return tuple(group.raft.membership) if group is not None else None

    def _voters(self) -> Collection[int]:
        group = self._metadata_group
        return group.raft.membership.voters if group is not None else ()

    def _recorded_addresses(self) -> dict[int, str]:
        """Where nodes are reached, as the metadata says."""
        return {
            keys.parse_cluster_node(key): record.value["peer"]
            for key, record in self.metadata.view.scan(keys.NODES)
            if record.value["peer"]
        }

    def _announcements(self) -> list[PeerMessage]:
        """Return the messages that this node sends to all peers in this heartbeat interval."""
        self._ticks += 1
        messages = self._node_join.announcements(
            repeat_bootstrap=self._ticks % FULL_ANNOUNCEMENT_TICKS == 1 or self._has_no_controller()
        )
        recoveries = self.metadata.view.get(keys.RECOVERIES)
        if recoveries is not None:
            messages.append(KnownRecoveries(tuple(recoveries.value)))
        host, port = self.advertised
        if port and not self._node_join.is_joining:
            serving = self.has_started and not self._is_stopping
            messages.append(
                NodeHeartbeat(
                    host,
                    port,
                    self._config.broker_rack or None,
                    self._leads_metadata(),
                    serving,
                    self.other_listeners,
                )
            )
        if self._is_stopping:
            messages.append(NodeStopping())
        if self._ticks % FULL_ANNOUNCEMENT_TICKS == 0:
            messages.append(AllLeaders(self.view.known_leaders()))
            if self._leads_metadata():
                messages.append(PeerAddresses(self._peer_directory.addresses_of(self._members() or ())))
        if self._metadata_group is not None:
            # What is applied by now is told in a later turn: no record may be missed because its news is under way.
            self._scheduler.call_soon(
                self.replica_manager.on_metadata_applied, self.metadata.replicated.applied_lsn
            )
        return messages

    @property
    def has_started(self) -> bool:
        """Whether this node has the current metadata and has opened its replicas."""
        return self._has_caught_up and self.replica_manager.has_opened_all

    def _has_no_controller(self) -> bool:
        """Nobody may have heard yet that this cluster has begun."""
        return self._metadata_group is None or self._metadata_group.leader is None

    def _leads_metadata(self) -> bool:
        return self._metadata_group is not None and self._metadata_group.raft.is_leader

    def _on_replica_dropped(self, peer: int, message: ReplicaDropped) -> None:
        if self.node.controller is not None:
            self.node.controller.placement.moves.dropped(message.group, peer)

    # For those who serve clients.

    def live_nodes(self) -> set[int]:
        """Those that were heard lately and have not stopped, and this one."""
        return {self.node_id, *self._peer_directory.recently_seen()} - self._peer_directory.stopped

    def brokers(self) -> list[Broker]:
        """The members that are named to clients, and this one. Whom a node that has just started did not hear yet is
        where the records have it."""
        members = self._members() or self._configured_peers
        named = {
            node: broker
            for node, broker in self._peer_directory.recently_seen(ADVERTISE_MS).items()
            if node in members
        }
        if self._scheduler.monotonic_ms() < self._use_recorded_brokers_until_ms:
            named = {**self._recorded_brokers(members), **named}
        named[self.node_id] = Broker(
            self.node_id, *self.advertised, self._config.broker_rack or None, self.other_listeners
        )
        return [named[node] for node in sorted(named)]

    def _recorded_brokers(self, members: Iterable[int]) -> dict[int, Broker]:
        found = {}
        for node in members:
            record = self.metadata.view.get(keys.cluster_node(node))
            host, _, port = record.value["address"].rpartition(":") if record is not None else ("", "", "")
            if record is not None and port:
                found[node] = Broker(node, host.strip("[]"), int(port), record.value["rack"] or None)
        return found

    def remote_controller(self) -> int | None:
        """The controller's node id; None if it is this node, unknown, or has not been heard from."""
        leader = self.view.controller()
        return leader if leader != self.node_id and self._peer_directory.broker(leader) is not None else None

    # The end.

    def _on_node_removed(self, peer: int, message: NodeRemoved) -> None:
        group = self._metadata_group
        if self._is_stopping or group is None or message.index <= group.raft.memberships.index:
            return
        self._is_stopping = True
        self.leaderships.close()
        self._node_join.on_removed()

    def transfer_all_leaderships(self, done: Callable[[], None]) -> None:
        """Other nodes lead: nobody waits for an election, transactions go on. This one leads nothing again."""
        self._is_stopping = True
        self._peer_directory.tick()
        for group in self.host.groups.values():
            group.raft.may_stand = False
        self._tasks.spawn(self._transfer_all_leaderships(done))

    async def _transfer_all_leaderships(self, done: Callable[[], None]) -> None:
        await self.leaderships.transfer_all_leaderships()
        done()

    def stop(self, done: Callable[[], None]) -> None:
        """Leaders are handed over; then all is flushed."""

        def over() -> None:
            self.leaderships.close()
            self._metadata_leader.follow()
            self._close(done)

        self.transfer_all_leaderships(over)

    def _close(self, done: Callable[[], None]) -> None:
        self.cleanup.close()
        self._load_reports.close()
        self.log_starts.close()
        self._peer_directory.close()
        self.reassigner.close()
        self._reconciles.close()
        self._tasks.close()
        self.host.close()
        self.replica_manager.close()
        self.metadata.close()
        done()
