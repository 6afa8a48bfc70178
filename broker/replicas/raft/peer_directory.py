"""The other nodes as this node sees them: their addresses, and their latest heartbeats.

The metadata log defines who is a member. A peer's address comes from `--peers` if it is listed there, and otherwise
from the metadata. Every node sends a `NodeHeartbeat` every `HEARTBEAT_MS`, and counts as down after `SILENT_MS` without
one.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Final, Protocol

from broker.metadata.cluster_view import Broker
from broker.peers.membership import NodeHeartbeat, NodeStopping
from broker.peers.protocol import CODEC
from raftish.core.messages import PeerPayload
from raftish.host.interfaces import Network
from raftish.net.envelope import PeerMessage
from raftish.net.rpc import RpcEndpoint
from storage.io.clock import Periodic, Scheduler
from wire.addresses import join_address, split_address

log = logging.getLogger("sealog")

PEER_MESSAGES: Final = 1
"""The group id in the frames of typed peer messages. No Raft group has it."""
HEARTBEAT_MS: Final = 300
SILENT_MS: Final = 3000
ADVERTISE_MS: Final = 3 * SILENT_MS
"""A silent node stays in Metadata responses for this long, like Kafka's `broker.session.timeout.ms`. Clients abandon
their requests to a broker that is no longer listed, which a short pause does not justify."""
REMEMBERED_MS: Final = 60_000
"""After this time librdkafka has no requests in flight to a silent node, and no longer takes it for a coordinator."""

Address = tuple[str, int]


class Links(Network, Protocol):
    """A `Network` whose set of peers can change, such as `Transport`."""

    def set_peers(self, peers: Mapping[int, Address]) -> None:
        """Keep connections to exactly these peers."""
        ...


def peer_endpoint(node_id: int, network: Network, scheduler: Scheduler, first_call_id: int) -> RpcEndpoint:
    """Create the node's endpoint for the messages of `broker.peers`, on the same streams as its Raft messages."""

    def transmit(peer: int, payload: bytes) -> None:
        network.send(peer, [(PEER_MESSAGES, PeerPayload(node_id, peer, 0, payload))])

    return RpcEndpoint(node_id, scheduler, CODEC, transmit, first_call_id=first_call_id, report=log.warning)


