"""The coordinator shards that serve on this node."""

from __future__ import annotations

from collections.abc import Iterator

from broker.coordinator.shard import CoordinatorShard
from txn.participant.partition import Partition


class LocalShards:
    """Finds a shard by its number, and passes the node's events on to all shards."""

    def __init__(self) -> None:
        self._shards: dict[int, CoordinatorShard] = {}

    def __iter__(self) -> Iterator[CoordinatorShard]:
        return iter(list(self._shards.values()))

    def get(self, number: int) -> CoordinatorShard | None:
        return self._shards.get(number)

    def add(self, shard: CoordinatorShard) -> None:
        """Register a shard whose load is durable."""
        self._shards[shard.number] = shard
        shard.reconfigure()  # the settings may have changed during the load

    def remove(self, number: int) -> None:
        """Stop routing to a shard. Its owner closes it."""
        self._shards.pop(number, None)

    def reconfigure(self) -> None:
        """Apply this node's changed settings."""
        for shard in self:
            shard.reconfigure()

    def forget_partition(self, partition: Partition) -> None:
        """Remove a partition of a deleted topic from all transactions."""
        for shard in self:
            shard.forget_partition(partition)
