"""The nodes around this one: where they are reached, which were heard, and what they said of themselves.

Who belongs to the cluster is in its log; where a node is reached is in `--peers` if it is named there, and else in the
log as well. Every node says every `HEARTBEAT_MS` where clients reach it, over the streams between nodes; who was
not heard for `SILENT_MS` counts as away.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Final, Protocol

from broker.config.broker_config import parse_address
from broker.metadata.cluster_view import Broker
from broker.peers.membership import NodeHeartbeat, NodeStopping
from broker.peers.protocol import CODEC
from raftish.core.messages import PeerPayload
from raftish.host.host import Network
from raftish.net.envelope import PeerMessage
from raftish.net.rpc import RpcEndpoint
from storage.io.clock import Periodic, Scheduler

log = logging.getLogger("sealog")

PEER_MESSAGES: Final = 1
"""The group id in the frames of typed peer messages. No Raft group has it."""
HEARTBEAT_MS: Final = 300
SILENT_MS: Final = 3000
ADVERTISE_MS: Final = 60_000
"""Who was not heard for so long is not named to clients any more. librdkafka throws a node away that metadata do not
name, and by a race sends what comes next, elsewhere, before what it had under way to that node; it then gives other
batches in doubt a new epoch, and they are in the log twice. By its default, `socket.timeout.ms`, nothing is under way
after that time."""

Address = tuple[str, int]


class Links(Network, Protocol):
    """`raftish.net.transport.Transport` is one."""

    def set_peers(self, peers: Mapping[int, Address]) -> None:
        """Be connected to these and to nobody else."""
        ...


def peer_endpoint(node_id: int, network: Network, scheduler: Scheduler, first_call_id: int) -> RpcEndpoint:
    """Create the node's endpoint for the messages of `broker.peers`, on the same streams as its Raft messages."""

    def transmit(peer: int, payload: bytes) -> None:
        network.send(peer, [(PEER_MESSAGES, PeerPayload(node_id, peer, 0, payload))])

    return RpcEndpoint(node_id, scheduler, CODEC, transmit, first_call_id=first_call_id, report=log.warning)


class PeerDirectory:
    """`configured` is `--peers`; `recorded` what the log says of where nodes are, HOST:PORT; `members` who belongs
    here, None where that is not known; `words` are the notes that this node says of itself."""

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
        """Nodes that are to come, or have gone, with which the leader speaks all the same: HOST:PORT."""
        self.fenced: set[int] = set()
        """Nodes that are out and are spoken with, by whoever hears them, where it is known how to reach them."""
        self.stopped: set[int] = set()
        """Nodes that said that they stop, and not yet that they serve again: away, however lately they were heard."""
        self.hints: Mapping[int, str] = {}
        """From a log that is not applied yet: without them nobody might be found with whom to go on."""
        self._rpc = rpc
        self._network = network
        self._scheduler = scheduler
        self._recorded = recorded
        self._members = members
        self._announcements = announcements
        self._heartbeats: dict[int, tuple[Broker, int, bool]] = {}
        """Of each node: where clients reach it, when that was heard, whether it leads."""
        self._empty: dict[int, int] = {}
        """When a node said that it has nothing yet."""
        self._periodic = Periodic(scheduler, HEARTBEAT_MS, self.tick)
        rpc.on(NodeHeartbeat, self.on_heartbeat)
        rpc.on(NodeStopping, lambda peer, _: self.stopped.add(peer))

    def close(self) -> None:
        self._periodic.close()

    # Saying.

    def tick(self) -> None:
        """Be connected to whom that is due, and say who this is."""
        wanted = self._peers()
        found = {node: self.address(node) for node in wanted}
        self._network.set_peers({node: address for node, address in found.items() if address is not None})
        for message in self._announcements():
            for node in wanted:
                if node != self._rpc.node_id and node not in self.fenced:
                    self._rpc.send(node, message)

    def _peers(self) -> list[int]:
        members = self._members()
        return sorted(
            {*(self.configured if members is None else members), *self.extra_addresses, *self.fenced}
        )

    def address(self, node: int) -> Address | None:
        """Where the other nodes reach it; None where that is not known."""
        if node in self.configured:
            return self.configured[node]
        text = self.extra_addresses.get(node) or self._recorded().get(node) or self.hints.get(node)
        return parse_address(text) if text else None

    def addresses_of(self, nodes: Iterable[int]) -> dict[int, str]:
        """HOST:PORT of those of which it is known."""
        found = {node: self.address(node) for node in nodes}
        return {node: f"{at[0]}:{at[1]}" for node, at in sorted(found.items()) if at is not None}

    # Hearing.

    def on_heartbeat(self, node: int, heartbeat: NodeHeartbeat) -> None:
        if heartbeat.serving:
            self.stopped.discard(node)
        broker = Broker(node, heartbeat.host, heartbeat.port, heartbeat.rack)
        self._heartbeats[node] = (broker, self._scheduler.monotonic_ms(), heartbeat.leads_metadata)
        self._empty.pop(node, None)

    def mark_empty(self, node: int) -> None:
        self._empty[node] = self._scheduler.monotonic_ms()

    def is_empty(self, node: int) -> bool:
        """Whether it said so lately."""
        return self._empty.get(node, -SILENT_MS) > self._scheduler.monotonic_ms() - SILENT_MS

    def recently_seen(self, within_ms: int = SILENT_MS) -> dict[int, Broker]:
        """All that were heard lately, members or not."""
        since_ms = self._scheduler.monotonic_ms() - within_ms
        return {
            node: broker for node, (broker, seen_ms, _) in self._heartbeats.items() if seen_ms >= since_ms
        }

    def broker(self, node: int) -> Broker | None:
        """As it was last heard, however long ago."""
        found = self._heartbeats.get(node)
        return found[0] if found is not None else None

    def leader(self) -> int | None:
        """Who said last that it leads."""
        leading = [(seen_ms, node) for node, (_, seen_ms, leads) in self._heartbeats.items() if leads]
        return max(leading)[1] if leading else None
