"""The rules for founding a cluster, and for detecting a node that has lost its data directory. No I/O.

A node with an empty disk must not vote under the id of a node that had data, because entries which that node
acknowledged may be gone. So every data directory gets a random id before its node sends anything.

The founders exchange and store all their directory ids before any of them takes part in Raft. For a node that is added
later, the controller records the id before it makes the node a member. A node that learns that the cluster knows it
under another directory id takes that id over and is rebuilt, if it has no data of its own. Otherwise it must stop.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import msgpack

from broker.peers.membership import BootstrapState


class DataDirectoryLost(Exception):
    """The cluster knows this node under another directory id."""


class ClusterBootstrap:
    """What one node knows about the founding of its cluster.

    Attributes:
        founders: The initial voters. They come from `--peers`, or from the `JoinOffer` on a node that is added later.
            Empty while a node with only itself in `--peers` waits to see whether a cluster knows it.
        directory_ids: By node id, for this node and for the founders that it has heard from.
    """

    def __init__(self, node_id: int, founders: Collection[int], directory_ids: Mapping[int, int]) -> None:
        assert node_id in directory_ids
        self.node_id = node_id
        self.founders = tuple(sorted(founders))
        self.directory_ids = dict(directory_ids)

    @property
    def is_done(self) -> bool:
        return bool(self.founders) and set(self.directory_ids) >= set(self.founders)

    @property
    def is_founder(self) -> bool:
        return self.node_id in self.founders

    def state(self) -> BootstrapState:
        return BootstrapState(self.founders, self.directory_ids)

    def apply_state(self, source: int, founders: Collection[int], directory_ids: Mapping[int, int]) -> bool:
        """Apply a `BootstrapState` from node `source`. Return whether the state changed; the caller must then store it.

        Raises:
            DataDirectoryLost: The sender knows this node under another directory id.
        """
        own = directory_ids.get(self.node_id)
        if own is not None and own != self.directory_ids[self.node_id]:
            raise DataDirectoryLost(f"node {source} knows node {self.node_id} with another data directory")
        if (
            tuple(sorted(founders)) != self.founders
            or source not in directory_ids
            or source not in self.founders
        ):
            return False
        if self.directory_ids.get(source) == directory_ids[source]:
            return False
        if self.is_done:
            return False  # the sender lost its directory, and learns that from this node's state
        self.directory_ids[source] = directory_ids[source]
        return True

    def apply_offer(
        self, source: int, founders: Collection[int], directory_ids: Mapping[int, int], directory_id: int
    ) -> bool:
        """Apply a `JoinOffer` that names this node's `directory_id`. Return whether the state changed.

        Raises:
            DataDirectoryLost: `directory_id` is not the id of this node's data directory.
        """
        if directory_id != self.directory_ids[self.node_id]:
            raise DataDirectoryLost(f"node {source} knows node {self.node_id} with another data directory")
        if self.is_done or self.node_id in founders:
            return False
        self.founders = tuple(sorted(founders))
        self.directory_ids = {**directory_ids, self.node_id: directory_id}
        return True

    def take_over(self, founders: Collection[int], directory_ids: Mapping[int, int]) -> None:
        """Replace the state with the cluster's. `directory_ids` includes this node's lost data directory."""
        assert self.node_id in directory_ids
        self.founders = tuple(sorted(founders))
        self.directory_ids = dict(directory_ids)

    def packed(self) -> bytes:
        packed: bytes = msgpack.packb([list(self.founders), self.directory_ids])
        return packed

    @classmethod
    def unpacked(cls, node_id: int, data: bytes) -> ClusterBootstrap:
        """Parse the output of `packed`. Raises ValueError."""
        founders, directory_ids = msgpack.unpackb(data, strict_map_key=False)
        return cls(node_id, founders, directory_ids)
