"""The metadata record of a range, stored under `/range/<group>`. The field names are part of the storage format."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal
from uuid import UUID

import msgspec

from broker.config.topic_names import SHARDS_TOPIC
from broker.metadata.cluster_view import NO_NODE, range_name
from raftish.core import membership
from raftish.core.membership import Membership
from txn import keys
from txn.store import MetaStore, Put

FIRST_GROUP: Final = 16
"""The lowest Raft group id of a range. Lower ids are reserved, for example for the metadata group."""


Cause = Literal["balance", "repair", "merge", "reassignment"]
"""Why a range should change. Placement decides the first two, and clients request the others."""


@dataclass(frozen=True, slots=True)
class ReplicaSet:
    """Where a range lives. The fields are those of `RangeRecord`."""

    replicas: tuple[int, ...]
    factor: int
    assigned: bool


@dataclass(frozen=True, slots=True)
class Desired:
    """Partitions `first` to `last` should be one range on `target`. See docs/raft.md, "The reconciler"."""

    cause: Cause
    first: int
    last: int
    target: ReplicaSet
    reason: str = ""
    """Placement's explanation, for operators."""
    original: ReplicaSet | None = None
    """Where the cancellation of a reassignment leads."""
    parents: tuple[int, ...] = ()
    """The Raft groups of a merge, in partition order. Each has this same `Desired`."""

    @property
    def is_requested(self) -> bool:
        return self.cause in ("merge", "reassignment")


@dataclass(frozen=True, slots=True)
class RangeRecord:
    """A range: partitions `first` to `last` of a topic, replicated by one Raft group.

    `replicas` are the group's voters as of the last completed move. In a new range the first of them campaigns first.
    Requests and placement change `desired`. `next_step` derives all other changes from it.
    """

    topic: str
    topic_id: bytes
    first: int
    last: int
    replicas: tuple[int, ...]
    created_ms: int
    began: tuple[int, ...] = ()
    """The group's initial members. Empty until the first replica move."""
    target: tuple[int, ...] = ()
    """The members that a running move aims for. Empty if no move is running."""
    moved_node: int = NO_NODE
    """While there is a `target`: the one node that the move adds or removes."""
    step: int = 0
    """Incremented for each new target."""
    left: tuple[int, ...] = ()
    """Former or possible former voters. None of them is added again before all are in `dropped`."""
    dropped: tuple[int, ...] = ()
    becomes: tuple[tuple[int, int, int], ...] = ()
    """(group, first partition, last partition) of each child of a planned split or merge."""
    retired: bool = False
    """The children have their own records, and this range no longer holds the partitions."""
    parents: tuple[int, ...] = ()
    """The groups that this range was split or merged from, in partition order."""
    wanted: int = 0
    """The replication factor, or 0 for the number of initial members."""
    base_term: int = 0
    """The group's initial term, chosen so that leader epochs keep rising across a split or merge."""
    loss_terms: tuple[tuple[int, int, int], ...] = ()
    """(first partition, last partition, loss term) as the ancestors left them. Empty if they lost no writes."""
    lost: bool = False
    """An unsafe recovery found no replica. The group never has a leader again, and its records are lost."""
    assigned: bool = False
    """A client chose the replicas. They are not moved for balance, and the first one is the preferred leader."""
    start_offsets: tuple[int, ...] = ()
    """For a range of a restored topic, the offset at which each partition's log begins. Empty if all begin at 0."""
    desired: tuple[Desired, ...] = ()
    """The layout that the range has yet to reach. Only reassignments come in numbers, in partition order."""
    failed_merge: str = ""
    """Why the range's last merge was given up."""
    may_be_alone: bool = False
    """In a move from two replicas to one: the staying replica may have become the only voter."""

    @classmethod
    def of(cls, value: Any) -> RangeRecord:
        return msgspec.convert(value, cls)

    def value(self) -> dict[str, Any]:
        value: dict[str, Any] = plain(self)
        if not self.start_offsets:
            del value["start_offsets"]  # Only the ranges of restored topics have them.
        return value

    def ordered(self, nodes: Collection[int]) -> tuple[int, ...]:
        """Sort nodes as `replicas` lists them, which is the order that clients see. Others come last."""
        known = tuple(node for node in self.replicas if node in nodes)
        return known + tuple(node for node in nodes if node not in known)

    @property
    def name(self) -> str:
        """The range's name, as operators see it."""
        return range_name(self.topic, self.first, self.last)

    @property
    def goal(self) -> tuple[int, ...]:
        """The members that the group should have."""
        return self.target or self.replicas

    @property
    def holders(self) -> frozenset[int]:
        """The nodes that have a replica or are being given one."""
        if self.lost:
            return frozenset()
        return frozenset((*self.replicas, self.moved_node) if self.target else self.replicas)

    @property
    def needs_both_voters(self) -> bool:
        """Whether the range has two replicas, of which the leader may not remove one yet."""
        return len(self.replicas) == 2 and not self.may_be_alone

    @property
    def configurations(self) -> tuple[frozenset[int], ...]:
        """The sets of voters that may be in effect. A move that was reversed may have taken effect before that."""
        if not self.target or (self.needs_both_voters and self.moved_node in self.replicas):
            return (frozenset(self.replicas),)
        return self.holders, self.holders - {self.moved_node}

    @property
    def replica_set(self) -> ReplicaSet:
        return ReplicaSet(self.replicas, self.factor, self.assigned)

    @property
    def merge(self) -> Desired | None:
        """The merge for which the range's replicas are being gathered."""
        return self.desired[0] if self.desired and self.desired[0].cause == "merge" else None

    @property
    def reassignments(self) -> tuple[Desired, ...]:
        return tuple(one for one in self.desired if one.cause == "reassignment")

    @property
    def founders(self) -> tuple[int, ...]:
        return self.began or self.replicas

    @property
    def factor(self) -> int:
        """The replication factor."""
        return self.wanted or len(self.founders)

    @property
    def log_span(self) -> tuple[int, int]:
        """The first and last partition of the range's log. Coordinator shards share one journal, in partition 0."""
        return (0, 0) if self.holds_shards else (self.first, self.last)

    @property
    def holds_shards(self) -> bool:
        """Whether the partitions are coordinator shards. See `broker.metadata.shards`."""
        return self.topic == SHARDS_TOPIC

    @property
    def id(self) -> UUID:
        return UUID(bytes=self.topic_id)

    @property
    def members(self) -> bytes:
        """The initial membership, encoded for the header of the first segment."""
        return membership.encode(Membership(frozenset(self.founders)))


