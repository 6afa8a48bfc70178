"""What a node knows of its cluster, as the handlers ask for it: who is there, who leads what, who can be read from.

The implementations are `broker.replicas.single.view.SingleBrokerView` and `broker.replicas.view.RangesView`.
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

NO_NODE = -1
"""In place of a node's number: none is known."""

METADATA = "metadata"
"""The name of the metadata's group, where ranges have groups of their own; all nodes are members of it."""

CURRENT_LAG = 1000
"""Entries: a replica that is not further behind can be made the leader at once."""

ReplicaWait = Callable[[Callable[[KafkaError | None], None]], None]
"""Calls its argument when enough replicas have a committed write, or with the reason why they will not."""

GROUP, TRANSACTION = 0, 1
"""What a coordinator is for (FindCoordinator)."""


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
    """Of one partition: `leader` may be NOBODY; `epoch` is its range's term; `in_sync` have what is committed."""

    leader: int
    epoch: int
    replicas: tuple[int, ...]
    in_sync: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class RangeStatus:
    """Of one replicated log, as this node sees it. `lag`: entries behind, by replica, where this node leads."""

    name: str
    replicas: tuple[int, ...]
    leader: int
    epoch: int
    learners: tuple[int, ...] = ()
    lag: Mapping[int, int] = field(default_factory=dict)
    led_since_ms: int = 0
    wanted: int | None = None
    barred: frozenset[int] = frozenset()
    is_fixed: bool = False
    is_moving: bool = False
    preferred_leader: int | None = None
    """These as `RangeView` has them."""
    out_of_sync: frozenset[int] = frozenset()
    """Replicas that do not answer their leader, or that it has reported as too far behind."""

    def for_placement(self) -> RangeView:
        """A replica of which nothing is known counts as current: a transfer to it would wait, or be given up."""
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
            self.led_since_ms,
            self.wanted,
            self.barred,
            self.is_fixed,
            self.is_moving,
            self.preferred_leader,
            is_metadata=self.name == METADATA,
        )


class ClusterView(Protocol):
    """As this node sees it at the moment; it may be behind. No call waits for anything."""

    @property
    def node_id(self) -> int: ...

    @property
    def fixed_members(self) -> bool:
        """Whether nodes cannot be added or removed while the cluster runs."""
        ...

    def brokers(self) -> Sequence[Broker]:
        """Those that are named to clients; some may be away."""
        ...

    def controller(self) -> int:
        """The node that takes changes of topics and of the cluster, or NOBODY."""
        ...

    def leadership(self, partition: Partition | None) -> Leadership:
        """None: of whatever partition, on a node that leads none."""
        ...

    def leads(self, partition: Partition) -> bool:
        """Whether this node leads it, so far as it knows."""
        ...

    def has_committed_in_term(self, partition: Partition) -> bool:
        """Whether its high watermark, on the node that leads it, is no lower than any other leader has told."""
        ...

    def confirm_leadership(self, partitions: Iterable[Partition], done: Callable[[], None]) -> bool:
        """Run a barrier on the ranges of these partitions that this node leads.

        Returns:
            False if there is nothing to confirm. Otherwise `done` is called later, and at that time `leads` is true
            only for partitions that had no newer leader when this was called.
        """
        ...

    def led_lately(self, partition: Partition) -> bool:
        """Whether clients may still have batches under way to, or failing at, the node that led it before this one."""
        ...

    def goes_on(self, partition: Partition) -> bool:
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
        """All that hold it, as the leader knows them; of use on the leader alone."""
        ...

    def ranges(self) -> Sequence[RangeStatus]:
        """Everything that is replicated, the metadata too."""
        ...

    def down_nodes(self) -> Collection[int]:
        """The nodes that do not answer this one."""
        ...

    def coordinator(self, kind: int, key: str) -> int:
        """The node of a GROUP's or a TRANSACTION id's coordinator, or NOBODY."""
        ...

    def replication_factor(self, wanted: int) -> int:
        """Of a new topic; -1: whatever is usual.

        Raises:
            KafkaError: INVALID_REPLICATION_FACTOR: there are not so many nodes.
        """
        ...


def range_name(topic: str, first: int, last: int) -> str:
    """What people read: the topic and its partitions."""
    return f"{topic} {first}" if first == last else f"{topic} {first}-{last}"
