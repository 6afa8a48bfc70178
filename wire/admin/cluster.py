"""Messages of the SEALOG_CLUSTER API, which describes a cluster and adds, drains and removes nodes.

See docs/raft.md, "Node membership".
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from wire.admin.private_answer import Answer

NodeId = Annotated[int, Meta(ge=0, lt=1 << 31)]
Address = Annotated[str, Meta(max_length=300)]
Rack = Annotated[str, Meta(max_length=249)]


class _Request(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="op"):
    pass


class Status(_Request, frozen=True, kw_only=True, tag="status"):
    """Ask for the nodes and ranges as the receiving node sees them. It reports lag only for ranges that it leads."""


class _Change(_Request, frozen=True, kw_only=True):
    """A membership change. With `dry_run`, the response describes the effect and nothing is changed."""

    node: NodeId
    dry_run: bool = False


class Add(_Change, frozen=True, kw_only=True, tag="add"):
    """Allow a node to join when it starts. `peer` is the HOST:PORT at which the other nodes reach it."""

    peer: Address
    rack: Rack = ""


class Drain(_Change, frozen=True, kw_only=True, tag="drain"):
    """Move leadership, and the replicas that can be moved, off a node. `undo` makes the node eligible again."""

    undo: bool = False


class Remove(_Change, frozen=True, kw_only=True, tag="remove"):
    """Remove a node permanently. Its replicas are moved to other nodes where possible, and dropped otherwise.

    `cancel` keeps a node whose removal has not finished.
    """

    cancel: bool = False


Request = Status | Add | Drain | Remove


class Node(Struct, frozen=True, kw_only=True):
    """One node of the cluster.

    Attributes:
        address: HOST:PORT for clients.
        peer: HOST:PORT for other nodes.
        away: The responding node cannot reach this node.
        dead: It has been unreachable for longer than `dead_node_timeout_ms`.
        since_ms: When the node entered `state`, in milliseconds since the Unix epoch.
    """

    id: int
    address: str = ""
    peer: str = ""
    rack: str = ""
    state: str = "UP"
    away: bool = False
    dead: bool = False
    since_ms: int = 0


class Range(Struct, frozen=True, kw_only=True):
    """One replicated log, that is, one Raft group.

    Attributes:
        leader: The leader's node id, or -1 if no leader is known.
        lag: How many entries each replica is behind, by node id. Set only if the responding node is the leader.
    """

    name: str
    replicas: tuple[int, ...]
    leader: int
    epoch: int
    learners: tuple[int, ...] = ()
    lag: dict[int, int] = {}
    out_of_sync: tuple[int, ...] = ()
    """Replicas that are far behind or do not respond to their leader."""
    wanted: int | None = None
    """The replication factor, or None if the group has no fixed one, like the metadata group."""


class LayoutChange(Struct, frozen=True):
    """An unfinished change of a range or a node.

    Attributes:
        subject: The name of the range, or "node N" if `is_of_node`. The other fields name no topic.
        status: What is being done, or what the change is waiting for.
    """

    subject: str
    goal: str
    status: str
    is_of_node: bool = False

    def __str__(self) -> str:
        return f"{self.subject}: {self.goal}: {self.status}"


class Response(Answer, frozen=True, kw_only=True):
    """The response to every SEALOG_CLUSTER request.

    Attributes:
        plan: Human-readable descriptions of the next moves.
        changed: Whether the request changed anything.
    """

    cluster_id: str = ""
    node_id: int = -1
    controller: int = -1
    nodes: tuple[Node, ...] = ()
    ranges: tuple[Range, ...] = ()
    plan: tuple[str, ...] = ()
    changed: bool = False
