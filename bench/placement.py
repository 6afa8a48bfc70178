"""Fixed placement of leaders and coordinators on a cluster, so that every system and every run gets the same."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import closing

from bench.raw import RawConnection
from bench.systems.cluster import TIMEOUT_S, Cluster
from wire.apis import ApiKey

_SPARE_IDS = 64
"""Ids are hashed to coordinators, so more are tried than are needed."""


def coordinators(cluster: Cluster, transactional_ids: Sequence[str]) -> list[int]:
    """Return the node that coordinates each id. Waits until each has one. Raises TimeoutError."""
    deadline = time.monotonic() + TIMEOUT_S
    with closing(RawConnection(next(iter(cluster.nodes.values())).address)) as connection:
        while True:
            response = connection.call(
                ApiKey.FIND_COORDINATOR, "find_coordinator", 4, coordinator_keys=transactional_ids, key_type=1
            )
            found = {one.key: int(one.node_id) for one in response.coordinators if not one.error_code}
            if len(found) == len(transactional_ids):
                return [found[one] for one in transactional_ids]
            if time.monotonic() > deadline:
                raise TimeoutError(f"not all ids have a coordinator: {response}")
            time.sleep(0.05)


def assignment(nodes: list[int], blocks: list[int]) -> list[list[int]]:
    """Return each partition's replicas, leader first. `nodes[n]` leads the next `blocks[n]` partitions."""
    return [nodes[at:] + nodes[:at] for at, size in enumerate(blocks) for _ in range(size)]


def transactional_ids(cluster: Cluster, wanted: Sequence[int]) -> list[str]:
    """Return a different id for each element of `wanted`, which is the node that coordinates it.

    Both systems spread the partitions of their coordinator topic evenly over the nodes. This waits until they have
    done so, because leaders that move later would take the ids with them. Raises TimeoutError.
    """
    candidates = [f"bench-{number}" for number in range(_SPARE_IDS + 2 * len(cluster.nodes) * len(wanted))]
    deadline = time.monotonic() + TIMEOUT_S
    while set(found := coordinators(cluster, candidates)) != set(cluster.nodes):
        if time.monotonic() > deadline:
            raise TimeoutError(f"only the nodes {sorted(set(found))} coordinate transactions")
        time.sleep(0.1)
    unused = {
        node: iter([one for one, at in zip(candidates, found, strict=True) if at == node])
        for node in cluster.nodes
    }
    return [next(unused[node]) for node in wanted]
