"""Chooses the ranges and replicas of new partitions, or validates a client's choice. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from itertools import groupby, pairwise

from broker.metadata.placement import NodeView, PlacementError, Usage, place
from wire.errors import ErrorCode, KafkaError

Assignment = Sequence[tuple[int, ...]]
"""The replicas of consecutive partitions, as a client gave them. The first replica is the preferred leader."""


def check_assignment(
    assignment: Assignment, factor: int, *, nodes: Collection[int], down: Collection[int], max_ranges: int
) -> None:
    """Validate the explicit assignment of a CreateTopics or CreatePartitions request.

    Args:
        assignment: The replicas of each new partition.
        factor: How many replicas each partition must have.
        nodes: The ids of all nodes.
        down: The nodes that are unreachable.
        max_ranges: How many ranges the new partitions may take.

    Raises:
        KafkaError: INVALID_REPLICA_ASSIGNMENT.
    """
    for replicas in dict.fromkeys(assignment):
        problem = replica_list_problem(replicas, nodes, down)
        if not problem and len(replicas) != factor:
            problem = f"the other partitions of the topic have {factor} replicas"
        if problem:
            raise KafkaError(
                ErrorCode.invalid_replica_assignment,
                f"cannot assign replicas {list(replicas[:20])}: {problem}",
            )
    needed = len(assigned_ranges(0, assignment))
    if needed > max_ranges:
        raise KafkaError(
            ErrorCode.invalid_replica_assignment,
            f"the assignment needs {needed} ranges, and limits.ranges_per_topic leaves {max(max_ranges, 0)}: "
            "give consecutive partitions the same replicas, or omit the assignment",
        )


def replica_list_problem(replicas: tuple[int, ...], nodes: Collection[int], down: Collection[int]) -> str:
    """Return why one partition cannot have these replicas, or an empty string if it can."""
    if not replicas:
        return "a partition needs at least one replica"
    if len(set(replicas)) < len(replicas):
        return "a broker is listed twice"
    if any(node not in nodes for node in replicas):
        return f"the brokers that can take replicas are {sorted(nodes)}"
    if sum(node not in down for node in replicas) <= len(replicas) // 2:
        return f"a majority of them must be up, and brokers {sorted(down)} are down"
    return ""


def assigned_ranges(first: int, assignment: Assignment) -> list[tuple[tuple[int, int], tuple[int, ...]]]:
    """Group consecutive partitions that have the same replicas.

    Args:
        first: The index of the first partition.
        assignment: The replicas of each partition from `first` on.

    Returns:
        ((first partition, last partition), replicas) for each range.
    """
    ranges = []
    for replicas, run in groupby(assignment):
        count = len(list(run))
        ranges.append(((first, first + count - 1), replicas))
        first += count
    return ranges


def replication_factor(wanted: int, nodes: int, default: int) -> int:
    """Resolve a requested replication factor. -1 means `default`, but at most the number of nodes.

    Raises:
        KafkaError: INVALID_REPLICATION_FACTOR.
    """
    if wanted == -1:
        return min(default, nodes)
    if 1 <= wanted <= nodes:
        return wanted
    raise KafkaError(
        ErrorCode.invalid_replication_factor,
        f"replication factor {wanted} is refused: the cluster has {nodes} nodes",
    )


def split_evenly(first: int, count: int, ranges: int) -> list[tuple[int, int]]:
    """Divide `count` partitions from index `first` into at most `ranges` consecutive (first, last) spans."""
    parts = max(1, min(ranges, count))
    ends = [first + count * number // parts for number in range(parts + 1)]
    return [(begin, end - 1) for begin, end in pairwise(ends)]


def assign(nodes: Sequence[NodeView], usage: Usage, count: int, factor: int) -> list[tuple[int, ...]]:
    """Return the replicas for each of `count` new ranges, with the preferred leader first.

    Raises:
        KafkaError: INVALID_REPLICATION_FACTOR if fewer than `factor` nodes are neither draining nor leaving, or if no
            majority of a range's replicas would be up.
    """
    added = Usage()
    found: list[tuple[int, ...]] = []
    for _ in range(count):
        try:
            replicas = place(nodes, usage + added, factor)
        except PlacementError as error:
            raise KafkaError(ErrorCode.invalid_replication_factor, str(error)) from error
        added.add(replicas, replicas[0])
        found.append(replicas)
    up = {node.id for node in nodes if node.state == "up"}
    _even_out_leaders(found, usage.led + added.led, up)
    return found


def _even_out_leaders(placed: list[tuple[int, ...]], led: Counter[int], up: set[int]) -> None:
    """Reorder the replicas. `place` sees one range at a time, so a late range may find only nodes that lead already."""
    for at in range(len(placed)):
        # Breadth first through the nodes that could each take over a range from the one before.
        source = placed[at][0]
        paths: dict[int, tuple[tuple[int, int], ...]] = {source: ()}
        queue = [source] if led[source] - min(led[node] for node in up) > 1 else []
        for node in queue:
            for number, replicas in enumerate(placed):
                for target in replicas if replicas[0] == node else ():
                    if target in up and target not in paths:
                        paths[target] = (*paths[node], (number, target))
                        queue.append(target)
        idlest = min(paths, key=led.__getitem__)
        if led[source] - led[idlest] > 1:
            for number, target in paths[idlest]:
                placed[number] = (target, *(node for node in placed[number] if node != target))
            led[source] -= 1
            led[idlest] += 1
