"""How the nodes of a new cluster begin together, and how a node that has lost its folder is told from a new one.

    ALONE -> FOUNDED        each node makes a number by chance before it says anything, and keeps it
          -> ARRIVED        it was added to a cluster that is there, and that has its number on record

A node that has nothing must not vote as one that had: what it once acknowledged may be gone. So the first nodes all
hear each other's numbers before any of them begins, and keep them: nodes that are there tell a newcomer the number that
they know of it. Is it the newcomer's own, then it is one of the first and promised nothing yet; another one, then its
folder is gone. So it is with one that comes later: the cluster notes its number before it makes it a member.
Guarantee: nobody has a vote whose folder is not the one it began with. Pure.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import msgpack

from broker.peers.membership import BootstrapState


class DataDirectoryLost(Exception):
    """The cluster knows this node, with another folder."""


LOST = (
    "a node whose folder was lost cannot come back: remove it (sealog cluster remove) and add a new one with another "
    "number"
)


class ClusterBootstrap:
    """`founders` are the nodes of `--peers`, this one too; of a node that came later those that founded the cluster.
    `directory_ids` of them, as far as they are known, and of this one."""

    def __init__(self, node_id: int, founders: Collection[int], directory_ids: Mapping[int, int]) -> None:
        assert node_id in directory_ids
        self.node_id = node_id
        self.founders = tuple(sorted(founders))
        self.directory_ids = dict(directory_ids)

    @property
    def is_done(self) -> bool:
        return set(self.directory_ids) >= set(self.founders)

    @property
    def is_founder(self) -> bool:
        """Whether this node is one of the first."""
        return self.node_id in self.founders

    def state(self) -> BootstrapState:
        return BootstrapState(self.founders, self.directory_ids)

    def apply_state(self, source: int, founders: Collection[int], directory_ids: Mapping[int, int]) -> bool:
        """What `words` gave at another node. Whether something new is known; who founds has it durable first.

        Raises DataDirectoryLost.
        """
        own = directory_ids.get(self.node_id)
        if own is not None and own != self.directory_ids[self.node_id]:
            raise DataDirectoryLost(f"node {source} knows node {self.node_id} with another folder: {LOST}")
        if (
            tuple(sorted(founders)) != self.founders
            or source not in directory_ids
            or source not in self.founders
        ):
            return False
        if self.directory_ids.get(source) == directory_ids[source]:
            return False
        if self.is_done:
            return False  # that node will hear of its own loss
        self.directory_ids[source] = directory_ids[source]
        return True

    def apply_offer(
        self, source: int, founders: Collection[int], directory_ids: Mapping[int, int], directory_id: int
    ) -> bool:
        """The cluster that these founded takes this node in, and knows it by `directory_id`. Whether that is news.

        Raises DataDirectoryLost.
        """
        if directory_id != self.directory_ids[self.node_id]:
            raise DataDirectoryLost(f"node {source} knows node {self.node_id} with another folder: {LOST}")
        if self.is_done or self.node_id in founders:
            return False
        self.founders = tuple(sorted(founders))
        self.directory_ids = {**directory_ids, self.node_id: directory_id}
        return True

    def packed(self) -> bytes:
        packed: bytes = msgpack.packb([list(self.founders), self.directory_ids])
        return packed

    @classmethod
    def unpacked(cls, node_id: int, data: bytes) -> ClusterBootstrap:
        """Raises ValueError."""
        founders, directory_ids = msgpack.unpackb(data, strict_map_key=False)
        return cls(node_id, founders, directory_ids)
