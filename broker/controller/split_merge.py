"""Splits and merges the ranges of a topic while it serves traffic: the controller's side.

1. The controller writes the planned children into the parents' records. The parents' leaders then end their logs.
2. When all parents have ended, one metadata write retires them and creates the children. The nodes then build and serve
their replicas of the children.
3. The parents' records are deleted when every member has the children.

Each step follows from the records, so a new controller continues the work. A request states the wanted result, so
concurrent requests for the same result make one change. See docs/internals/peer-protocol.md, "Split, merge and seal".
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from broker.controller.merges import NotNow
from broker.controller.merging import Merging
from broker.controller.writes import storage_error
from broker.metadata import succession
from broker.metadata.layout_policy import Arranged
from broker.metadata.records import RangeRecord, overlapping, put_range, stored_range, stored_ranges
from broker.peers.ranges import LeaderStatus
from broker.replicas.raft.term_tasks import TermTasks
from broker.replicas.seals import Seals
from broker.replicas.topics import RangeTopics, ReplicatedTopic
from raftish.tasks import Signal
from storage.io.clock import Paced
from txn import keys
from txn.store import ABSENT, Delete, MetaStore, MetaStoreError, Op, Put
from wire.errors import ErrorCode, KafkaError

log = logging.getLogger("sealog")

RECONCILE_MS: Final = 200
TIMEOUT_MS: Final = 30_000
"""How long a request waits for its result. A change that has begun continues after the timeout."""

Done = Callable[[Arranged | KafkaError], None]
Parents = dict[int, RangeRecord]


class SplitMergeController:
    """Serves split, merge and seal requests for one controller term.

    Args:
        led: Returns the status that a range's leader last reported.
        new_group: Allocates the id of a new Raft group.
        merging: Moves the replicas of ranges onto the same nodes before a merge.
    """

    def __init__(
        self,
        store: MetaStore,
        topics: RangeTopics,
        scheduler: TermTasks,
        *,
        led: Callable[[int], LeaderStatus | None],
        new_group: Callable[[], int],
        seals: Seals,
        merging: Merging,
    ) -> None:
        self._store = store
        self._topics = topics
        self._scheduler = scheduler
        self._led = led
        self._new_group = new_group
        self._max_ranges = topics.config.limits.ranges_per_topic
        self._merging = merging
        self._seals = seals
        self._next_pass = Signal()
        self._is_reconciling = False
        self._passes = Paced(scheduler, RECONCILE_MS, self.reconcile)
        self._passes.wake()

    # Requests.

    def split(self, topic: ReplicatedTopic, at: Sequence[int], done: Done) -> None:
        """Make each partition in `at` the first of a range. A conflicting merge in progress is cancelled.

        Args:
            done: Gets the resulting ranges, or a KafkaError: INVALID_PARTITIONS for an index outside the topic,
                POLICY_VIOLATION at the limit of ranges, UNKNOWN_TOPIC_OR_PARTITION if the topic is deleted, or
                REQUEST_TIMED_OUT.
        """
        self._scheduler.spawn(_respond(topic, partial(self._split, topic, at), done))
        self.reconcile()

    def merge(self, topic: ReplicatedTopic, first: int, last: int, done: Done) -> None:
        """Merge the ranges that hold partitions `first` to `last`, which must be range boundaries.

        If the ranges are on different nodes, their replicas are moved first. `done` is as in `split`; it also gets
        INVALID_REPLICA_ASSIGNMENT if the replicas cannot be brought together or the merge is cancelled.
        """
        self._scheduler.spawn(_respond(topic, partial(self._merge, topic, first, last), done))
        self.reconcile()

    def seal(self, topic: ReplicatedTopic, partition: int, done: Done) -> None:
        """Seal the active segment of the range that holds `partition`. See `Seals.seal`."""
        self._scheduler.spawn(_respond(topic, partial(self._seals.seal, topic, partition), done))

    def progress(self, topic: ReplicatedTopic) -> list[str]:
        """Describe the topic's running or cancelled splits and merges, for operators."""
        lines = [self._merging.progress(topic.name)] if self._merging.of(topic.name) is not None else []
        return lines + [
            f"{one.first}-{one.last} becomes {', '.join(f'{first}-{last}' for _, first, last in one.becomes)}"
            for group, _ in topic.groups
            if (one := self._topics.ranges[group]).becomes
        ]

    def merge_under_way(self) -> str:
        """Return the name of a topic that is being merged, or an empty string."""
        return next((topic for topic, _ in self._merging.under_way()), "")

    def _cancel_conflicting_merge(self, topic: ReplicatedTopic, at: Sequence[int]) -> None:
        merge = self._merging.of(topic.name)
        within = [one for one in at if merge is not None and merge.first < one <= merge.last]
        if merge is not None and not merge.given_up and within:
            self._merging.give_up(topic.name, merge, f"a split at {within[0]} was asked for")

    async def _split(self, topic: ReplicatedTopic, at: Sequence[int]) -> Arranged:
        deadline_ms = self._scheduler.monotonic_ms() + TIMEOUT_MS
        await self._wait(topic, deadline_ms)
        count = len(topic.partitions)
        if not all(0 <= partition < count for partition in at):
            raise KafkaError(
                ErrorCode.invalid_partitions, f"topic {topic.name!r} has partitions 0 to {count - 1}"
            )
        self._cancel_conflicting_merge(topic, at)
        changed = False
        while True:
            ranges = stored_ranges(self._store, topic.groups)
            to_split = [
                group
                for group, record in ranges.items()
                if any(record.first < partition <= record.last for partition in at)
            ]
            if not to_split:
                return Arranged(topic.spans, changed)
            group = next((group for group in to_split if succession.is_at_rest(ranges[group])), None)
            if group is None:
                await self._wait(topic, deadline_ms)
                continue
            starts = {one.first for one in ranges.values()}
            planned = {first for one in ranges.values() for _, first, _ in one.becomes}
            if len(starts.union(planned, at)) > self._max_ranges:
                raise KafkaError(ErrorCode.policy_violation, f"a topic has at most {self._max_ranges} ranges")
            record = ranges[group]
            self.record_request({group: record}, succession.cut(record.first, record.last, at))
            changed = True

    async def _merge(self, topic: ReplicatedTopic, first: int, last: int) -> Arranged:
        deadline_ms = self._scheduler.monotonic_ms() + TIMEOUT_MS
        changed = has_begun = False
        obstacle = ""
        while True:
            await self._wait(topic, deadline_ms, obstacle)
            merge = self._merging.of(topic.name)
            is_this = merge is not None and (merge.first, merge.last) == (first, last)
            if merge is not None and not merge.given_up:
                has_begun |= is_this
                continue
            if merge is not None and is_this and has_begun:
                raise KafkaError(
                    ErrorCode.invalid_replica_assignment, f"the merge was given up: {merge.given_up}"
                )
            parents = self._parents_at_rest(topic, first, last)
            if parents is None:
                continue
            if len(parents) == 1:
                return Arranged(topic.spans, changed)
            if succession.same_members(list(parents.values())):
                self.record_request(parents, [(first, last)])
                changed = True
            elif all(
                len(one.replicas) <= one.factor for one in parents.values()
            ):  # surplus replicas go first
                try:
                    self._merging.begin(topic.name, topic.id.bytes, first, last, parents)
                    changed = has_begun = True
                except NotNow as reason:
                    obstacle = str(reason)

    def _parents_at_rest(self, topic: ReplicatedTopic, first: int, last: int) -> Parents | None:
        """Return the ranges of partitions `first` to `last`, or None while one of them is being changed."""
        ranges = stored_ranges(self._store, topic.groups)
        if not ranges:
            return None  # the topic is being deleted
        parents = overlapping(ranges, first, last)
        records = list(parents.values())
        if not all(succession.is_at_rest(record) for record in records):
            return None
        if first > last or not records or (records[0].first, records[-1].last) != (first, last):
            there = ", ".join(f"{record.first}..{record.last}" for record in ranges.values())
            raise KafkaError(
                ErrorCode.invalid_partitions,
                f"partitions {first}..{last} of {topic.name!r} are not whole ranges; there are {there}",
            )
        return parents

    async def _wait(self, topic: ReplicatedTopic, deadline_ms: int, obstacle: str = "") -> None:
        """Wait for the next reconciliation pass, in which the store accepts writes.

        Raises:
            KafkaError: The deadline has passed, or the topic was deleted.
        """
        if self._scheduler.monotonic_ms() > deadline_ms:
            progress = self._merging.progress(topic.name) or obstacle
            raise KafkaError(
                ErrorCode.request_timed_out,
                progress or f"the ranges of {topic.name!r} are still being changed",
            )
        self._passes.wake()
        await self._next_pass.wait()
        if self._topics.get(topic.name) is not topic:
            raise KafkaError(ErrorCode.unknown_topic_or_partition, f"topic {topic.name!r} was deleted")

    # Reconciliation.

    def reconcile(self) -> None:
        """Advance all splits and merges. Runs when records or leader statuses change, and periodically while busy."""
        if self._topics.changing or self.merge_under_way() or not self._store.takes():
            self._passes.wake()
        if self._is_reconciling or not self._store.takes():
            return
        self._is_reconciling = True
        try:
            self._next_pass.notify()
            for topic, merge, parents in self._merging.reconcile():
                log.info(
                    "%s: the ranges of partitions %d-%d are on the same nodes; merging them",
                    topic,
                    merge.first,
                    merge.last,
                )
                self.record_request(parents, [(merge.first, merge.last)])
            self._create_children()
            self._delete_parents()
        except MetaStoreError as error:
            log.info("cannot split or merge ranges now: %s", error)
        finally:
            self._is_reconciling = False

    def record_request(self, parents: Parents, spans: Sequence[succession.Span]) -> None:
        """Write children with these spans into the parents' latest records. Raises MetaStoreError."""
        children = [(self._new_group(), first, last) for first, last in spans]
        ops: list[Op] = [
            put_range(group, succession.requested(one, children)) for group, one in parents.items()
        ]
        if len(parents) > 1:
            ops += self._merging.done_ops(next(iter(parents.values())).topic)
        self._store.apply(ops)

    def _create_children(self) -> None:
        """Create the children of each split or merge whose parents have all ended their logs."""
        changes: dict[tuple[tuple[int, int, int], ...], Parents] = {}
        for group, told in self._changing():
            if not told.retired:
                changes.setdefault(told.becomes, {})[group] = told
        for parents in changes.values():
            leader_statuses = {group: led for group in parents if (led := self._led(group)) is not None}
            newest = {
                group: record for group in parents if (record := stored_range(self._store, group)) is not None
            }
            if newest.keys() != parents.keys() or any(one.retired for one in newest.values()):
                continue
            if all(
                succession.has_ended(record, leader_statuses.get(group)) for group, record in newest.items()
            ):
                retired, children = succession.succeeded(newest, leader_statuses, self._scheduler.now_ms())
                ops = [put_range(group, one) for group, one in retired.items()]
                ops += [
                    Put(keys.replicated_range(group), one.value(), ABSENT) for group, one in children.items()
                ]
                self._store.apply(ops)
                log.info("range groups %s are replaced by %s", sorted(retired), sorted(children))

    def _delete_parents(self) -> None:
        """Delete the records of retired ranges that are no longer needed."""
        for group, record in self._changing():
            if not record.retired or stored_range(self._store, group) is None:
                continue
            leader_statuses = {child: self._led(child) for child, _, _ in record.becomes}
            if succession.is_over(record, self._topics.ranges, leader_statuses):
                self._store.apply([Delete(keys.replicated_range(group))])

    def _changing(self) -> list[tuple[int, RangeRecord]]:
        return [(group, self._topics.ranges[group]) for group in sorted(self._topics.changing)]


async def _respond(topic: ReplicatedTopic, change: Callable[[], Awaitable[Arranged]], done: Done) -> None:
    result: Arranged | KafkaError
    try:
        result = await change()
    except MetaStoreError as failure:
        result = storage_error(f"topic {topic.name!r}", failure)
    except KafkaError as refused:
        result = refused
    done(result)
