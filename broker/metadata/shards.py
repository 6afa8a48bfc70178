"""Which coordinator shard owns a key, and how the shards are divided into ranges. No I/O.

The shards are divided into ranges like the partitions of a topic, `SHARDS_TOPIC`. That topic has range records but no
topic record, so no client request can find it. See docs/design.md, "Coordinator shards".
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Sequence
from typing import Final

from broker.metadata.assignment import split_evenly
from broker.metadata.placement import NodeView
from broker.metadata.placement_cost import racks_of
from wire.admin.multi_producer import coordinator_key

MIN_REPLICAS: Final = 3


def shard_of(key: str, count: int) -> int:
    """Return the shard of a transactional id, sink id or consumer group id, out of `count` shards.

    A sink and its members share a shard; see `coordinator_key`. The function is part of the storage format.
    """
    return zlib.crc32(coordinator_key(key).encode("utf-8", "surrogatepass")) % count


def shard_replicas(nodes: int, topic_factor: int = MIN_REPLICAS) -> int:
    """Return the replication factor of the shards in a cluster of this many nodes.

    It follows a higher `default_replication_factor`, or transactions and consumer groups would survive fewer failures
    than the topics that they use.
    """
    return min(max(MIN_REPLICAS, topic_factor), nodes)


def initial_ranges(
    count: int, nodes: Sequence[NodeView], topic_factor: int = MIN_REPLICAS
) -> list[tuple[int, int, tuple[int, ...]]]:
    """Return (first shard, last shard, replicas) of the ranges of a new cluster, with the preferred leader first.

    The nodes form a ring in which racks alternate. Each leads one range and follows its predecessors' ranges.
    """
    racks = racks_of((node.id, node.rack) for node in nodes)
    seen: Counter[object] = Counter()
    order = []
    for node in nodes:
        order.append((seen[racks[node.id]], node.rack or "", node.id))
        seen[racks[node.id]] += 1
    ring = [node_id for _, _, node_id in sorted(order)] * 2
    factor = shard_replicas(len(nodes), topic_factor)
    return [
        (first, last, tuple(ring[index : index + factor]))
        for index, (first, last) in enumerate(split_evenly(0, count, len(nodes)))
    ]


def split_points(first: int, last: int, count: int, nodes: int) -> range:
    """Return where to split the range of shards `first` to `last`, so that no part exceeds one node's share."""
    share = -(-count // nodes)
    return range(first + share, last + 1, share)
