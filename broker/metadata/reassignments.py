"""The record of a topic's partition reassignments (KIP-455), and the replica moves that they need. No I/O.

Replicas belong to ranges, so a reassignment covers consecutive partitions that are split off into a range of their own.
All new replicas become voters before any old one is removed. A cancellation is a reassignment to the original replicas.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Any, NamedTuple

import msgspec

from broker.metadata import succession
from broker.metadata.records import RangeRecord, plain

Targets = Mapping[int, tuple[int, ...] | None]
"""The requested replicas by partition index. None cancels the partition's reassignment."""


@dataclass(frozen=True, slots=True)
class ReplicaSet:
    """Where a range lives. The fields are those of `RangeRecord`."""

    replicas: tuple[int, ...]
    factor: int
    assigned: bool

    @classmethod
    def of(cls, record: RangeRecord) -> ReplicaSet:
        return cls(record.replicas, record.factor, record.assigned)


@dataclass(frozen=True, slots=True)
class Reassignment:
    """Partitions `first` to `last` move to `target`. They were on `original` before the first request."""

    first: int
    last: int
    target: ReplicaSet
    original: ReplicaSet


class Progress(NamedTuple):
    """The replicas that partitions `first` to `last` have yet to gain and to lose."""

    first: int
    last: int
    target: tuple[int, ...]
    adding: tuple[int, ...]
    removing: tuple[int, ...]


def encode(topic_id: bytes, pending: Sequence[Reassignment]) -> dict[str, Any]:
    """Return the value of the topic's `/reassignment/` record. The field names are part of the storage format."""
    return {"topic_id": topic_id, "spans": plain(pending)}


def decode(value: Any) -> list[Reassignment]:
    """Return the reassignments of a `/reassignment/` record, in partition order."""
    return msgspec.convert(value["spans"], list[Reassignment])


def requested(
    pending: Sequence[Reassignment], ranges: Mapping[int, RangeRecord], targets: Targets
) -> tuple[list[Reassignment], set[int]]:
    """Apply a request to a topic's pending reassignments.

    Args:
        ranges: All ranges of the topic, by Raft group id and in partition order.

    Returns:
        The new reassignments, none of which crosses a range boundary, and the ranges that were asked to stay where
        they are. Those need no split; they only have to be marked as assigned.
    """
    before: dict[int, Reassignment] = {}
    for one in pending:
        before |= dict.fromkeys(range(one.first, one.last + 1), one)
    found: list[Reassignment] = []
    staying = set()
    for group, record in ranges.items():
        current = ReplicaSet.of(record)
        is_stable = succession.is_at_rest(record) and current.factor == len(current.replicas)
        changes: dict[int, tuple[ReplicaSet, ReplicaSet]] = {}
        indexes = range(record.first, record.last + 1)
        for index in indexes:
            old, replicas = before.get(index), targets.get(index)
            if replicas is None:
                if old is not None:
                    changes[index] = old.original if index in targets else old.target, old.original
            elif old is None and is_stable and replicas == current.replicas:
                staying.add(group)
            else:
                changes[index] = ReplicaSet(replicas, len(replicas), True), old.original if old else current
        for change, alike in groupby(indexes, changes.get):
            if change is not None:
                run = list(alike)
                found.append(Reassignment(run[0], run[-1], *change))
    return found, staying


def range_count(pending: Iterable[Reassignment], ranges: Collection[RangeRecord]) -> int:
    """Return how many ranges the topic has after the splits for `pending`."""
    starts = {one.first for one in ranges} | {edge for one in pending for edge in (one.first, one.last + 1)}
    return len(starts - {max(one.last for one in ranges) + 1})


def is_placed(record: RangeRecord, target: ReplicaSet) -> bool:
    """Return whether the range is at `target`. The order of replicas matters only if a client chose it."""
    if not succession.is_at_rest(record) or record.factor != target.factor:
        return False
    if target.assigned:
        return ReplicaSet.of(record) == target
    return set(record.replicas) == set(target.replicas)


def completed(record: RangeRecord, target: ReplicaSet) -> RangeRecord | None:
    """Return the record with the order and factor of `target` if the range has its voters; otherwise None."""
    if not succession.is_at_rest(record) or set(record.replicas) != set(target.replicas):
        return None
    return replace(record, replicas=target.replicas, wanted=target.factor, assigned=target.assigned)


def progress(one: Reassignment, record: RangeRecord) -> Progress:
    """Describe the part of a reassignment that lies in this range."""
    target = one.target.replicas
    return Progress(
        max(one.first, record.first),
        min(one.last, record.last),
        target,
        tuple(node for node in target if node not in record.replicas),
        tuple(sorted(record.holders.difference(target))),
    )
