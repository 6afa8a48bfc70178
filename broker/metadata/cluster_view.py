"""What a node knows about brokers, leaders and replicas. `broker.replicas.view.RangesView` returns these types."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field

from broker.config.listeners import DEFAULT_LISTENER
from wire.errors import KafkaError

NO_NODE = -1
"""The node id that means "unknown"."""

METADATA = "metadata"
"""The display name of the metadata Raft group. All nodes are its members."""

CURRENT_LAG = 1000
"""A replica that lags by at most this many entries is in sync, and can take over the leadership at once."""

ReplicaWait = Callable[[Callable[[KafkaError | None], None]], None]
"""Calls its argument when enough replicas have a committed write, or with the reason why they will not."""

GROUP, TRANSACTION = 0, 1
"""The key types of FindCoordinator."""


@dataclass(frozen=True, slots=True)
class Broker:
    """A node as clients reach it."""

    id: int
    host: str
    port: int
    rack: str | None = None
    other_listeners: Mapping[str, tuple[str, int]] = field(default_factory=dict, hash=False)
    """Advertised addresses by listener name. `host` and `port` are those of the default listener."""


def on_listener(brokers: Sequence[Broker], listener: str) -> Sequence[Broker]:
    """The brokers as a client of this listener reaches them. Those that lack the listener are left out."""
    if listener == DEFAULT_LISTENER:
        return brokers
    return [
        Broker(one.id, *one.other_listeners[listener], one.rack)
        for one in brokers
        if listener in one.other_listeners
    ]


@dataclass(frozen=True, slots=True)
class Leadership:
    """The leadership of one partition. `leader` may be NO_NODE; `epoch` is the Raft term of its range."""

    leader: int
    epoch: int
    replicas: tuple[int, ...]
    in_sync: tuple[int, ...]
    group: int | None = None
    """The Raft group that `epoch` belongs to. Only `RangesView.leadership` sets it."""


@dataclass(frozen=True, slots=True)
class RangeStatus:
    """One Raft group as this node sees it. `lag` is in entries, by replica, and is known only at the leader."""

    name: str
    replicas: tuple[int, ...]
    leader: int
    epoch: int
    learners: tuple[int, ...] = ()
    lag: Mapping[int, int] = field(default_factory=dict)
    wanted: int | None = None
    """The replication factor. The metadata group has none."""
    out_of_sync: frozenset[int] = frozenset()
    """Replicas that do not answer their leader, or that it has reported as too far behind."""


@dataclass(frozen=True, slots=True)
class QuorumMember:
    """A member of the metadata group as its leader sees it. Times are on the leader's wall clock, or -1 if unknown."""

    node_id: int
    is_voter: bool
    last_index: int
    last_contact_ms: int
    caught_up_ms: int


@dataclass(frozen=True, slots=True)
class Quorum:
    """The state of the metadata group at its leader."""

    term: int
    commit_index: int
    members: Sequence[QuorumMember]


def range_name(topic: str, first: int, last: int) -> str:
    """Return the display name of a range: its topic and its partitions."""
    return f"{topic} {first}" if first == last else f"{topic} {first}-{last}"


def node_names(nodes: Collection[int]) -> str:
    """Return "node 1" or "nodes 1, 2", for messages."""
    return f"node{'s' if len(nodes) != 1 else ''} {', '.join(map(str, sorted(nodes)))}"
