"""Keeps out the nodes that an unsafe recovery excluded, and manages the files that the recovery leaves behind.

    RECOVERING      a recovery is incomplete; the node refuses to start
    RECOVERED       one line for each completed recovery
    raft/cut-off    the excluded nodes, and the random id of each recovery

The excluded nodes still have the old Raft memberships, which include this node. A majority of them could elect a leader
and truncate this node's log. So this node accepts only their heartbeats, and answers with `NodeRemoved`.

The recovery may not have known all old members. After a recovery, this node therefore accepts only current members of
the metadata group, and nodes whose `KnownRecoveries` message includes one of its recovery ids.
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
from storage.io.small_files import read_file, replace_file

log = logging.getLogger("sealog")

RECOVERING: Final = "RECOVERING"
RECOVERED: Final = "RECOVERED"
FENCED_FILE: Final = "raft/cut-off"
FOREVER: Final = (1 << 63) - 1
"""An index for `NodeRemoved` that is higher than any in the receiver's log."""


class FencedNodes:
    """The nodes that unsafe recoveries have excluded, as stored in the data directory.

    Raises:
        Fatal: A recovery was interrupted.
        OSError: The files cannot be read.
    """

    def __init__(self, disk: Disk) -> None:
        if disk.exists(RECOVERING):
            raise Fatal(
                "an unsafe recovery of this data directory was interrupted: run `sealog cluster recover-unsafe` again"
            )
        for line in history(disk):
            log.warning("this data directory was recovered without a majority: %s", line)
        self.nodes, self._recoveries = known(disk)
        self._recovered_nodes: set[int] = set()
        """The nodes whose metadata includes one of this node's recoveries."""

    def accepts(self, node: int, members: Callable[[], Collection[int] | None]) -> bool:
        """Return whether to accept messages from `node`. `members` returns the metadata group's current members."""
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
    """Return the excluded nodes and the ids of the recoveries."""
    data = read_file(disk, FENCED_FILE)
    nodes, recoveries = msgpack.unpackb(data) if data is not None else ((), ())
    return frozenset(nodes), frozenset(recoveries)


def history(disk: Disk) -> list[str]:
    """Return one line for each recovery of this data directory."""
    return (read_file(disk, RECOVERED) or b"").decode("utf-8", "replace").splitlines()


def begin(disk: Disk) -> None:
    """Durably mark a recovery as in progress. Raises OSError."""
    if not disk.exists(RECOVERING):
        disk.open(RECOVERING, create=True).close()
    disk.flush_dir("")


def record_fenced_nodes(disk: Disk, nodes: Collection[int], recovery: int) -> None:
    """Durably add these nodes and this recovery id to the stored ones. Raises OSError."""
    before, recoveries = known(disk)
    data = msgpack.packb([sorted(before.union(nodes)), sorted({*recoveries, recovery})])
    replace_file(disk, FENCED_FILE, data)
    disk.flush_dir(FENCED_FILE.rpartition("/")[0])


def end(disk: Disk, line: str) -> None:
    """Durably append `line` to the history and mark the recovery as complete. Raises OSError."""
    replace_file(disk, RECOVERED, "".join(f"{one}\n" for one in (*history(disk), line)).encode())
    disk.flush_dir(RECOVERED.rpartition("/")[0])
    disk.remove(RECOVERING)
    disk.flush_dir("")
