"""Serves the requests that change a topic's layout: splits, merges, seals, reassignments and replication factors.

A request only writes what it wants into the range records. The reconciler does the rest, also under a new controller
and after the client has gone. Concurrent requests for the same result make one change.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from broker.controller import writes
from broker.controller.nodes import NodeController
from broker.controller.placement_driver import PlacementDriver
from broker.controller.reconciler import Reconciler
from broker.controller.writes import commit, storage_error, stored_topic
from broker.metadata import desired, succession
from broker.metadata.desired import Progress, Targets
from broker.metadata.layout_policy import Arranged
from broker.metadata.next_step import Step
from broker.metadata.placement import GIVING_UP
from broker.metadata.records import RangeRecord, overlapping, stored_ranges
from broker.replicas.raft.term_tasks import TermTasks
from broker.replicas.seals import Seals
from broker.replicas.topics import RangeTopics, ReplicatedTopic
from txn.store import MetaStore, MetaStoreError, Op
from wire.errors import ErrorCode, KafkaError

TIMEOUT_MS: Final = 30_000
"""How long a request waits for its result. A change that has begun continues after the timeout."""

Done = Callable[[Arranged | KafkaError], None]


class LayoutRequests:
    """Runs for one controller term."""

    def __init__(
        self,
        store: MetaStore,
        scheduler: TermTasks,
        topics: RangeTopics,
        nodes: NodeController,
        reconciler: Reconciler,
        placement: PlacementDriver,
        seals: Seals,
        check_room: Callable[[list[int]], None],
    ) -> None:
        self._check_room = check_room
        self._store = store
        self._scheduler = scheduler
        self._topics = topics
        self._nodes = nodes
        self._reconciler = reconciler
        self._placement = placement
        self._seals = seals
        self._max_ranges = topics.config.limits.ranges_per_topic

    def _committed(self, topic: ReplicatedTopic) -> dict[int, RangeRecord]:
        return {group: self._topics.ranges[group] for group, _ in topic.groups}

    # Splits, merges and seals.

    def split(self, topic: ReplicatedTopic, at: Sequence[int], done: Done) -> None:
        """Make each partition in `at` the first of a range. A conflicting merge in progress is cancelled.

        Args:
            done: Gets the resulting ranges, or a KafkaError: INVALID_PARTITIONS for an index outside the topic,
                POLICY_VIOLATION at the limit of ranges or replicas, UNKNOWN_TOPIC_OR_PARTITION if the topic is
                deleted, or REQUEST_TIMED_OUT.
        """
        self._scheduler.spawn(_respond(topic, partial(self._split, topic, at), done))
        self._reconciler.wake()

    def merge(self, topic: ReplicatedTopic, first: int, last: int, done: Done) -> None:
        """Merge the ranges that hold partitions `first` to `last`, which must be range boundaries.

        If the ranges are on different nodes, their replicas are moved first. `done` is as in `split`; it also gets
        INVALID_REPLICA_ASSIGNMENT if the replicas cannot be brought together or the merge is cancelled.
        """
        self._scheduler.spawn(_respond(topic, partial(self._merge, topic, first, last), done))
        self._reconciler.wake()

    def seal(self, topic: ReplicatedTopic, partition: int, done: Done) -> None:
        """Seal the active segment of the range that holds `partition`. See `Seals.seal`."""
        self._scheduler.spawn(_respond(topic, partial(self._seals.seal, topic, partition), done))

    def progress(self, topic: ReplicatedTopic) -> list[str]:
        """Describe the topic's unfinished changes and its merges that were given up, for operators."""
        ranges = self._committed(topic)
        failures = sorted({one.failed_merge for one in ranges.values() if one.failed_merge})
        return [
            *map(str, self._reconciler.changes(ranges)),
            *(f"a merge was given up: {one}" for one in failures),
        ]

    async def _split(self, topic: ReplicatedTopic, at: Sequence[int]) -> Arranged:
        deadline_ms = self._scheduler.monotonic_ms() + TIMEOUT_MS
        await self._wait(topic, deadline_ms)
        count = len(topic.partitions)
        if not all(0 <= partition < count for partition in at):
            raise KafkaError(
                ErrorCode.invalid_partitions, f"topic {topic.name!r} has partitions 0 to {count - 1}"
            )
        latest = stored_ranges(self._store, topic.groups)
        cut = [one for one in latest.values() for _ in succession.cut(one.first, one.last, at)[1:]]
        self._check_room([node for one in cut for node in one.replicas])
        for merge in dict.fromkeys(one.merge for one in latest.values()):
            if merge is not None and (within := [one for one in at if merge.first < one <= merge.last]):
                reason = f"a split at {within[0]} was asked for"
                self._store.apply(self._reconciler.operations(desired.without_merge(latest, merge, reason)))
        changed = False
        while not set(at) <= {first for first, _ in topic.spans}:
            if desired.range_count(stored_ranges(self._store, topic.groups).values(), at) > self._max_ranges:
                raise KafkaError(ErrorCode.policy_violation, f"a topic has at most {self._max_ranges} ranges")
            for group, record in self._committed(topic).items():
                spans = succession.cut(record.first, record.last, at)
                if len(spans) > 1 and succession.is_at_rest(record) and record.merge is None:
                    changed |= self._reconciler.apply(Step("splitting", {group: record}, spans))
            await self._wait(topic, deadline_ms)
        return Arranged(topic.spans, changed)

    async def _merge(self, topic: ReplicatedTopic, first: int, last: int) -> Arranged:
        deadline_ms = self._scheduler.monotonic_ms() + TIMEOUT_MS
        changed = has_begun = False
        while True:
            await self._wait(topic, deadline_ms)
            ranges = self._committed(topic)
            parents = overlapping(ranges, first, last)
            records = list(parents.values())
            if parents != overlapping(stored_ranges(self._store, topic.groups), first, last):
                continue
            if any(one.merge and (one.merge.first, one.merge.last) == (first, last) for one in records):
                has_begun = True
            elif has_begun and (reason := max(one.failed_merge for one in records)):
                raise KafkaError(ErrorCode.invalid_replica_assignment, f"the merge was given up: {reason}")
            elif any(one.desired or not succession.is_at_rest(one) for one in records):
                continue
            elif first > last or not records or (records[0].first, records[-1].last) != (first, last):
                there = ", ".join(f"{record.first}..{record.last}" for record in ranges.values())
                raise KafkaError(
                    ErrorCode.invalid_partitions,
                    f"partitions {first}..{last} of {topic.name!r} are not whole ranges; there are {there}",
                )
            elif len(records) == 1:
                return Arranged(topic.spans, changed)
            elif succession.same_members(records):
                changed |= self._reconciler.apply(Step("merging", parents, [(first, last)]))
            elif all(len(one.replicas) <= one.factor for one in records):  # Surplus replicas go first.
                changed = has_begun = self._reconciler.apply(self._gather(parents))

    def _gather(self, parents: dict[int, RangeRecord]) -> Step:
        weights = {group: size for group in parents if (size := self._placement.size_of(group)) is not None}
        if len(weights) < len(parents):
            weights = {group: one.last - one.first + 1 for group, one in parents.items()}
        nodes = {node.id: node for node in self._nodes.views()}
        return Step("gathering replicas for a merge", desired.with_merge(parents, nodes, weights))

    async def _wait(self, topic: ReplicatedTopic, deadline_ms: int) -> None:
        """Wait for the next reconciliation pass, in which the store accepts writes.

        Raises:
            KafkaError: The deadline has passed, or the topic was deleted.
        """
        if self._scheduler.monotonic_ms() > deadline_ms:
            progress = "\n".join(self.progress(topic))
            raise KafkaError(
                ErrorCode.request_timed_out,
                progress or f"the ranges of {topic.name!r} are still being changed",
            )
        await self._reconciler.next_pass()
        if self._topics.get(topic.name) is not topic:
            raise KafkaError(ErrorCode.unknown_topic_or_partition, f"topic {topic.name!r} was deleted")

    # Reassignments and replication factors.

    def eligible_nodes(self) -> set[int]:
        """Return the members that are not being drained or removed. Some may be down."""
        return {node.id for node in self._nodes.views() if node.state not in GIVING_UP}

    def reassign(self, topic: ReplicatedTopic, targets: Targets, done: writes.Done) -> None:
        """Record validated targets, all or none. They replace those of pending reassignments.

        `done` gets INVALID_REPLICA_ASSIGNMENT if the topic would need more than `limits.ranges_per_topic` ranges.
        """
        what = f"the reassignment of topic {topic.name!r}"
        commit(self._store, what, partial(self._reassign_ops, topic, targets), done)

    def _reassign_ops(self, topic: ReplicatedTopic, targets: Targets) -> list[Op]:
        stored_topic(self._store, topic)
        before = stored_ranges(self._store, topic.groups)
        after = desired.reassigned(before, targets)
        needed, limit = desired.range_count(after.values()), self._max_ranges
        if needed > max(limit, desired.range_count(before.values())):
            raise KafkaError(
                ErrorCode.invalid_replica_assignment,
                f"the assignment needs {needed} ranges, and limits.ranges_per_topic is {limit}: "
                "give consecutive partitions the same replicas",
            )
        return self._reconciler.operations(
            {group: one for group, one in after.items() if one != before[group]}
        )

    def set_replication_factor(self, topic: ReplicatedTopic, factor: int, done: writes.Done) -> None:
        """Record a validated replication factor. Placement then adds or removes replicas.

        `done` gets REASSIGNMENT_IN_PROGRESS while the topic is being reassigned, split or merged.
        """
        what = f"the replication factor of topic {topic.name!r}"
        commit(self._store, what, partial(self._factor_ops, topic, factor), done)

    def _factor_ops(self, topic: ReplicatedTopic, factor: int) -> list[Op]:
        record = stored_topic(self._store, topic)
        ranges = stored_ranges(self._store, topic.groups)
        if any(one.becomes or one.merge or one.reassignments for one in ranges.values()) or record.value[
            "partitions"
        ] != len(topic.partitions):
            raise KafkaError(
                ErrorCode.reassignment_in_progress,
                f"topic {topic.name!r} is being reassigned, split, merged or grown; try again afterwards",
            )
        return self._reconciler.operations(
            {group: desired.with_factor(one, factor) for group, one in ranges.items()}
        )

    def reassignments(self, topic: ReplicatedTopic, *, cancellable: bool = False) -> list[Progress]:
        """Return the topic's pending reassignments in partition order.

        A reassignment whose last step is not yet committed is pending, because Metadata responses do not show its
        result. It is no longer `cancellable`.
        """
        ranges = stored_ranges(self._store, topic.groups).values()
        if not cancellable and not any(record.reassignments for record in ranges):
            ranges = self._committed(topic).values()
        return [desired.progress(one, record) for record in ranges for one in record.reassignments]


async def _respond(topic: ReplicatedTopic, change: Callable[[], Awaitable[Arranged]], done: Done) -> None:
    result: Arranged | KafkaError
    try:
        result = await change()
    except MetaStoreError as failure:
        result = storage_error(f"topic {topic.name!r}", failure)
    except KafkaError as refused:
        result = refused
    done(result)
