"""Sums over the shards of a node, to which the limits of transactions apply.

The sums are computed when a limit is checked, so a shard that moves away has nothing to give back. A shard that
arrives may take the node over a limit, which then refuses only what is new.
"""

from __future__ import annotations

from broker.coordinator.manager import ShardManager


class ShardTotals:
    """Implements `txn.core.node.NodeTotals`."""

    def __init__(self, shards: ShardManager) -> None:
        self._shards = shards

    def transactional_ids(self) -> int:
        return sum(len(one.ids) for one in self._shards.coordinators())

    def open_transactions(self) -> int:
        return sum(map(len, self._shards.open_transactions.values()))

    def open_transactions_of(self, owner: str) -> int:
        return sum(one.table.by_owner[owner] for one in self._shards.coordinators())

    def multi_producer_transactions(self) -> int:
        return sum(len(one.multi_producer) for one in self._shards.coordinators())

    def sinks(self) -> int:
        return sum(one.multi_producer.sink_count() for one in self._shards.coordinators())
