"""Executes the plans of `merges` on the controller.

Each pending merge is recorded in the metadata, so it continues under a new controller and after its client has gone.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from broker.controller import merges
from broker.controller.merges import MergeRecord, NotNow, PlacementError
from broker.controller.replica_moves import ReplicaMoves
from broker.metadata.placement import NodeView
from broker.metadata.records import RangeRecord, overlapping, stored_ranges
from broker.replicas.topics import RangeTopics
from storage.io.clock import Scheduler
from txn import keys
from txn.store import Delete, MetaStore, Op, Put
from wire.errors import ErrorCode, KafkaError

log = logging.getLogger("sealog")

NODE_DOWN_TIMEOUT_MS: Final = 30_000
"""A merge is given up if a target node is down for this long. A restart takes less."""
STEP_TIMEOUT_MS: Final = 3_600_000
"""A merge is given up if no replica was added or removed for this long, for example because a disk is full."""


class Merging:
    """Brings the ranges of pending merges onto the same nodes. `size_of` returns a log's bytes, if they are known."""

    def __init__(
        self,
        store: MetaStore,
        topics: RangeTopics,
        scheduler: Scheduler,
        moves: ReplicaMoves,
        nodes: Callable[[], Sequence[NodeView]],
        size_of: Callable[[int], int | None],
    ) -> None:
        self._store = store
        self._topics = topics
        self._scheduler = scheduler
        self._moves = moves
        self._nodes = nodes
        self._size_of = size_of
        self._down_since_ms: dict[int, int] = {}
        self._steps: dict[str, tuple[object, int]] = {}
        """By topic: the last seen replicas of its ranges, and the monotonic time at which they last changed."""

    # Merge records.

    def of(self, topic: str) -> MergeRecord | None:
        """Return the topic's pending merge, or the one that was last given up."""
        found = self._store.get(keys.merge(topic))
        return MergeRecord.of(found.value) if found is not None else None

    def under_way(self) -> Iterator[tuple[str, MergeRecord]]:
        for key, record in self._store.scan(keys.MERGES):
            merge = MergeRecord.of(record.value)
            if not merge.given_up:
                yield key[len(keys.MERGES) :], merge

    def begin(
        self, topic: str, topic_id: bytes, first: int, last: int, parents: dict[int, RangeRecord]
    ) -> None:
        """Choose the target nodes and record the merge.

        Raises:
            KafkaError: INVALID_REPLICA_ASSIGNMENT if the ranges cannot be brought together.
            NotNow: They cannot be brought together yet.
            MetaStoreError: The write failed.
        """
        sizes = {group: self._size_of(group) for group in parents}
        known = {group: size for group, size in sizes.items() if size is not None}
        by_count = {group: one.last - one.first + 1 for group, one in parents.items()}
        weights = known if len(known) == len(parents) else by_count
        try:
            home = merges.choose(parents, self._nodes(), weights.__getitem__)
        except NotNow:
            raise
        except PlacementError as error:
            raise KafkaError(
                ErrorCode.invalid_replica_assignment,
                f"the ranges are on different nodes, and cannot be moved to the same ones: {error}",
            ) from error
        merge = MergeRecord(topic_id, first, last, home)
        self._store.apply([Put(keys.merge(topic), merge.value())])
        log.warning("%s: %s", topic, merges.progress(merge, parents))

    def give_up(self, topic: str, merge: MergeRecord, reason: str) -> None:
        """Record that the merge is cancelled. Raises MetaStoreError."""
        self._store.apply([Put(keys.merge(topic), replace(merge, given_up=reason).value())])
        log.warning("%s: the merge of %d-%d is given up: %s", topic, merge.first, merge.last, reason)

    def done_ops(self, topic: str) -> list[Op]:
        """Return the operations that delete the topic's merge record, for the write that starts a merge."""
        return [Delete(keys.merge(topic))] if self.of(topic) is not None else []

    # Queries.

    def groups(self) -> set[int]:
        """Return the ranges of pending merges. Placement must not move their replicas."""
        return {group for topic, merge in self.under_way() for group in self.parents(topic, merge)}

    def progress(self, topic: str) -> str:
        merge = self.of(topic)
        return merges.progress(merge, self.parents(topic, merge)) if merge is not None else ""

    def parents(self, topic: str, merge: MergeRecord) -> dict[int, RangeRecord]:
        """Return the ranges that overlap the merge, including uncommitted changes to their records."""
        named = self._topics.get(topic)
        if named is None or named.id.bytes != merge.topic_id:
            return {}
        return overlapping(stored_ranges(self._store, named.groups), merge.first, merge.last)

    # Reconciliation.

    def reconcile(self) -> list[tuple[str, MergeRecord, dict[int, RangeRecord]]]:
        """Start the next moves, and return the merges whose ranges are on the same nodes. Raises MetaStoreError."""
        ready = []
        under_way = list(self.under_way())
        if not under_way:
            self._down_since_ms.clear()
            self._steps.clear()
            return []
        views = self._nodes()
        states = self._states(views)
        up = {node.id for node in views if node.state == "up"}
        for topic, merge in under_way:
            parents = self.parents(topic, merge)
            if not parents:
                self._store.apply([Delete(keys.merge(topic))])
                continue
            reason = self._why_not(topic, merge, parents, states)
            if reason:
                self.give_up(topic, merge, reason)
            elif merges.are_together(merge, parents):
                ready.append((topic, merge, parents))
            else:
                for group, move in merges.next_moves(merge, parents, up, self._moves.room()):
                    log.info("%s", move)
                    self._moves.order(group, move)
        return ready

    def _states(self, views: Sequence[NodeView]) -> dict[int, str]:
        """Return the state of each node. A node that has been down only briefly counts as up."""
        now_ms = self._scheduler.monotonic_ms()
        away = {node.id for node in views if node.state == "away"}
        self._down_since_ms = {node: self._down_since_ms.get(node, now_ms) for node in away}
        return {
            node.id: "up"
            if node.id in away and now_ms - self._down_since_ms[node.id] < NODE_DOWN_TIMEOUT_MS
            else node.state
            for node in views
        }

    def _why_not(
        self, topic: str, merge: MergeRecord, parents: dict[int, RangeRecord], states: dict[int, str]
    ) -> str:
        if not merges.are_whole(merge, parents):
            return "its partitions are in other ranges now"
        now_ms = self._scheduler.monotonic_ms()
        step = tuple((group, one.replicas, one.target) for group, one in parents.items())
        before, since_ms = self._steps.get(topic, (None, now_ms))
        self._steps[topic] = step, since_ms if step == before else now_ms
        if step == before and now_ms - since_ms >= STEP_TIMEOUT_MS:
            return "no replica move has progressed for too long"
        return merges.unfit(merge.nodes, states)