class PeerDirectory:
    """Maintains the connections to peers, sends this node's periodic messages and tracks the heartbeats of others.

    Args:
        configured: The addresses in `--peers`.
        recorded: Returns HOST:PORT of each node, as in the metadata.
        members: Returns the cluster's members, or None while they are unknown.
        announcements: Returns the messages to send to all peers in this interval.
    """

    def __init__(
        self,
        rpc: RpcEndpoint,
        configured: Mapping[int, Address],
        network: Links,
        scheduler: Scheduler,
        *,
        recorded: Callable[[], Mapping[int, str]],
        members: Callable[[], Collection[int] | None],
        announcements: Callable[[], Sequence[PeerMessage]],
    ) -> None:
        self.configured = dict(configured)
        self.extra_addresses: dict[int, str] = {}
        """HOST:PORT of non-members that this node must reach, such as joining and removed nodes."""
        self.fenced: set[int] = set()
        """Nodes that an unsafe recovery excluded. They stay connected only to be sent `NodeRemoved`."""
        self.stopped: set[int] = set()
        """Nodes that sent `NodeStopping` and have not served since. They count as down despite recent heartbeats."""
        self.closed_to_clients: set[int] = set()
        """Nodes whose last heartbeat had `closed_to_clients`."""
        self.max_replicas: dict[int, int | None] = {}
        """By node, from its last heartbeat."""
        self.disk_full: set[int] = set()
        """Nodes whose last heartbeat said that their disk is full."""
        self.disk_room: dict[int, tuple[int, bool]] = {}
        """The last `NodeHeartbeat.disk_room` of each node, including this one."""
        self.damaged_groups: dict[int, frozenset[int]] = {}
        """The last `NodeHeartbeat.damaged_groups` of each node, including this one."""
        self.awaiting_metadata: set[int] = set()
        """Nodes that are empty, or whose last heartbeat had `awaits_metadata`. New ranges avoid them."""
        self.deletion_lsn = 0
        """The highest `NodeHeartbeat.deletion_lsn` of any member."""
        self.hints: Mapping[int, str] = {}
        """Addresses stored by an earlier process, for use until the metadata has been applied."""
        self._rpc = rpc
        self._network = network
        self._scheduler = scheduler
        self._recorded = recorded
        self._members = members
        self._announcements = announcements
        self._heartbeats: dict[int, tuple[Broker, int]] = {}
        """By node: its client address and the time of its last heartbeat."""
        self._leaders_digests: dict[int, int | None] = {}
        self._empty: dict[int, int] = {}
        """The time of each node's last `JoinIntent`."""
        self._periodic = Periodic(scheduler, HEARTBEAT_MS, self.tick) if configured else None
        rpc.on(NodeStopping, lambda peer, _: self.stopped.add(peer))

    def close(self) -> None:
        if self._periodic is not None:
            self._periodic.close()

    # Sending.

    def tick(self) -> None:
        """Update the set of connections and send the announcements."""
        found = {node: self.address(node) for node in self._peers()}
        self._network.set_peers({node: address for node, address in found.items() if address is not None})
        for message in self._announcements():
            self.broadcast(message)

    def broadcast(self, message: PeerMessage) -> None:
        for node in self._recipients():
            self._rpc.send(node, message)

    def with_other_leaders(self, digest: int) -> list[int]:
        """Return the peers whose last heartbeat did not have this `leaders_digest`."""
        return [node for node in self._recipients() if self._leaders_digests.get(node) != digest]

    def _recipients(self) -> list[int]:
        return [node for node in self._peers() if node != self._rpc.node_id and node not in self.fenced]

    def _peers(self) -> list[int]:
        members = self._members()
        return sorted(
            {*(self.configured if members is None else members), *self.extra_addresses, *self.fenced}
        )

    def address(self, node: int) -> Address | None:
        """Return the address of the node's peer listener, or None if it is unknown."""
        if node in self.configured:
            return self.configured[node]
        text = self.extra_addresses.get(node) or self._recorded().get(node) or self.hints.get(node)
        return split_address(text) if text else None

    def addresses_of(self, nodes: Iterable[int]) -> dict[int, str]:
        """Return HOST:PORT of each of these nodes whose address is known."""
        found = {node: self.address(node) for node in nodes}
        return {node: join_address(*at) for node, at in sorted(found.items()) if at is not None}

    # Receiving.

    def on_heartbeat(self, node: int, heartbeat: NodeHeartbeat) -> None:
        if heartbeat.serving:
            self.stopped.discard(node)
        for nodes, applies in (
            (self.closed_to_clients, heartbeat.closed_to_clients),
            (self.disk_full, heartbeat.disk_full),
            (self.awaiting_metadata, heartbeat.awaits_metadata),
        ):
            if applies:
                nodes.add(node)
            else:
                nodes.discard(node)
        if heartbeat.disk_room is not None:
            self.disk_room[node] = heartbeat.disk_room
        broker = Broker(node, heartbeat.host, heartbeat.port, heartbeat.rack, heartbeat.other_listeners)
        self._heartbeats[node] = (broker, self._scheduler.monotonic_ms())
        self._leaders_digests[node] = heartbeat.leaders_digest
        self.max_replicas[node] = heartbeat.max_replicas
        self.damaged_groups[node] = frozenset(heartbeat.damaged_groups)
        self._empty.pop(node, None)
        # The indexes of a fenced node belong to another history.
        if heartbeat.deletion_lsn > self.deletion_lsn and node in (self._members() or ()):
            self.deletion_lsn = heartbeat.deletion_lsn

    def mark_empty(self, node: int) -> None:
        self.awaiting_metadata.add(node)
        self._empty[node] = self._scheduler.monotonic_ms()

    def is_empty(self, node: int) -> bool:
        """Return whether `node` has recently sent a `JoinIntent`."""
        return self._empty.get(node, -SILENT_MS) > self._scheduler.monotonic_ms() - SILENT_MS

    def recently_seen(self, within_ms: int = SILENT_MS) -> dict[int, Broker]:
        """Return the nodes with a heartbeat in the last `within_ms`, whether or not they are members."""
        since_ms = self._scheduler.monotonic_ms() - within_ms
        return {node: broker for node, (broker, seen_ms) in self._heartbeats.items() if seen_ms >= since_ms}

    def broker(self, node: int) -> Broker | None:
        """Return the node's client address from its last heartbeat, however old."""
        found = self._heartbeats.get(node)
        return found[0] if found is not None else None
