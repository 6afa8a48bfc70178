"""How a node enters a cluster: in the cluster bootstrap, or by being added to a running cluster.

The node takes part in no Raft group before that. `ClusterBootstrap` holds the rules; this module stores their state
and handles their messages. See docs/internals/peer-protocol.md, "Node join".
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgpack

from broker.controller.bootstrap import ClusterBootstrap, DataDirectoryLost
from broker.metadata.data_directory import REMOVED_LINE, mark_removed
from broker.metadata.fatal import Fatal, Removed
from broker.peers.membership import BootstrapState, JoinIntent, JoinOffer, PeerAddresses
from broker.replicas.raft.peer_directory import PeerDirectory
from raftish.net.envelope import PeerMessage
from raftish.net.rpc import RpcEndpoint
from raftish.tasks import Future
from storage.io.disk import Disk
from storage.io.small_files import read_file, replace_file, with_crc, without_crc

log = logging.getLogger("sealog")

DIRECTORY: Final = "raft"
BOOTSTRAP_FILE: Final = "raft/founding"
ADDRESSES_FILE: Final = "raft/places"
"""The last known peer addresses. A restarted node whose `--peers` is incomplete needs them to find the other nodes,
because it can apply no metadata before it has found them."""


def read_state(disk: Disk, path: str) -> bytes | None:
    """Return the content of one of these two files, or None if it does not exist. Raises OSError or `Fatal`."""
    data = read_file(disk, path)
    if data is not None and (data := without_crc(data)) is None:
        raise Fatal(f"{path} is damaged")
    return data


class NodeJoin:
    """Drives this node's entry into its cluster. File I/O blocks; the constructor raises OSError or `Fatal`.

    Args:
        configured: The node ids in `--peers`. Empty for a single broker.
        new_directory_id: Returns a random id for a new data directory.
        awaits_admission: Returns True until this node knows a committed membership that lists it. The entries that add
            it and record its directory id may be lost until then.
        on_wiped: Called with the reason if the cluster knows this empty node under another directory id. It must
            mark the node's state as lost, durably, or raise.
        fatal: Called when the node has to stop.
    """

    def __init__(
        self,
        rpc: RpcEndpoint,
        configured: Sequence[int],
        disk: Disk,
        new_directory_id: Callable[[], int],
        *,
        awaits_admission: Callable[[], bool],
        on_wiped: Callable[[str], None],
        fatal: Callable[[Exception], None],
    ) -> None:
        self.peer_directory: PeerDirectory
        """Must be set before the first message arrives."""
        self.announced_ids: dict[int, int] = {}
        """The directory id in each node's latest `JoinIntent`."""
        self._disk = disk
        self._awaits_admission = awaits_admission
        self._on_wiped = on_wiped
        self._fatal = fatal
        self.bootstrap = self._read_bootstrap(rpc.node_id, configured, new_directory_id)
        addresses = read_state(disk, ADDRESSES_FILE)
        self.addresses: dict[int, str] = msgpack.unpackb(addresses, strict_map_key=False) if addresses else {}
        """HOST:PORT of each node's peer listener."""
        self.accepted: Future[None] = Future()
        """Completes once this node is durably a founder of the cluster or has been accepted by it."""
        if self.is_done:
            self.accepted.set_result(None)
        rpc.on(BootstrapState, self._on_bootstrap_state)
        rpc.on(JoinIntent, self._on_join_intent)
        rpc.on(JoinOffer, self._on_join_offer)
        rpc.on(PeerAddresses, self._on_peer_addresses)

    def _read_bootstrap(
        self, node_id: int, configured: Sequence[int], new_directory_id: Callable[[], int]
    ) -> ClusterBootstrap:
        """Load the bootstrap state, or create and store it on the first start."""
        data = read_state(self._disk, BOOTSTRAP_FILE)
        stored = ClusterBootstrap.unpacked(node_id, data) if data is not None else None
        if stored is not None and stored.founders:
            return stored
        founders = () if len(configured) == 1 else configured or (node_id,)
        directory_ids = stored.directory_ids if stored is not None else {node_id: new_directory_id()}
        bootstrap = ClusterBootstrap(node_id, founders, directory_ids)
        self._write(BOOTSTRAP_FILE, bootstrap.packed())
        return bootstrap

    def found_alone(self) -> None:
        """Found a cluster of one, because no cluster has claimed this node. Blocks. Raises OSError."""
        self.bootstrap.founders = (self.bootstrap.node_id,)
        self._write(BOOTSTRAP_FILE, self.bootstrap.packed())
        self.accepted.set_result(None)

    def _write(self, path: str, data: bytes) -> None:
        """Replace the file atomically. Blocks until the change is durable."""
        replace_file(self._disk, path, with_crc(data))
        self._disk.flush_dir(DIRECTORY)

    def remember_addresses(self, addresses: Mapping[int, str]) -> None:
        """Add these peer addresses to the stored ones."""
        if self.addresses.items() >= addresses.items():
            return
        self.addresses |= addresses
        try:
            self._write(ADDRESSES_FILE, msgpack.packb(self.addresses))
        except OSError as error:
            self._fatal(error)

    @property
    def is_done(self) -> bool:
        return self.bootstrap.is_done

    @property
    def is_joining(self) -> bool:
        """Whether this node awaits its admission and is not known to be a founder."""
        return self._awaits_admission() and not (self.is_done and self.bootstrap.is_founder)

    def announcements(self, *, repeat_bootstrap: bool) -> list[PeerMessage]:
        """Return the messages to send to all peers now.

        Args:
            repeat_bootstrap: Send `BootstrapState` even if this node has joined, since a peer may have missed it.
        """
        messages: list[PeerMessage] = []
        if repeat_bootstrap or not self.is_done:
            messages.append(self.bootstrap.state())
        if self.is_joining:
            messages.append(JoinIntent(self.bootstrap.directory_ids[self.bootstrap.node_id]))
        return messages

    def _on_bootstrap_state(self, peer: int, state: BootstrapState) -> None:
        self._update(lambda: self.bootstrap.apply_state(peer, state.founders, state.directory_ids), state)

    def _on_join_intent(self, peer: int, intent: JoinIntent) -> None:
        self.announced_ids[peer] = intent.directory_id
        self.peer_directory.mark_empty(peer)

    def _on_join_offer(self, peer: int, offer: JoinOffer) -> None:
        if self._awaits_admission():
            self.peer_directory.extra_addresses |= offer.addresses
            self.remember_addresses(offer.addresses)
        recorded = offer.recorded_directory_id
        if recorded is not None:
            self._update(
                lambda: self.bootstrap.apply_offer(peer, offer.founders, offer.directory_ids, recorded),
                BootstrapState(offer.founders, {**offer.directory_ids, self.bootstrap.node_id: recorded}),
            )

    def _on_peer_addresses(self, peer: int, message: PeerAddresses) -> None:
        self.remember_addresses(message.addresses)
        # The controller may have joined while this node was down. This node must be able to answer it to catch up.
        if peer in message.addresses:
            self.peer_directory.extra_addresses[peer] = message.addresses[peer]

    def on_removed(self) -> None:
        """Mark the data directory as that of a removed node, and stop the node."""
        try:
            mark_removed(self._disk)
        except OSError as error:
            log.warning("cannot mark the data directory as removed: %s", error)
        self._fatal(Removed(REMOVED_LINE))

    def _update(self, apply: Callable[[], bool], known: BootstrapState) -> None:
        """Apply a message and store the result. `known` is what its sender knows."""
        try:
            try:
                has_changed = apply()
            except DataDirectoryLost as mismatch:
                if self.is_done:
                    raise Fatal(f"{mismatch}; this one may belong to another cluster") from mismatch
                self._on_wiped(str(mismatch))
                self.bootstrap.take_over(known.founders, known.directory_ids)
                has_changed = True
            if has_changed:
                self._write(BOOTSTRAP_FILE, self.bootstrap.packed())
                if self.is_done:
                    self.accepted.set_result(None)
        except (OSError, Fatal) as error:
            self._fatal(error)
