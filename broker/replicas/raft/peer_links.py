"""Makes each link to a peer either work completely or fail completely. See docs/raft.md, "Partial failures".

Raft replaces a leader that is silent, but not one whose heartbeats arrive while its appends do not. The commit protocol
also needs any two leaders to reach each other. Nothing here affects safety: it only drops, repeats and delays messages.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from broker.monitoring.problems import Finding, Kind
from broker.peers.links import LinkReport, Routed, StreamedBeats
from broker.peers.protocol import CODEC
from broker.replicas.raft.peer_directory import (
    HEARTBEAT_MS,
    PEER_MESSAGES,
    SILENT_MS,
    Address,
    Links,
    peer_endpoint,
)
from raftish.core.config import Config
from raftish.core.messages import Heartbeat, HeartbeatResponse, Message, PeerPayload
from raftish.net.codec import BadMessage, Frames, decode, encode
from raftish.net.datagram import Beat
from raftish.net.envelope import PeerMessage
from storage.io.clock import Scheduler
from storage.io.stall_detector import StallDetector

log = logging.getLogger("sealog")

MIN_SILENT_TICKS: Final = 4
MIN_ROUTED_TICKS: Final = 3
"""A route is reported after this many ticks. A node that has stopped stays in the others' reports for up to two."""
MISSED_HEARTBEATS: Final = 2
"""After this many heartbeat intervals without a datagram, the stream takes over, well before an election starts."""


class Receiver(Protocol):
    """Gets what arrives from peers, by whichever route."""

    def on_message(self, number: int, message: Message) -> None: ...

    def on_beats(self, peer: int, incarnation: int, beats: Sequence[Beat]) -> None: ...


@dataclass(slots=True)
class _Link:
    silent_ticks: int = 0
    """Ticks since the last message on the peer's stream. Unlike time, they do not pass while this process is paused."""
    routed_ticks: int = 0
    """For how many ticks the peer has had a route through another node."""
    report: LinkReport | None = None
    datagram_ms: float = -math.inf
    """When the peer's last datagram arrived."""
    expects_datagram_ms: float = math.inf
    """When this node first sent a datagram after that."""
    streams_beats_until_ms: float = -math.inf
    """Until when the peer wants heartbeats on the stream."""
    streamed_beats_ms: float = -math.inf
    """When the peer last sent heartbeats on the stream."""


