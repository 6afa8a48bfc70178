"""The interface through which request handlers see the cluster: brokers, leaders and replicas.

`RangesView` implements it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from broker.config.listeners import DEFAULT_LISTENER
from broker.metadata.placement import RangeView
from broker.metadata.read_replica import Replica
from txn.participant.partition import Partition
from wire.errors import KafkaError
from wire.records.batch import BatchHeader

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


@dataclass(frozen=True, slots=True)
class RangeStatus:
    """One Raft group as this node sees it. `lag` is in entries, by replica, and is known only at the leader."""

    name: str
    replicas: tuple[int, ...]
    leader: int
    epoch: int
    learners: tuple[int, ...] = ()
    lag: Mapping[int, int] = field(default_factory=dict)
    leader_since_ms: int = 0
    wanted: int | None = None
    barred: frozenset[int] = frozenset()
    is_fixed: bool = False
    is_moving: bool = False
    preferred_leader: int | None = None
    shards: int = 0
    """This and the fields above it are as in `RangeView`."""
    out_of_sync: frozenset[int] = frozenset()
    """Replicas that do not answer their leader, or that it has reported as too far behind."""

    def for_placement(self) -> RangeView:
        """Convert for placement. A replica of unknown lag counts as current: at worst a transfer to it is given up."""
        current = (
            frozenset(node for node in self.replicas if self.lag.get(node, 0) <= CURRENT_LAG)
            - self.out_of_sync
        )
        leader = self.leader if self.leader != NO_NODE else None
        return RangeView(
            self.name,
            self.replicas,
            leader,
            self.learners,
            current,
            self.leader_since_ms,
            self.wanted,
            self.barred,
            self.is_fixed,
            self.is_moving,
            self.preferred_leader,
            is_metadata=self.name == METADATA,
            shards=self.shards,
        )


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


class ClusterView(Protocol):
    """This node's current view, which may be stale. No method blocks."""

    @property
    def node_id(self) -> int: ...

    @property
    def has_peers(self) -> bool:
        """False if the node runs without `--peers`, so that no other node can join it."""
        ...

    def brokers(self) -> Sequence[Broker]:
        """Return the brokers to list to clients. Some may be down."""
        ...

    def controller(self) -> int:
        """Return the controller's node id, or NO_NODE."""
        ...

    def leadership(self, partition: Partition | None) -> Leadership:
        """Return the leader, epoch and replicas of a partition. None stands for a partition that this node does not
        have."""
        ...

    def leads(self, partition: Partition) -> bool:
        """Return whether this node believes that it leads the partition."""
        ...

    def has_committed_in_term(self, partition: Partition) -> bool:
        """Return whether this leader's high watermark is at least as high as any that an earlier leader reported."""
        ...

    def confirm_leadership(self, partitions: Iterable[Partition], done: Callable[[], None]) -> bool:
        """Run a barrier on the ranges of these partitions that this node leads.

        Returns:
            False if there is nothing to confirm. Otherwise `done` is called later, and at that time `leads` is true
            only for partitions that had no newer leader when this was called.
        """
        ...

    def became_leader_recently(self, partition: Partition) -> bool:
        """Return whether clients may still have batches in flight to the partition's previous leader."""
        ...

    def continues_deleted_topic(self, partition: Partition, header: BatchHeader) -> bool:
        """Return whether the batch is known to follow its producer's last one to a deleted topic of the same name."""
        ...

    def tolerates_reordering(self, partition: Partition) -> bool:
        """Whether this node became the leader so recently that a transaction's batches may arrive out of order."""
        ...

    def replica_wait(self, partition: Partition, min_insync_replicas: int) -> ReplicaWait | None:
        """Check `min.insync.replicas` before an `acks=all` write to a partition that this node leads.

        Returns:
            None if committing the write satisfies the setting. Otherwise a function to call once it is committed.

        Raises:
            KafkaError: NOT_ENOUGH_REPLICAS.
        """
        ...

    def replicas(self, partition: Partition) -> Sequence[Replica]:
        """Return the followers that may serve consumers. Meaningful only at the leader."""
        ...

    def ranges(self) -> Sequence[RangeStatus]:
        """Return the status of all Raft groups, including the metadata group."""
        ...

    def quorum(self) -> Quorum:
        """Return the state of the metadata group. Only the controller knows the other members' progress."""
        ...

    def down_nodes(self) -> Collection[int]:
        """Return the members that are unreachable from this node or are stopping."""
        ...

    def coordinator(self, key: str) -> int:
        """Return the coordinator of a consumer group, transactional id or sink, or NO_NODE."""
        ...

    def replication_factor(self, wanted: int) -> int:
        """Resolve the replication factor of a new topic. -1 means the default.

        Raises:
            KafkaError: INVALID_REPLICATION_FACTOR if the cluster has too few nodes.
        """
        ...


def range_name(topic: str, first: int, last: int) -> str:
    """Return the display name of a range: its topic and its partitions."""
    return f"{topic} {first}" if first == last else f"{topic} {first}-{last}"
