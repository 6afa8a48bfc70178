"""Plans the replica moves that bring ranges onto the same nodes before a merge. No I/O.

The target nodes are those of one of the ranges, chosen so that the fewest bytes are copied. They stay fixed for the
whole merge. Once all ranges are there, the merge continues as in `succession` and its record is deleted. If a target
node is lost or a conflicting split is requested, the merge is given up. Its record then keeps the reason until the
topic's next merge.

A new replica becomes a voter before an old one is removed, so every range is complete whenever the merge is given up.
Placement later removes surplus replicas.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Any

import msgspec

from broker.metadata import succession
from broker.metadata.moves import next_move
from broker.metadata.placement import Move, NodeView
from broker.metadata.records import RangeRecord, plain

Parents = Mapping[int, RangeRecord]
"""By Raft group id, in partition order."""


class PlacementError(Exception):
    """No set of nodes can hold all the ranges. The message says why."""


class NotNow(PlacementError):
    """The obstacle is temporary."""


@dataclass(frozen=True, slots=True)
class MergeRecord:
    """A pending merge of partitions `first` to `last` on `nodes`. `given_up` is the reason if it was cancelled."""

    topic_id: bytes
    first: int
    last: int
    nodes: tuple[int, ...]
    given_up: str = ""

    @classmethod
    def of(cls, value: Any) -> MergeRecord:
        return msgspec.convert(value, cls)

    def value(self) -> Any:
        return plain(self)


def choose(parents: Parents, nodes: Collection[NodeView], weight: Callable[[int], int]) -> tuple[int, ...]:
    """Return the nodes on which to gather the ranges.

    Args:
        weight: Returns the cost of copying one replica of a group.

    Raises:
        PlacementError, NotNow: No range's nodes can take the others.
    """
    states = {node.id: node.state for node in nodes}
    failure = PlacementError("none of them has as many replicas as it should have")
    factor = max(len(one.replicas) for one in parents.values())
    best: tuple[int, int, tuple[int, ...]] | None = None
    for one in parents.values():
        home = one.replicas
        if len(home) < factor:
            continue
        if reason := unfit(home, states):
            failure = failure if isinstance(failure, NotNow) else PlacementError(reason)
        elif reason := _barred(home, parents.values()):
            failure = NotNow(reason)
        else:
            copies = sum(
                weight(group) * len(set(home) - set(other.replicas)) for group, other in parents.items()
            )
            if best is None or (copies, one.first) < best[:2]:
                best = copies, one.first, home
    if best is None:
        raise failure
    return best[2]


def unfit(home: Collection[int], states: Mapping[int, str]) -> str:
    """Return why these nodes cannot take replicas, or an empty string if they can."""
    for node in sorted(home):
        state = states.get(node, "no longer a member")
        if state != "up":
            return f"node {node} is {state}"
    return ""


def _barred(home: Collection[int], parents: Collection[RangeRecord]) -> str:
    for one in parents:
        for node in sorted(set(home) - set(one.replicas)):
            if node in one.left:
                return f"node {node} has left {one.topic} {one.first}-{one.last}, but a log still lists it as a voter"
    return ""


def are_whole(merge: MergeRecord, parents: Parents) -> bool:
    """Return whether the ranges still begin and end at the merge's boundaries."""
    records = list(parents.values())
    return bool(records) and (records[0].first, records[-1].last) == (merge.first, merge.last)


def are_together(merge: MergeRecord, parents: Parents) -> bool:
    return all(
        succession.is_at_rest(one) and set(one.replicas) == set(merge.nodes) for one in parents.values()
    )


def next_moves(
    merge: MergeRecord, parents: Parents, up: Collection[int], room: int
) -> list[tuple[int, Move]]:
    """Return the next (group, move) pairs: at most one per range, and at most `room` that start a new move."""
    found: list[tuple[int, Move]] = []
    begun = 0
    for group, one in parents.items():
        move = _next_move(merge, one, up)
        if move is None or (not one.target and begun >= room):
            continue
        begun += not one.target
        found.append((group, move))
    return found


# fault point: merge.next-move
def _next_move(merge: MergeRecord, one: RangeRecord, up: Collection[int]) -> Move | None:
    # One new replica at a time, and a surplus one goes before the next comes.
    missing = [node for node in merge.nodes if node not in one.replicas]
    later = missing if len(one.replicas) > len(merge.nodes) else missing[1:]
    nodes = [node for node in merge.nodes if node in one.target or node not in later]
    return next_move(one, nodes, up, f"for the merge of {merge.first}-{merge.last}")


def progress(merge: MergeRecord, parents: Parents) -> str:
    """Describe the state of the merge, for operators."""
    what = f"merge of {merge.first}-{merge.last}"
    if merge.given_up:
        return f"{what}: given up: {merge.given_up}"
    lines = []
    for one in parents.values():
        there = set(one.replicas) == set(merge.nodes) and not one.target
        on = ", ".join(map(str, sorted(one.replicas)))
        coming = "".join(f", {node} is coming" for node in one.target if node not in one.replicas)
        going = "".join(
            f", {node} is going" for node in one.replicas if one.target and node not in one.target
        )
        lines.append(f"{one.first}-{one.last} {'is there' if there else f'on {on}{coming}{going}'}")
    return f"{what}: replicas move to nodes {', '.join(map(str, sorted(merge.nodes)))}: {'; '.join(lines)}"
