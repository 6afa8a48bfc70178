"""Network links between simulated nodes, with message loss, delays and partitions."""

from __future__ import annotations

from raftish.core.config import Config
from raftish.net.codec import decode, encode

RAFT = Config(election_timeout_ms=200, heartbeat_ms=30, retry_ms=100)


class Link:
    """The network interface of one node."""

    def __init__(self, cluster, node, life):
        self.cluster = cluster
        self.node = node
        self.life = life
        self.peers: set[int] = set()

    def set_peers(self, peers):
        self.peers = set(peers)

    def send(self, peer, messages):
        for group, message in messages:
            if self.cluster.lost(self.node, group, message):
                continue
            self._pass(peer, "received", *decode(encode([(group, message)])[4:])[0])

    def send_beats(self, peer, incarnation, beats):
        self._pass(peer, "received_beats", self.node, incarnation, beats)

    def _pass(self, peer, what, *args):
        cluster = self.cluster
        if (
            self.life.is_over
            or peer not in self.peers
            or (self.node, peer) in cluster.cut
            or cluster.rng.random() < cluster.loss
        ):
            return
        cluster.scheduler.call_later(cluster.link_delay_ms(), self._arrive, peer, what, args)

    def _arrive(self, peer, what, args):
        member = self.cluster.members.get(peer)
        if member is not None and (self.node, peer) not in self.cluster.cut:
            getattr(member, what)(*args)


def nothing_is_lost(node, group, message):
    """Drop no message. The default for `SimRanges.lost`, which decides whether to drop a message."""
    return False


class RelayedTo:
    """A session transport that passes one response to `done`, or None if the session closes first."""

    def __init__(self, new_session, frame, done):
        self.done = done
        self.session = new_session(self)
        self.session.received(frame)

    def write(self, buffers):
        self._tell(b"".join(bytes(buffer) for buffer in buffers))

    def close(self):
        self._tell(None)

    def set_reading(self, reading):
        pass

    def _tell(self, answer):
        done, self.done = self.done, lambda _: None
        done(answer)
