"""This node's membership in its cluster: how it joins, which peers it trusts, and what it tells them about itself."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable
from functools import partial
from typing import Final, Protocol

from broker.app.environment import Environment
from broker.app.fenced_nodes import FencedNodes
from broker.controller.node_join import NodeJoin
from broker.metadata.cluster_view import Broker
from broker.metadata.data_directory import METADATA_DIRECTORY, make_dir_durable
from broker.metadata.fatal import Fatal
from broker.metadata.node_registry import is_removed
from broker.peers.membership import KnownRecoveries, NodeHeartbeat, NodeRemoved, NodeStopping, PeerAddresses
from broker.peers.ranges import AllLeaders
from broker.replicas.integrity.rebuild import RebuildDriver
from broker.replicas.leaderships import Leaderships
from broker.replicas.manager import ReplicaManager
from broker.replicas.raft.generations import Generations
from broker.replicas.raft.loss_record import LossRecord
from broker.replicas.raft.metadata_group import METADATA_GROUP, MetadataGroup
from broker.replicas.raft.peer_directory import ADVERTISE_MS, HEARTBEAT_MS, REMEMBERED_MS, PeerDirectory
from broker.replicas.raft.peer_links import PeerLinks
from broker.replicas.topics import RangeTopics
from broker.replicas.view import RangesView
from raftish.core.membership import Membership
from raftish.core.messages import Message, PreVoteRequest, VoteRequest
from raftish.host.group import Group
from raftish.net.envelope import PeerMessage
from raftish.net.rpc import RpcEndpoint
from raftish.tasks import sleep
from txn import keys
from txn.store import MetaStore

log = logging.getLogger("sealog")

LISTEN_MS: Final = 4_000
"""How long a node with `--peers` that seems to be alone waits for other nodes. They reconnect within three seconds."""
FULL_ANNOUNCEMENT_TICKS: Final = 10
"""Once in this many heartbeat intervals, nodes compare their range leaders, and peer addresses are repeated."""
CANDIDACIES: Final = (PreVoteRequest, VoteRequest)


class LocalNode(Protocol):
    """What the membership needs from the `ClusterNode`."""

    links: PeerLinks
    losses: LossRecord
    rpc: RpcEndpoint
    leaderships: Leaderships
    metadata: MetadataGroup
    rebuilds: RebuildDriver
    replica_manager: ReplicaManager
    topics: RangeTopics
    view: RangesView

    @property
    def broker(self) -> Broker: ...

    def on_lost_state(self, reason: str) -> None:
        """The data directory is wiped or stale. See `LostState.mark`."""

    def on_tick(self) -> None:
        """Called once per heartbeat interval after the node has joined."""


class ClusterMembership:
    """Joins the cluster, sends this node's heartbeats, and knows which nodes are members and which are live.

    Without `--peers`, the node sends nothing and has no heartbeat timer.

    Args:
        process_id: A random number that identifies this process.

    Attributes:
        group: The metadata Raft group, once this node has joined it.
        is_stopping: Set when the node shuts down or has been removed.

    Raises:
        OSError: The join state cannot be read or written.
        Fatal: An unsafe recovery was interrupted, or the node needs `--peers`.
    """

    def __init__(self, env: Environment, node: LocalNode, process_id: int) -> None:
        peers, disk, scheduler = env.peers, env.disk, env.scheduler
        self.has_peers = bool(peers)
        self.group: Group | None = None
        self.is_stopping = self._is_closed_to_clients = False
        self._node = node
        self.node_id = node.rpc.node_id
        self._scheduler = scheduler
        self._configured_peers = dict(peers)
        self._fatal = env.fatal
        self._ticks = 0
        self._leaders_digest: int | None = None
        self._started_ms = scheduler.monotonic_ms()
        self._fenced_nodes = FencedNodes(disk)
        make_dir_durable(disk, METADATA_DIRECTORY)
        self.join = NodeJoin(
            node.rpc,
            list(peers),
            disk,
            env.new_directory_id,
            awaits_admission=self._awaits_admission,
            on_wiped=node.on_lost_state,
            fatal=env.fatal,
        )
        if not self.join.is_done:
            self._check_is_alone(self.join.bootstrap.founders)
        self.generations = Generations(
            self.node_id,
            node.losses,
            scheduler,
            process_id,
            is_new=not self.join.is_done,
            on_stale=self._on_stale,
        )
        self.directory = PeerDirectory(
            node.rpc,
            peers,
            node.links,
            scheduler,
            recorded=self._recorded_addresses,
            members=self.members,
            announcements=self._announcements,
        )
        self.join.peer_directory = self.directory
        self.directory.hints = self.join.addresses
        node.rpc.on(NodeHeartbeat, self._on_heartbeat)
        node.rpc.on(NodeRemoved, self._on_node_removed)

    # Joining.

    async def wait_until_accepted(self) -> None:
        """Return when this node may take part in the metadata group. Raises OSError.

        A node that seems to be its cluster's only voter would elect itself without a vote request. Its data directory
        may be wiped, or a backup from before the cluster grew. Only a peer can tell, so it first waits for peers.
        """
        if not self.join.bootstrap.founders:
            await self._listen_before_founding()
        elif self._configured_peers and self.join.is_done and self._seems_alone():
            await self._listen_before_leading()
        await self.join.accepted

    def _awaits_admission(self) -> bool:
        """A learner applies older entries before the one that adds it is committed, and a failover can lose that."""
        if not self._node.metadata.replicated.applied_lsn:
            return True
        raft = self.group.raft if self.group is not None else None
        return raft is not None and self.node_id not in raft.memberships.committed(raft.commit)

    async def _listen_before_founding(self) -> None:
        log.info("node %d founds a cluster unless one claims it within %d ms", self.node_id, LISTEN_MS)
        await sleep(self._scheduler, LISTEN_MS)
        # Only a member of a cluster sends heartbeats. It will also say what the cluster knows about this node.
        # No event reports that the heartbeats have stopped.
        while not self.join.is_done and self.directory.recently_seen():
            await sleep(self._scheduler, HEARTBEAT_MS)
        if not self.join.is_done:
            self.join.found_alone()

    async def _listen_before_leading(self) -> None:
        log.info("node %d is the only voter, and listens for other nodes for %d ms", self.node_id, LISTEN_MS)
        await sleep(self._scheduler, LISTEN_MS)
        if silent := self._silent_unknown_peers():
            log.warning(
                "waiting for the nodes %s: they are in --peers but unknown to this data directory, which may be an "
                "older copy. Start them, or remove them from --peers if they have never been members",
                silent,
            )
        # `NodeChanges` covers liveness only once this node has joined, so check at the rate of the heartbeats.
        while self._silent_unknown_peers():
            await sleep(self._scheduler, HEARTBEAT_MS)

    def _silent_unknown_peers(self) -> list[int]:
        known = {self.node_id, *self.join.bootstrap.founders, *self.join.addresses}
        unknown = sorted(self._configured_peers.keys() - known)
        return [node for node in unknown if self.accepts(node) and not self.accepts_raft(node)]

    @property
    def first_members(self) -> Membership:
        """The metadata group's initial configuration."""
        return Membership(frozenset(self.join.bootstrap.founders))

    def _seems_alone(self) -> bool:
        """Whether this node is the only voter according to its own metadata log, and could elect itself."""
        _, members = self._node.metadata.known_members(self.first_members)[-1]
        return members.voters == {self.node_id} and METADATA_GROUP not in self._node.rebuilds.groups

    def _on_stale(self, reason: str) -> None:
        # A rebuild keeps the logs. This copy may have led since it was restored, in terms that others have used too.
        if self._seems_alone():
            raise Fatal(
                f"{reason}. It dates from when this node was the only voter, so it cannot be brought up to date. "
                "Start the node with an empty data directory to rebuild it from its peers"
            )
        self._node.on_lost_state(reason)

    def joined(self, group: Group) -> None:
        """Take the members from the metadata group from now on. Raises `Fatal` if the node needs `--peers`."""
        self._check_is_alone(tuple(group.raft.membership))
        self.group = group

    def _check_is_alone(self, members: Collection[int]) -> None:
        if not self._configured_peers and set(members) != {self.node_id}:
            raise Fatal(f"it belongs to a cluster of the nodes {sorted(members)}; start it with --peers")

    def watch(self, view: MetaStore) -> None:
        """Keep the stored peer addresses up to date with the metadata."""
        view.watch(lambda _: self.join.remember_addresses(self._recorded_addresses()), prefix=keys.NODES)

    # Members and addresses.

    def members(self) -> Collection[int] | None:
        """Return the voters and learners of the metadata group, or None before this node has joined it."""
        return tuple(self.group.raft.membership) if self.group is not None else None

    def voters(self) -> Collection[int]:
        return self.group.raft.membership.voters if self.group is not None else ()

    def controller_id(self) -> int | None:
        return self.group.leader if self.group is not None else None

    def live_nodes(self) -> set[int]:
        """Return this node and the nodes with a recent heartbeat, except those that are stopping."""
        return {self.node_id, *self.directory.recently_seen()} - self.directory.stopped

    def peer_address(self, node: int) -> str:
        """Return HOST:PORT of the node's peer listener, or an empty string if it is unknown."""
        return self.directory.addresses_of([node]).get(node, "")

    def brokers(self) -> list[Broker]:
        """Return the brokers to list in Metadata responses, including this one."""
        return [
            one for one in self.recent_brokers(ADVERTISE_MS) if one.id not in self.directory.closed_to_clients
        ]

    def recent_brokers(self, within_ms: int = REMEMBERED_MS) -> list[Broker]:
        """Return this broker and the members that were up within this time, even if they have stopped since.

        Shortly after the start, members that have sent no heartbeat yet are listed with their recorded addresses.
        """
        members = self.members() or self._configured_peers
        seen = self.directory.recently_seen(within_ms)
        brokers = {node: broker for node, broker in seen.items() if node in members}
        if self._scheduler.monotonic_ms() < self._started_ms + within_ms:
            brokers = self._recorded_brokers(members) | brokers
        brokers[self.node_id] = self._node.broker
        return [brokers[node] for node in sorted(brokers)]

    def _recorded_brokers(self, members: Iterable[int]) -> dict[int, Broker]:
        found = {}
        for node in members:
            record = self._node.metadata.view.get(keys.cluster_node(node))
            host, _, port = record.value["address"].rpartition(":") if record is not None else ("", "", "")
            if record is not None and port:
                found[node] = Broker(node, host.strip("[]"), int(port), record.value["rack"] or None)
        return found

    def _recorded_addresses(self) -> dict[int, str]:
        """Return HOST:PORT of each peer listener in the metadata."""
        return {
            keys.parse_cluster_node(key): record.value["peer"]
            for key, record in self._node.metadata.view.scan(keys.NODES)
            if record.value["peer"]
        }

    # Receiving.

    def accepts(self, peer: int) -> bool:
        """Return False for a node that an unsafe recovery has excluded."""
        return self._fenced_nodes.accepts(peer, self.members)

    def accepts_raft(self, peer: int) -> bool:
        """Like `accepts`, but also False until the peer has had the chance to show that this node is stale.

        A peer that is joining sends no heartbeats, and knows nothing about this node.
        """
        is_checked = self.generations.is_checked_by(peer) or self.directory.is_empty(peer)
        return is_checked and self.accepts(peer)

    def is_removed_candidate(self, number: int, message: Message) -> bool:
        """A removed node may hold a range log with an old membership. See `broker.metadata.moves`."""
        return number != METADATA_GROUP and is_removed(self._node.metadata.view, message.source)

    def _on_node_removed(self, peer: int, message: NodeRemoved) -> None:
        if self.is_stopping or self.group is None or message.index <= self.group.raft.memberships.index:
            return
        self.is_stopping = True
        self._node.leaderships.close()
        self.join.on_removed()

    def _on_heartbeat(self, peer: int, heartbeat: NodeHeartbeat) -> None:
        self.directory.on_heartbeat(peer, heartbeat)
        try:
            has_restarted = self.generations.on_report(peer, heartbeat.generations)
        except (OSError, Fatal) as error:
            self.is_stopping = True
            self._fatal(error)
            return
        if has_restarted and (answer := self._heartbeat()) is not None:
            self._node.rpc.send(peer, answer)

    def receive(self, peer: int, payload: bytes) -> None:
        """Dispatch a typed message, unless its sender is excluded."""
        self._node.rpc.receive(peer, payload, None if self.accepts(peer) else partial(self._screen, peer))

    def _screen(self, peer: int, message: PeerMessage) -> bool:
        return self._fenced_nodes.screen(
            peer, message, self.directory, self._node.rpc, leads=self._leads_metadata()
        )

    # Sending.

    def close_to_clients(self) -> None:
        """Tell the peers to stop sending clients to this node."""
        self._is_closed_to_clients = True
        self.directory.tick()

    def announce_deletion(self) -> None:
        """Send a heartbeat now, so that peers learn of a topic's deletion before a client can reuse its name."""
        if (heartbeat := self._heartbeat()) is not None:
            self.directory.broadcast(heartbeat)

    def _announcements(self) -> list[PeerMessage]:
        """Return the messages that this node sends to all peers in this heartbeat interval."""
        self._ticks += 1
        node = self._node
        # Without a metadata leader, a founder may still be waiting for this node's directory id.
        has_no_leader = self.controller_id() is None
        messages = self.join.announcements(
            repeat_bootstrap=self._ticks % FULL_ANNOUNCEMENT_TICKS == 1 or has_no_leader
        )
        recoveries = node.metadata.view.get(keys.RECOVERIES)
        if recoveries is not None:
            messages.append(KnownRecoveries(tuple(recoveries.value)))
        node.links.tick()
        self.generations.tick()
        if self._ticks % FULL_ANNOUNCEMENT_TICKS == 0:
            node.view.summaries.when_refreshed(self._scheduler, self._share_leaders)
        if (heartbeat := self._heartbeat()) is not None:
            messages.append(heartbeat)
        if self.is_stopping:
            messages.append(NodeStopping())
        if self._ticks % FULL_ANNOUNCEMENT_TICKS == 0 and self._leads_metadata():
            messages.append(PeerAddresses(self.directory.addresses_of(self.members() or ())))
        if self.group is not None:
            node.on_tick()
        return messages

    def _heartbeat(self) -> NodeHeartbeat | None:
        node, broker = self._node, self._node.broker
        if not broker.port or self.join.is_joining:
            return None
        disk_room = self.directory.disk_room[self.node_id] = node.replica_manager.disk_guard.room()
        damaged = frozenset(node.rebuilds.groups).union(one.number for one in node.replica_manager.faulty())
        self.directory.damaged_groups[self.node_id] = damaged
        return NodeHeartbeat(
            broker.host,
            broker.port,
            broker.rack,
            self._leads_metadata(),
            node.replica_manager.has_started and not self.is_stopping,
            dict(broker.other_listeners),
            node.replica_manager.disk_guard.is_full,
            generations=self.generations.report(),
            leaders_digest=self._leaders_digest,
            disk_room=disk_room,
            damaged_groups=tuple(sorted(damaged)),
            deletion_lsn=node.topics.deletion_lsn,
            awaits_metadata=node.rebuilds.awaits_metadata,
            max_replicas=node.replica_manager.max_replicas,
            closed_to_clients=self._is_closed_to_clients,
        )

    def _share_leaders(self) -> None:
        """Send all range leaders to the peers that know different ones. This makes up for lost `LeaderChanges`."""
        summaries = self._node.view.summaries
        self._leaders_digest = summaries.leaders_digest()
        peers = self.directory.with_other_leaders(self._leaders_digest)
        if peers:
            message = AllLeaders(summaries.leaders())
            for peer in peers:
                self._node.rpc.send(peer, message)

    def _leads_metadata(self) -> bool:
        return self.group is not None and self.group.raft.is_leader
