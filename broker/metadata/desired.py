"""How requests and placement change the desired layout of ranges. No I/O. See docs/raft.md, "The reconciler".

A range has one desired layout, so two changes never compete for it: a reassignment replaces a merge, and placement
leaves a range alone while it has one.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from itertools import groupby
from typing import NamedTuple

from broker.metadata import succession
from broker.metadata.placement import MoveReplicas, NodeView, describe_node
from broker.metadata.records import Desired, RangeRecord, ReplicaSet
from wire.errors import ErrorCode, KafkaError

Ranges = Mapping[int, RangeRecord]
"""Ranges of one topic by Raft group id, in partition order."""
Targets = Mapping[int, tuple[int, ...] | None]
"""The requested replicas by partition index. None cancels the partition's reassignment."""


def placed(record: RangeRecord, move: MoveReplicas) -> RangeRecord:
    """Return the record with placement's decision as its desired layout."""
    target = replace(record.replica_set, replicas=move.replicas)
    return replace(record, desired=(Desired(move.cause, record.first, record.last, target, move.reason),))


def with_factor(record: RangeRecord, factor: int) -> RangeRecord:
    """Return the record with a new replication factor, for which placement decides again."""
    return replace(record, wanted=factor, desired=record.desired if factor == record.factor else ())


# Reassignments (KIP-455).


class Progress(NamedTuple):
    """The replicas that partitions `first` to `last` have yet to gain and to lose."""

    first: int
    last: int
    target: tuple[int, ...]
    adding: tuple[int, ...]
    removing: tuple[int, ...]


def reassigned(ranges: Ranges, targets: Targets) -> dict[int, RangeRecord]:
    """Return all `ranges` of a topic after a request. A cancellation is a reassignment to the original replicas."""
    found = dict(ranges)
    for group, before in ranges.items():
        if any(index in targets for index in range(before.first, before.last + 1)):
            if (merge := found[group].merge) is not None:
                found |= without_merge(
                    found, merge, f"partitions of {before.first}-{before.last} were reassigned"
                )
            found[group] = _reassigned(found[group], targets)
    return found


def _reassigned(record: RangeRecord, targets: Targets) -> RangeRecord:
    current, indexes = record.replica_set, range(record.first, record.last + 1)
    is_stable = succession.is_at_rest(record) and current.factor == len(current.replicas)
    assigned = record.assigned
    changes = {
        index: (one.target, one.original or current)
        for one in record.reassignments
        for index in range(one.first, one.last + 1)
    }
    for index in filter(targets.__contains__, indexes):
        replicas, original = targets[index], changes[index][1] if index in changes else current
        if replicas is None:
            if index in changes:
                changes[index] = original, original
        elif index not in changes and is_stable and replicas == current.replicas:
            assigned = True  # The partition stays where it is, which needs no split.
        else:
            changes[index] = ReplicaSet(replicas, len(replicas), True), original
    desired = []
    for change, alike in groupby(indexes, changes.get):
        if change is not None:
            run = list(alike)
            desired.append(Desired("reassignment", run[0], run[-1], change[0], original=change[1]))
    return replace(record, desired=tuple(desired), assigned=assigned)


def spans(record: RangeRecord) -> list[succession.Span]:
    """Return the ranges into which the record's reassignments divide it. Replicas belong to whole ranges."""
    edges = (edge for one in record.reassignments for edge in (one.first, one.last + 1))
    return succession.cut(record.first, record.last, edges)


def range_count(ranges: Collection[RangeRecord], split_at: Iterable[int] = ()) -> int:
    """Return how many ranges a topic has after all pending splits and those at `split_at`."""
    planned = (first for one in ranges for _, first, _ in one.becomes)
    return len({first for one in ranges for first, _ in spans(one)}.union(planned, split_at))


def progress(one: Desired, record: RangeRecord) -> Progress:
    target = one.target.replicas
    adding = tuple(node for node in target if node not in record.replicas)
    return Progress(one.first, one.last, target, adding, tuple(sorted(record.holders.difference(target))))


# Merges.


def with_merge(
    parents: Ranges, nodes: Mapping[int, NodeView], weights: Mapping[int, int]
) -> dict[int, RangeRecord]:
    """Return the ranges with a merge as their desired layout, on the nodes of the one that needs the least copying.

    Args:
        weights: The cost of copying one replica of each range.

    Raises:
        KafkaError: INVALID_REPLICA_ASSIGNMENT if no range's nodes can take the others.
    """
    records = list(parents.values())

    def obstacle(home: RangeRecord) -> str:
        unfit = [node for node in home.replicas if node not in nodes or not nodes[node].takes_replicas]
        return describe_node(nodes, min(unfit)) if unfit else ""

    def cost(home: RangeRecord) -> tuple[int, bool, bool, int]:
        is_barred = any(node in one.left for one in records for node in home.replicas)
        copies = sum(
            weights[group] * len(set(home.replicas) - set(one.replicas)) for group, one in parents.items()
        )
        return -len(home.replicas), bool(obstacle(home)), is_barred, copies

    home = min(records, key=cost)
    if reason := obstacle(home):
        raise KafkaError(
            ErrorCode.invalid_replica_assignment,
            f"the ranges are on different nodes, and cannot be moved to the same ones: {reason}",
        )
    merge = Desired("merge", records[0].first, records[-1].last, home.replica_set, parents=tuple(parents))
    return {group: replace(one, desired=(merge,), failed_merge="") for group, one in parents.items()}


def without_merge(ranges: Ranges, merge: Desired, reason: str) -> dict[int, RangeRecord]:
    """Return the ranges of `merge` after it is given up. Placement later removes their surplus replicas."""
    return {
        group: replace(ranges[group], desired=(), failed_merge=reason)
        for group in merge.parents
        if group in ranges
    }
