"""Carries out the replica and leader placement that clients request: reassignments and preferred leader elections.

Pending reassignments are recorded in the metadata, so they continue under a new controller. See
docs/operations/cluster.md, "Reassigning partitions".
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Final

from broker.controller.merging import Merging
from broker.controller.range_placement import RangePlacement
from broker.controller.split_merge import SplitMergeController
from broker.controller.writes import Done, commit, stored_topic
from broker.metadata import reassignments, succession
from broker.metadata.layout_policy import Arranged
from broker.metadata.moves import next_move
from broker.metadata.placement import GIVING_UP, NodeView
from broker.metadata.reassignments import Progress, Reassignment, Targets
from broker.metadata.records import RangeRecord, overlapping, put_range, stored_ranges
from broker.replicas.topics import RangeTopics, ReplicatedTopic
from txn import keys
from txn.participant.partition import Partition
from txn.store import Delete, MetaStore, MetaStoreError, Op, Put
from wire.errors import ErrorCode, KafkaError

log = logging.getLogger("sealog")

TOPICS_PER_PASS: Final = 200
"""If more topics are being reassigned, they take turns."""


class Reassigner:
    """Moves the replicas and leaders of partitions where a client wants them, for one controller term."""

    def __init__(
        self,
        store: MetaStore,
        topics: RangeTopics,
        *,
        placement: RangePlacement,
        layouts: SplitMergeController,
        merging: Merging,
        nodes: Callable[[], Sequence[NodeView]],
    ) -> None:
        self._store = store
        self._topics = topics
        self._placement = placement
        self._layouts = layouts
        self._merging = merging
        self._nodes = nodes
        self._splitting: set[str] = set()
        """The topics for which a split request is running."""
        self._transfers: set[int] = set()
        """The ranges whose leader was asked to step aside since the last pass."""
        self._turns = self._all_pending()
        """The topics that have yet to be advanced in this round."""
        self._free_moves = 0
        """How many more replica moves the current pass may start."""

    # Requests.

    def eligible_nodes(self) -> set[int]:
        """Return the members that are not being drained or removed. Some may be down."""
        return {node.id for node in self._nodes() if node.state not in GIVING_UP}

    def reassign(self, topic: ReplicatedTopic, targets: Targets, done: Done) -> None:
        """Record validated targets, all or none. They replace those of pending reassignments.

        `done` gets INVALID_REPLICA_ASSIGNMENT if the topic would need more than `limits.ranges_per_topic` ranges.
        """
        what = f"the reassignment of topic {topic.name!r}"
        commit(self._store, what, partial(self._reassign_ops, topic, targets), done)

    def _reassign_ops(self, topic: ReplicatedTopic, targets: Targets) -> list[Op]:
        stored_topic(self._store, topic)
        ranges, before = stored_ranges(self._store, topic.groups), self._pending(topic)
        pending, staying = reassignments.requested(before, ranges, targets)
        needed = reassignments.range_count(pending, ranges.values())
        limit = self._topics.config.limits.ranges_per_topic
        if needed > max(limit, reassignments.range_count(before, ranges.values())):
            raise KafkaError(
                ErrorCode.invalid_replica_assignment,
                f"the assignment needs {needed} ranges, and limits.ranges_per_topic is {limit}: "
                "give consecutive partitions the same replicas",
            )
        pins = [
            put_range(group, replace(ranges[group], assigned=True))
            for group in sorted(staying)
            if not ranges[group].assigned
        ]
        return [*pins, _write(topic, pending)]

    def set_replication_factor(self, topic: ReplicatedTopic, factor: int, done: Done) -> None:
        """Record a validated replication factor. Placement then adds or removes replicas.

        `done` gets REASSIGNMENT_IN_PROGRESS while the topic is being reassigned, split or merged.
        """
        what = f"the replication factor of topic {topic.name!r}"
        commit(self._store, what, partial(self._factor_ops, topic, factor), done)

    def _factor_ops(self, topic: ReplicatedTopic, factor: int) -> list[Op]:
        record = stored_topic(self._store, topic)
        ranges = stored_ranges(self._store, topic.groups)
        merge = self._merging.of(topic.name)
        if (
            self._pending(topic)
            or (merge is not None and not merge.given_up)
            or any(one.becomes for one in ranges.values())
            or record.value["partitions"] != len(topic.partitions)
        ):
            raise KafkaError(
                ErrorCode.reassignment_in_progress,
                f"topic {topic.name!r} is being reassigned, split, merged or grown; try again afterwards",
            )
        return [put_range(group, replace(one, wanted=factor)) for group, one in ranges.items()]

    def reassignments(self, topic: ReplicatedTopic) -> list[Progress]:
        """Return the topic's pending reassignments in partition order."""
        pending = self._pending(topic)
        ranges = stored_ranges(self._store, topic.groups) if pending else {}
        return [
            reassignments.progress(one, record)
            for one in pending
            for record in overlapping(ranges, one.first, one.last).values()
        ]

    def transfer_leadership(self, partition: Partition, node: int) -> None:
        """Ask the leader of the partition's range to hand it to `node`. The request may be lost."""
        group = self._topics.group_of(partition)
        if group is not None and group not in self._transfers:
            self._transfers.add(group)
            self._placement.move_leader(group, node)

    def groups(self) -> set[int]:
        """Return the ranges of pending reassignments. Placement must not move their replicas."""
        return {
            group
            for topic, pending in self._all_pending()
            for one in pending
            for group in overlapping(self._committed_ranges(topic), one.first, one.last)
        }

    # Records.

    def _pending(self, topic: ReplicatedTopic) -> list[Reassignment]:
        found = self._store.get(keys.reassignment(topic.name))
        if found is None or found.value["topic_id"] != topic.id.bytes:
            return []
        return reassignments.decode(found.value)

    def _all_pending(self) -> Iterator[tuple[ReplicatedTopic, list[Reassignment]]]:
        for key, _ in self._store.scan(keys.REASSIGNMENTS):
            topic = self._topics.get(key[len(keys.REASSIGNMENTS) :])
            if topic is not None and (pending := self._pending(topic)):
                yield topic, pending

    def _committed_ranges(self, topic: ReplicatedTopic) -> dict[int, RangeRecord]:
        return {group: self._topics.ranges[group] for group, _ in topic.groups}

    # Reconciliation.

    def reconcile(self) -> None:
        """Advance the pending reassignments by one step."""
        self._transfers.clear()
        topics = list(islice(self._turns, TOPICS_PER_PASS))
        if len(topics) < TOPICS_PER_PASS:
            self._turns = self._all_pending()
        if not topics or not self._store.takes():
            return
        states = {node.id: node.state for node in self._nodes()}
        members = {node for node, state in states.items() if state != "leaving"}
        up = {node for node, state in states.items() if state in ("up", "draining")}
        self._free_moves = self._placement.moves.room()
        try:
            for topic, pending in topics:
                self._reconcile_topic(topic, pending, members, up)
        except MetaStoreError as error:
            log.info("cannot advance the partition reassignments now: %s", error)

    def _reconcile_topic(
        self, topic: ReplicatedTopic, pending: list[Reassignment], members: set[int], up: set[int]
    ) -> None:
        ranges, committed = stored_ranges(self._store, topic.groups), self._committed_ranges(topic)
        remaining = []
        split_at: set[int] = set()
        for one in pending:
            mine = overlapping(ranges, one.first, one.last)
            label = f"{topic.name}: the reassignment of partitions {one.first}-{one.last}"
            # Placement works from the committed records, so it must not get a range back before they are final.
            if all(
                record.lost or (record == committed[group] and reassignments.is_placed(record, one.target))
                for group, record in mine.items()
            ):
                log.info("%s to nodes %s is complete", label, list(one.target.replicas))
            elif gone := set(one.target.replicas) - members:
                log.warning("%s is cancelled, because node %d has been removed", label, min(gone))
                if members.issuperset(one.original.replicas):
                    remaining.append(replace(one, target=one.original))
            else:
                remaining.append(one)
                self._cancel_merge(topic, one)
                for group, record in mine.items():
                    split_at |= self._advance(one, group, record, up)
        if remaining != pending:
            self._store.apply([_write(topic, remaining)])
        if split_at and topic.name not in self._splitting:
            self._splitting.add(topic.name)
            self._layouts.split(topic, sorted(split_at), partial(self._split_ended, topic))

    def _advance(self, one: Reassignment, group: int, record: RangeRecord, up: set[int]) -> set[int]:
        """Take the next step for one range, or return the partitions at which it has to be split first."""
        if record.becomes or record.lost or reassignments.is_placed(record, one.target):
            return set()
        edges = {edge for edge in (one.first, one.last + 1) if record.first < edge <= record.last}
        if edges and succession.is_at_rest(record):
            return edges
        completed = reassignments.completed(record, one.target)
        if completed is not None:
            self._store.apply([put_range(group, completed)])
            return set()
        # A move that is running must end, or be cancelled if its node is down, before the range can be split.
        move = next_move(record, record.goal if edges else one.target.replicas, up, "it was reassigned")
        if move is not None and (record.target or self._free_moves > 0):
            self._free_moves -= not record.target
            log.info("%s", move)
            self._placement.moves.order(group, move)
        return set()

    def _cancel_merge(self, topic: ReplicatedTopic, one: Reassignment) -> None:
        """A merge that gathers the same ranges on other nodes would undo each move of the reassignment."""
        merge = self._merging.of(topic.name)
        if merge is not None and not merge.given_up and merge.first <= one.last and one.first <= merge.last:
            self._merging.give_up(
                topic.name, merge, f"partitions {one.first}-{one.last} are being reassigned"
            )

    def _split_ended(self, topic: ReplicatedTopic, result: Arranged | KafkaError) -> None:
        self._splitting.discard(topic.name)
        if isinstance(result, KafkaError):
            log.warning("%s: a reassignment is waiting for a split: %s", topic.name, result.message)


def _write(topic: ReplicatedTopic, pending: Sequence[Reassignment]) -> Op:
    key = keys.reassignment(topic.name)
    return Put(key, reassignments.encode(topic.id.bytes, pending)) if pending else Delete(key)
