"""Fixed placement of leaders and coordinators on a cluster, so that every system and every run gets the same."""

from __future__ import annotations

import itertools
import time
from contextlib import closing

from bench.raw import RawConnection
from bench.systems.cluster import TIMEOUT_S, Cluster
from wire.apis import ApiKey

_MAX_CANDIDATES = 64
"""With three coordinators, the chance that none of this many ids belongs to a given one is below 1e-11."""


def coordinator(cluster: Cluster, transactional_id: str) -> int:
    """Return the node that coordinates the id. Waits while Kafka creates its transaction state topic."""
    deadline = time.monotonic() + TIMEOUT_S
    with closing(RawConnection(next(iter(cluster.nodes.values())).address)) as connection:
        while True:
            found = connection.call(
                ApiKey.FIND_COORDINATOR, "find_coordinator", 3, key=transactional_id, key_type=1
            )
            if not found.error_code:
                return int(found.node_id)
            if time.monotonic() > deadline:
                raise TimeoutError(f"{transactional_id} has no coordinator: {found.error_code!r}")
            time.sleep(0.05)


def nodes_in_order(cluster: Cluster) -> list[int]:
    """Return the node ids, starting with a coordinator, so that placement does not depend on an election."""
    nodes = sorted(cluster.nodes)
    first = nodes.index(coordinator(cluster, "bench-0"))
    return nodes[first:] + nodes[:first]


def assignment(nodes: list[int], blocks: list[int]) -> list[list[int]]:
    """Return each partition's replicas, leader first. `nodes[n]` leads the next `blocks[n]` partitions."""
    return [nodes[at:] + nodes[:at] for at, size in enumerate(blocks) for _ in range(size)]


def transactional_ids(cluster: Cluster, nodes: list[int], count: int) -> list[str]:
    """Return ids whose coordinators take turns in the order of `nodes`, as far as those nodes coordinate any."""
    by_node: dict[int, list[str]] = {node: [] for node in nodes}
    for number in range(_MAX_CANDIDATES + len(nodes) * count):
        by_node[coordinator(cluster, f"bench-{number}")].append(f"bench-{number}")
    turns = itertools.chain.from_iterable(itertools.zip_longest(*by_node.values()))
    return [one for one in turns if one is not None][:count]
