"""The network of a node that runs without `--peers`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftish.core.messages import Message
    from raftish.net.datagram import Beat


class NoPeers:
    """Implements `Links` and `Relay` when there is no other node to reach."""

    def set_peers(self, peers: Mapping[int, tuple[str, int]]) -> None:
        """Open no connection."""

    def send(self, peer: int, messages: Sequence[tuple[int, Message]]) -> None:
        """Drop the messages, as for any unreachable node."""

    def send_beats(self, peer: int, incarnation: int, beats: Sequence[Beat]) -> None:
        """Drop the heartbeats."""

    def ask(self, frame: bytes, done: Callable[[bytes | None], None]) -> None:
        """Report that no other node is the controller."""
        done(None)
