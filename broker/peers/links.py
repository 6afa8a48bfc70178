"""Messages that detect and bypass broken links. Tags 150 to 159. See `broker.replicas.raft.peer_links`."""

from __future__ import annotations

from broker.peers.fields import NonNegative
from raftish.net.envelope import PeerMessage


class LinkReport(PeerMessage, frozen=True, tag=150):
    """Every node to all others, periodically, and never through a third node."""

    silent: tuple[int, ...]
    """The nodes from which the sender receives nothing over TCP."""
    usable: tuple[int, ...]
    """The nodes to which the sender can forward, because their streams work in both directions."""
    is_disk_stalled: bool
    """The sender sends and accepts no other message until its disk works again."""


class Routed(PeerMessage, frozen=True, tag=151):
    """Messages for `target`, encoded as on a stream. Any other receiver forwards them over its direct link."""

    target: NonNegative
    frames: bytes


class StreamedBeats(PeerMessage, frozen=True, tag=152):
    """A copy of a heartbeat datagram, with its heartbeats encoded as on a stream."""

    incarnation: int
    frames: bytes
    misses_datagrams: bool
    """The receiver's datagrams do not reach the sender, so the receiver should send such copies too."""
