"""Messages about nodes: liveness, cluster bootstrap, joining and removal. Tags 1 to 19.

A directory id is a random number that a node creates with its data directory. It tells a node that lost its data from
the node that the cluster knew under the same node id.
"""

from __future__ import annotations

import msgspec

from broker.peers.fields import NonNegative, Port
from raftish.net.envelope import PeerMessage, Request


class GenerationReport(msgspec.Struct, frozen=True, array_like=True):
    """The generations of data directories that the sender knows. See `broker.replicas.raft.generations`."""

    process_id: int
    found: NonNegative
    """The generation that the sender's process found on its disk."""
    current: NonNegative
    peers: dict[int, tuple[int, NonNegative]]
    """(process id, generation) of the other nodes."""


class NodeHeartbeat(PeerMessage, frozen=True, tag=1):
    """Every node to all others, periodically: the sender is alive, and clients reach it at this address."""

    host: str
    port: Port
    rack: str | None
    leads_metadata: bool
    serving: bool
    """The sender has caught up with the metadata, has opened all its replicas and is not stopping."""
    other_listeners: dict[str, tuple[str, Port]] = msgspec.field(default_factory=dict)
    """Advertised addresses by listener name. `host` and `port` are those of the default listener."""
    disk_full: bool = False
    """The sender cannot store more records, so it should not lead ranges."""
    generations: GenerationReport | None = None
    leaders_digest: int | None = None
    """A recent hash of the sender's `AllLeaders`. A node with the same digest does not send it that message."""
    deletion_lsn: int = 0
    """The metadata index of the last deletion of a topic that the sender has seen."""
    awaits_metadata: bool = False
    """The sender has lost its data, and takes every range that it learns of for one that it may have had."""
    closed_to_clients: bool = False
    """The sender is stopping and has transferred what leaderships it could. Metadata must no longer list it."""
    max_replicas: int | None = None
    """The sender's `limits.replicas_per_node`, which depends on its open-file limit."""
    disk_room: tuple[int, bool] | None = None
    """`DiskGuard.room`, for placement."""
    damaged_groups: tuple[int, ...] = ()
    """The Raft groups whose replica on the sender has failed, is damaged or is being rebuilt."""


class NodeStopping(PeerMessage, frozen=True, tag=2):
    """A node that is shutting down to all others: treat the sender as down until it reports `serving` again."""


class BootstrapState(PeerMessage, frozen=True, tag=3):
    """Every node to all others: the cluster's initial voters, and the directory ids that the sender knows, by node."""

    founders: tuple[int, ...]
    directory_ids: dict[int, int]


class JoinIntent(PeerMessage, frozen=True, tag=4):
    """A node without cluster metadata to all nodes that it knows: the sender is empty and wants to join."""

    directory_id: int


class JoinOffer(PeerMessage, frozen=True, tag=5):
    """The controller to a node that is being added. The first two fields are as in `BootstrapState`."""

    founders: tuple[int, ...]
    directory_ids: dict[int, int]
    recorded_directory_id: int | None
    """The receiver's directory id in the metadata; None until the controller has recorded it."""
    addresses: dict[int, str]
    """HOST:PORT of each member's peer listener."""


class PeerAddresses(PeerMessage, frozen=True, tag=6):
    """The controller to all nodes, periodically: HOST:PORT of each member's peer listener."""

    addresses: dict[int, str]


class NodeRemoved(PeerMessage, frozen=True, tag=7):
    """To a node that is no longer a member as of this index of the metadata log. The receiver shuts down."""

    index: NonNegative


class KnownRecoveries(PeerMessage, frozen=True, tag=8):
    """Every node to all others after an unsafe recovery: the ids of the recoveries in the sender's metadata."""

    recovery_ids: tuple[int, ...]


class CommitIndexResponse(PeerMessage, frozen=True, tag=10):
    index: NonNegative


class CommitIndexRequest(Request[CommitIndexResponse], frozen=True, tag=9):
    """Any node to the metadata leader: confirm your leadership, then return your commit index."""