class PeerLinks:
    """The `Links` of a node, on top of those of its transport.

    Attributes:
        rpc: The node's endpoint for typed messages.
    """

    def __init__(
        self,
        node_id: int,
        transport: Links,
        scheduler: Scheduler,
        config: Config,
        disk: StallDetector,
        receiver: Receiver,
        first_call_id: int,
    ) -> None:
        self._node_id = node_id
        self._transport = transport
        self._now_ms = scheduler.monotonic_ms
        self._config = config
        self._disk = disk
        self._receiver = receiver
        self._max_silent_ticks = max(MIN_SILENT_TICKS, 2 * config.election_timeout_ms / HEARTBEAT_MS)
        self._links: dict[int, _Link] = {}
        self._routes: dict[int, int] = {}
        """For each peer without a direct link: the node that forwards to it, if there is one."""
        self._is_muted = False
        self.rpc = peer_endpoint(node_id, self, scheduler, first_call_id)
        self.rpc.on(LinkReport, self._on_report)
        self.rpc.on(Routed, self._on_routed)
        self.rpc.on(StreamedBeats, self._on_streamed_beats)

    def set_peers(self, peers: Mapping[int, Address]) -> None:
        self._transport.set_peers(peers)
        self._links = {peer: self._links.get(peer) or _Link() for peer in peers if peer != self._node_id}

    def tick(self) -> None:
        """Check the disk, choose the routes, and send each peer a `LinkReport`. Call it every `HEARTBEAT_MS`."""
        self._is_muted = self._disk.is_stalled()
        silent, broken, usable = [], [], {}
        for peer, link in self._links.items():
            link.silent_ticks += 1
            if self._is_silent(link):
                link.report = None
                silent.append(peer)
            elif link.report is not None and self._node_id in link.report.silent:
                broken.append(peer)
            elif link.report is not None and not self._is_muted:
                usable[peer] = link.report.usable
        self._routes = {peer: via for peer in silent + broken for via in usable if peer in usable[via]}
        report = LinkReport(tuple(silent), tuple(usable), self._is_muted)
        for peer, link in self._links.items():
            link.routed_ticks = link.routed_ticks + 1 if peer in self._routes else 0
            self._send_directly(peer, report)

    def _is_silent(self, link: _Link) -> bool:
        return link.silent_ticks > self._max_silent_ticks

    def next_hop(self, peer: int) -> int:
        """Return the node that forwards to `peer`, or `peer` itself if none does."""
        return self._routes.get(peer, peer)

    # Sending.

    def send(self, peer: int, messages: Sequence[tuple[int, Message]]) -> None:
        if peer in self._routes:
            self._send_directly(self._routes[peer], Routed(peer, encode(messages)))
        elif not self._is_muted:
            self._transport.send(peer, messages)

    def send_beats(self, peer: int, incarnation: int, beats: Sequence[Beat]) -> None:
        link = self._links.get(peer)
        if link is None or self._is_muted:
            return
        self._transport.send_beats(peer, incarnation, beats)
        now_ms = self._now_ms()
        link.expects_datagram_ms = min(link.expects_datagram_ms, now_ms)
        is_missing = now_ms - link.expects_datagram_ms >= MISSED_HEARTBEATS * self._config.heartbeat_ms
        is_wanted = is_missing or now_ms < link.streams_beats_until_ms
        if peer in self._routes or (is_wanted and not self._is_silent(link)):
            self.rpc.send(peer, StreamedBeats(incarnation, encode(beats), is_missing))

    def _send_directly(self, peer: int, message: PeerMessage) -> None:
        self._transport.send(
            peer, [(PEER_MESSAGES, PeerPayload(self._node_id, peer, 0, CODEC.encode(message)))]
        )

    # Receiving.

    def received(self, number: int, message: Message) -> None:
        """Take a message from its sender's own stream."""
        if message.source in self._links:
            self._links[message.source].silent_ticks = 0
        if not self._is_muted:
            self._receiver.on_message(number, message)

    def received_beats(self, peer: int, incarnation: int, beats: Sequence[Beat]) -> None:
        """Take a datagram. It is no sign of life while its sender's stream is silent."""
        link = self._links.get(peer) or _Link()
        link.datagram_ms, link.expects_datagram_ms = self._now_ms(), math.inf
        if not (self._is_muted or self._is_silent(link)):
            self._receiver.on_beats(peer, incarnation, beats)

    def _on_report(self, peer: int, report: LinkReport) -> None:
        if peer in self._links:
            self._links[peer].report = report

    def _on_routed(self, peer: int, routed: Routed) -> None:
        if routed.target != self._node_id:
            self._send_directly(routed.target, routed)
            return
        for number, message in _unpack(peer, routed.frames):
            self._receiver.on_message(number, message)

    def _on_streamed_beats(self, peer: int, streamed: StreamedBeats) -> None:
        if (link := self._links.get(peer)) is not None:
            link.streamed_beats_ms = self._now_ms()
            if streamed.misses_datagrams:
                link.streams_beats_until_ms = link.streamed_beats_ms + self._config.election_timeout_ms
        beats = [
            (number, beat)
            for number, beat in _unpack(peer, streamed.frames)
            if isinstance(beat, Heartbeat | HeartbeatResponse) and beat.source == peer
        ]
        self._receiver.on_beats(peer, streamed.incarnation, beats)

    # Reporting.

    def findings(self) -> Iterator[Finding]:
        """Yield the stalled disks and the degraded links that this node knows of."""
        stalled = [peer for peer, link in self._links.items() if link.report and link.report.is_disk_stalled]
        for node in [self._node_id] if self._disk.is_stalled() else stalled:
            message = f"the disk of node {node} has not finished an operation within disk_stall_timeout_ms"
            yield Finding(Kind.DISK_STALLED, f"node {node}", message)
        for peer, link in self._links.items():
            if (fault := self._describe_fault(peer, link)) is not None:
                subject = f"node {self._node_id} and node {peer}"
                yield Finding(Kind.PEER_LINK_DEGRADED, subject, f"node {self._node_id} {fault}")

    def _describe_fault(self, peer: int, link: _Link) -> str | None:
        recently_ms = self._now_ms() - self._config.election_timeout_ms
        if link.routed_ticks >= MIN_ROUTED_TICKS:
            return f"reaches node {peer} only through node {self._routes[peer]}"
        if self._is_silent(link) and link.datagram_ms > recently_ms:
            return f"receives UDP from node {peer}, but nothing over TCP"
        if link.streamed_beats_ms > max(recently_ms, link.expects_datagram_ms + SILENT_MS):
            return f"receives no UDP from node {peer}, so their heartbeats use TCP"
        return None


def _unpack(peer: int, frames: bytes) -> list[tuple[int, Message]]:
    try:
        return [message for frame in Frames().feed(frames) for message in decode(frame)]
    except BadMessage as error:
        log.warning("dropped a message from node %d: %s", peer, error)
        return []
