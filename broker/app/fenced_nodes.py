"""What an unsafe recovery left in a node's folder, and what the node does about the nodes that it went on without.

    RECOVERING       a recovery was begun and has not ended: no start takes the folder
    RECOVERED        what was done, a line for each time
    raft/cut-off     the nodes that are out, and the number of each recovery, made by chance

Those nodes have votes in the groups of before, in which this node is a member by what they have: a majority of them
could lead those groups, and what they sent would take this node's log away. So nothing of theirs is heard but that they
are there, and they are told that they are out, whoever leads. There may be more of them than this node knows. So it
hears who is a member by the metadata that it has, and otherwise who knows of the recovery: its number is in the
metadata (`keys.RECOVERIES`), and nodes of which that is so say it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from typing import Final

import msgpack
import msgspec

from broker.metadata.fatal import Fatal
from broker.peers.membership import BootstrapState, JoinIntent, KnownRecoveries, NodeHeartbeat, NodeRemoved
from broker.replicas.raft.peer_directory import PeerDirectory
from raftish.net.envelope import PeerMessage
from raftish.net.rpc import RpcEndpoint
from storage.io.disk import Disk

log = logging.getLogger("sealog")

RECOVERING: Final = "RECOVERING"
RECOVERED: Final = "RECOVERED"
FENCED_FILE: Final = "raft/cut-off"
FOREVER: Final = (1 << 63) - 1
"""In "gone", in place of the entry as of which a node is no member: whatever it knows, it is out."""


class FencedNodes:
    """The nodes that are out, at a start. Raises `Fatal`, OSError."""

    def __init__(self, disk: Disk) -> None:
        if disk.exists(RECOVERING):
            raise Fatal(
                "a recovery without a majority was begun here and cut short: run `sealog cluster recover-unsafe` again"
            )
        for line in history(disk):
            log.warning("this folder was recovered without a majority: %s", line)
        self.nodes, self._recoveries = known(disk)
        self._recovered_nodes: set[int] = set()
        """Nodes that know of a recovery."""

    def accepts(self, node: int, members: Callable[[], Collection[int] | None]) -> bool:
        """Whether what it says counts. `members`: of the metadata's group, as this node has them."""
        if not self._recoveries:
            return True
        return node not in self.nodes and (node in (members() or ()) or node in self._recovered_nodes)

    def screen(
        self, node: int, message: PeerMessage, peer_directory: PeerDirectory, rpc: RpcEndpoint, *, leads: bool
    ) -> bool:
        """Inspect a message from a node that `accepts` rejects, and return whether to dispatch it anyway.

        Args:
            leads: This node leads the metadata group, so it knows all members.
        """
        is_fenced = node in self.nodes
        if not is_fenced and isinstance(message, JoinIntent | BootstrapState):
            return True
        if (
            not is_fenced
            and isinstance(message, KnownRecoveries)
            and self._recoveries & set(message.recovery_ids)
        ):
            self._recovered_nodes.add(node)
        elif isinstance(message, NodeHeartbeat) and (leads or is_fenced):
            peer_directory.on_heartbeat(
                node, msgspec.structs.replace(message, leads_metadata=False, serving=False)
            )
            peer_directory.fenced.add(node)
            rpc.send(node, NodeRemoved(FOREVER))
        return False


def known(disk: Disk) -> tuple[frozenset[int], frozenset[int]]:
    """The nodes that are out; the numbers of the recoveries."""
    if not disk.exists(FENCED_FILE):
        return frozenset(), frozenset()
    nodes, recoveries = msgpack.unpackb(_content(disk, FENCED_FILE))
    return frozenset(nodes), frozenset(recoveries)


def history(disk: Disk) -> list[str]:
    """What was ever done with this folder."""
    return _content(disk, RECOVERED).decode("utf-8", "replace").splitlines() if disk.exists(RECOVERED) else []


def begin(disk: Disk) -> None:
    """Durably. Raises OSError."""
    if not disk.exists(RECOVERING):
        disk.open(RECOVERING, create=True).close()
    disk.flush_dir("")


def record_fenced_nodes(disk: Disk, nodes: Collection[int], recovery: int) -> None:
    """Durably, besides what was noted before. Raises OSError."""
    before, recoveries = known(disk)
    _replace(disk, FENCED_FILE, msgpack.packb([sorted(before.union(nodes)), sorted({*recoveries, recovery})]))


def end(disk: Disk, line: str) -> None:
    """All is done, durably. Raises OSError."""
    _replace(disk, RECOVERED, "".join(f"{one}\n" for one in (*history(disk), line)).encode())
    disk.remove(RECOVERING)
    disk.flush_dir("")


def _content(disk: Disk, path: str) -> bytes:
    file = disk.open_readonly(path)
    try:
        return file.pread(file.size(), 0)
    finally:
        file.close()


def _replace(disk: Disk, path: str, data: bytes) -> None:
    new = path + ".new"
    if disk.exists(new):
        disk.remove(new)
    file = disk.open(new, create=True)
    file.pwritev([data], 0)
    file.flush()
    file.close()
    disk.rename(new, path)
    disk.flush_dir(path.rpartition("/")[0])
