"""Tracks which other nodes are alive, from their node heartbeats. See docs/raft.md, "Quiescence"."""

from __future__ import annotations


class NodeLiveness:
    """The latest node heartbeat of each peer. All Raft groups of a node share one instance.

    The driver calls `Raft.node_restarted` on every group if `has_restarted` is true, before it calls
    `on_heartbeat`, and `Raft.node_lost` for each node that `expire` returns.

    Args:
        timeout_ms: A node is unreachable after this long without a heartbeat.
    """

    def __init__(self, timeout_ms: float) -> None:
        self.last_contact_ms: dict[int, float] = {}
        """The time of each node's last heartbeat."""
        self._timeout_ms = timeout_ms
        self._incarnations: dict[int, int] = {}
        """The process incarnation of each reachable node."""

    def is_reachable(self, node: int) -> bool:
        return node in self._incarnations

    def has_restarted(self, node: int, incarnation: int) -> bool:
        """Whether a reachable node now sends another incarnation.

        Incarnations are not ordered. A delayed heartbeat of an earlier process counts as a restart, and so does the
        next current one, which undoes whatever the delayed one caused.
        """
        return self._incarnations.get(node, incarnation) != incarnation

    def on_heartbeat(self, node: int, incarnation: int, now_ms: float) -> None:
        self._incarnations[node] = incarnation
        self.last_contact_ms[node] = now_ms

    def silent_nodes(self, at_ms: float) -> list[int]:
        """Return the reachable nodes whose last heartbeat is older than the timeout at `at_ms`."""
        return [node for node in self._incarnations if at_ms - self.last_contact_ms[node] >= self._timeout_ms]

    def expire(self, now_ms: float) -> list[int]:
        """Mark the nodes that have been silent for the timeout as unreachable, and return them."""
        lost = self.silent_nodes(now_ms)
        for node in lost:
            del self._incarnations[node]
        return lost
