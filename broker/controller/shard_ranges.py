"""Creates the ranges of the coordinator shards, and adapts their number and replication factor to the cluster's size.

Placement then moves their replicas and leaders. Every step follows from the records, so a new controller continues.
Shard ranges are never merged: a cluster that has shrunk leads several of them on each node.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final
from uuid import UUID

from broker.config.topic_names import SHARDS_TOPIC
from broker.controller.reconciler import Reconciler
from broker.metadata import desired, shards, succession
from broker.metadata.next_step import Step
from broker.metadata.node_registry import NodeRegistry, NodeState, views
from broker.metadata.records import RangeRecord
from broker.replicas.topics import RangeTopics
from broker.replicas.view import RangesView
from storage.io.clock import Scheduler
from txn import keys
from txn.store import ABSENT, MetaStore, Put

SETTLE_MS: Final = 10_000
"""Ranges are split only when no node has joined for this long, because nodes are often added one after the other."""


class ShardRanges:
    """Creates and adapts the shard ranges during one controller term. `new_group` allocates a Raft group id."""

    def __init__(
        self,
        store: MetaStore,
        scheduler: Scheduler,
        topics: RangeTopics,
        view: RangesView,
        registry: NodeRegistry,
        reconciler: Reconciler,
        new_group: Callable[[], int],
    ) -> None:
        self._store = store
        self._scheduler = scheduler
        self._topics = topics
        self._view = view
        self._registry = registry
        self._reconciler = reconciler
        self._new_group = new_group

    def create(self, count: int, topic_id: UUID) -> None:
        """Write the ranges of a new cluster's `count` shards, in one batch. Raises StoreFailed."""
        now_ms = self._scheduler.now_ms()
        records = [
            RangeRecord(SHARDS_TOPIC, topic_id.bytes, first, last, replicas, now_ms)
            for first, last, replicas in shards.initial_ranges(
                count, views(self._registry.all(), ()), self._topics.config.default_replication_factor
            )
        ]
        self._store.apply(
            [Put(keys.replicated_range(self._new_group()), one.value(), ABSENT) for one in records]
        )

    def reconcile(self) -> None:
        """Take the next step for each shard range. Raises MetaStoreError."""
        records = self._registry.all().values()
        members = sum(one.node_state in (NodeState.UP, NodeState.DRAINING) for one in records)
        up = [one for one in records if one.node_state is NodeState.UP and not one.dead]
        if not up or not self._store.takes():
            return
        is_settled = (
            all(one.node_state is not NodeState.JOINING for one in records)
            and not self._view.down_nodes()
            # The absolute value, so that a clock that was wrong when a node joined does not hold splits back.
            and all(abs(self._scheduler.now_ms() - one.since_ms) >= SETTLE_MS for one in up)
        )
        factor = shards.shard_replicas(members, self._topics.config.default_replication_factor)
        for group in dict.fromkeys(self._topics.shard_groups):
            self._adapt(group, factor, len(up) if is_settled else 1)

    def _adapt(self, group: int, factor: int, nodes: int) -> None:
        record = self._topics.ranges.get(group)
        if record is None or record.becomes or record.lost:
            return
        if record.factor != factor:
            self._reconciler.apply(
                Step(f"{factor} replicas are wanted", {group: desired.with_factor(record, factor)})
            )
            return
        at = shards.split_points(record.first, record.last, len(self._topics.shard_groups), nodes)
        # Replicas are added first, so that one log is copied instead of several.
        if at and succession.is_at_rest(record) and len(record.replicas) == factor:
            spans = succession.cut(record.first, record.last, at)
            self._reconciler.apply(Step(f"splitting for {nodes} nodes", {group: record}, spans))