def stored_range(store: MetaStore, group: int) -> RangeRecord | None:
    """Return the range's latest record. On the controller it may be uncommitted."""
    found = store.get(keys.replicated_range(group))
    return RangeRecord.of(found.value) if found is not None else None


def stored_ranges(store: MetaStore, groups: Iterable[tuple[int, int]]) -> dict[int, RangeRecord]:
    """Return the latest records of a topic's `groups` in partition order, with children in place of retired ones."""
    found: dict[int, RangeRecord] = {}
    for group, _ in groups:
        record = stored_range(store, group)
        if record is not None and record.retired:
            found |= stored_ranges(store, ((child, last) for child, _, last in record.becomes))
        elif record is not None:
            found[group] = record
    return found


def put_range(group: int, record: RangeRecord) -> Put:
    """Return the write of a record that was derived from `stored_range` in the same event-loop iteration."""
    return Put(keys.replicated_range(group), record.value())


def overlapping(ranges: Mapping[int, RangeRecord], first: int, last: int) -> dict[int, RangeRecord]:
    """Return those of a topic's `ranges` that hold any of the partitions `first` to `last`."""
    return {group: one for group, one in ranges.items() if one.first <= last and first <= one.last}


def plain(value: object) -> Any:
    """Return dataclasses as dicts and tuples as lists, which is how other nodes read them from the metadata log."""
    return msgspec.msgpack.decode(msgspec.msgpack.encode(value))


def first_segment(group: int) -> int:
    return group * keys.SEGMENTS_PER_RANGE


def directory(group: int) -> str:
    """Return the directory of a replica, relative to the data directory."""
    return f"ranges/{group:010d}"
