"""Settlement where ranges are led elsewhere (design, sections 6 and 14): leaders report, the coordinator records.

A leader's report of a partition: up to which offset all outcomes are known there (its last stable offset), and the
aborted ranges below, those that no coordinator has heard of included. All of it is final, so a report may be late,
repeated, or of a leader that is one no more. The coordinator asks for reports of the partitions that finished
transactions wrote to, records them (aborted ranges, then what is resolved, then deletions: every prefix is safe), and
collects the headers.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import partial
from typing import Final

from broker.peers.transactions import OutcomesRequest, OutcomesResponse, PartitionOutcomes
from broker.replicas.leader_client import LeaderClient
from broker.replicas.topics import RangeTopics
from broker.replicas.transactions.outcomes import Outcomes
from broker.replicas.view import RangesView
from raftish.net.rpc import Respond, RpcEndpoint
from storage.io.clock import Scheduler, Timer
from txn import keys
from txn.coordinator.resolution import BATCH_OPS, PASS_DELAY_MS, deletions
from txn.participant.backlog import Backlog
from txn.participant.partition import Partition
from txn.store import MetaStore, Op, Put, StoreFailed
from txn.transaction import State, Transaction, span

MOST_RANGES: Final = 1_000
"""In one report of a partition; the rest comes with the next one."""


class Reports:
    """Serves `OutcomesRequest` at the leader of a range.

    The limit is reported per segment, because a replica that is behind may not have the last segment yet.
    """

    def __init__(self, topics: RangeTopics, view: RangesView, outcomes: Outcomes, rpc: RpcEndpoint) -> None:
        self._topics = topics
        self._view = view
        self._outcomes = outcomes
        rpc.serve(OutcomesRequest, self._report)

    def _report(self, peer: int, request: OutcomesRequest, respond: Respond[OutcomesResponse]) -> None:
        group, indexes = request.group, request.partitions
        partitions = self._topics.partitions_of(group)
        wanted = [partitions[index] for index in indexes if index in partitions]
        replica = self._topics.replica_of(group)
        if not wanted or not all(
            one.log is replica and self._view.leads(one) and self._view.group_has_committed_in_term(group)
            for one in wanted
        ):
            respond(None)
            return
        respond(OutcomesResponse([self._of(partition) for partition in wanted]))

    def _of(self, partition: Partition) -> PartitionOutcomes:
        limit = partition.last_stable_offset
        is_all = limit == partition.end_offset
        resolved = min(self._outcomes.resolved(partition), limit)
        aborted = sorted(
            (first, last, producer_id)
            for producer_id, first, last in partition.transactions.aborted_within(resolved, limit - 1)
        )
        if len(aborted) > MOST_RANGES:
            limit, is_all = aborted[MOST_RANGES][0], False
            aborted = aborted[:MOST_RANGES]
        # By its true first offset in every segment, with which nobody else's begins: another aborted transaction may
        # have begun where the segment does, and both would be one record.
        ranges = [
            (segment_id, first, min(last, end - 1, limit - 1), producer_id)
            for first, last, producer_id in aborted
            for segment_id, _, end in partition.segments_within(first, min(last, limit - 1))
        ]
        segments = [
            (segment_id, min(end, limit))
            for segment_id, _, end in partition.segments_within(resolved, limit - 1)
        ]
        return PartitionOutcomes(partition.index, limit, is_all, segments, ranges)


@dataclass(slots=True, eq=False)
class _Finished:
    number: int
    key: keys.TxnKey
    op_count: int
    aborted: bool
    lasts: dict[Partition, int]
    """What is not on record yet: per partition the last offset that it wrote."""


class ClusterResolution:
    """The coordinator's side; in place of a `txn.coordinator.resolution.Resolution`."""

    def __init__(
        self, store: MetaStore, scheduler: Scheduler, topics: RangeTopics, leaders: LeaderClient
    ) -> None:
        self._store = store
        self._scheduler = scheduler
        self._topics = topics
        self._leaders = leaders
        self._waiting: Backlog[_Finished] = Backlog()
        """By the last offset that each wrote."""
        self._settled: list[_Finished] = []
        """All of them is on record; their headers still stand."""
        self._finished_count = 0
        self._timer: Timer | None = None
        self._asked: set[int] = set()

    def finished(self, transaction: Transaction, *, has_header: bool = True) -> None:
        """A transaction reached its end."""
        assert has_header
        self._finished_count += 1
        lasts = {partition: span(segments)[1] for partition, segments in transaction.writes.items()}
        aborted = transaction.state is State.ABORTED
        finished = _Finished(self._finished_count, transaction.key, transaction.op_count, aborted, lasts)
        for partition, last in lasts.items():
            self._waiting.add(partition, last, finished)
        if not lasts:
            self._settled.append(finished)
        self._wake()

    def forget_partition(self, partition: Partition) -> None:
        for finished in self._waiting.take(partition):
            self._done_with(finished, partition)

    def _done_with(self, finished: _Finished, partition: Partition) -> None:
        del finished.lasts[partition]
        if not finished.lasts:
            self._settled.append(finished)

    def _wake(self) -> None:
        if self._timer is None and (self._waiting or self._settled):
            self._timer = self._scheduler.call_later(PASS_DELAY_MS, self._pass)

    def _pass(self) -> None:
        """Ask for reports of all that is waited for, one question per range at a time."""
        self._timer = None
        if not self._store.takes():
            self._wake()
            return
        wanted: dict[int, set[int]] = {}
        for partition in self._waiting.partitions():
            group = self._topics.group_of(partition)
            record = self._topics.ranges.get(group) if group is not None else None
            if group is None or (record is not None and record.lost):
                self.forget_partition(partition)
            else:
                wanted.setdefault(group, set()).add(partition.index)
        try:
            self._collect({}, 0)
        except StoreFailed:
            return  # another node leads, and goes on with the headers that stand
        for group, indexes in wanted.items():
            if group not in self._asked:
                self._asked.add(group)
                request = partial(OutcomesRequest, group, sorted(indexes))
                self._leaders.start_call(group, request, partial(self._told, group, self._finished_count))
        self._wake()

    def _told(self, group: int, asked_after: int, response: OutcomesResponse | None) -> None:
        self._asked.discard(group)
        if response is None:
            return
        partitions = self._topics.partitions_of(group)
        aborted: list[Op] = []
        moved: list[Op] = []
        limits: dict[Partition, tuple[int, bool]] = {}
        segments: dict[int, dict[int, int]] = {}
        for index, limit, is_all, resolved, ranges in response.partitions:
            partition = partitions.get(index)
            if partition is None:
                continue
            limits[partition] = limit, is_all
            for segment_id, first, last, producer_id in ranges:
                key = keys.aborted(segment_id, index, first)
                record = self._store.get(key)
                # As what is resolved, it only grows: this leader may know less than the one that reported before.
                if record is None or record.value[0] < last:
                    aborted.append(Put(key, [last, producer_id]))
            for segment_id, until in resolved:
                segments.setdefault(segment_id, {})[index] = until
        for segment_id, offsets in segments.items():
            key = keys.resolved(segment_id)
            record = self._store.get(key)
            known: dict[int, int] = record.value if record is not None else {}
            grown = {index: limit for index, limit in offsets.items() if limit > known.get(index, 0)}
            if grown:
                moved.append(Put(key, {**known, **grown}))
        try:
            self._apply(aborted + moved)
            self._collect(limits, asked_after)
        except StoreFailed:
            return  # another node leads, or these are asked for again

    def _apply(self, ops: list[Op]) -> None:
        for start in range(0, len(ops), BATCH_OPS):
            self._store.apply(ops[start : start + BATCH_OPS], lazily=True)

    def _collect(self, limits: dict[Partition, tuple[int, bool]], asked_after: int) -> None:
        """The headers of those of which all is on record.

        What an aborted one wrote above all that is there is gone, should it have been closed when that was asked for.
        """
        for partition, (limit, is_all) in limits.items():
            for finished in self._waiting.take(partition, math.inf if is_all else limit):
                last = finished.lasts[partition]
                if last < limit or (is_all and finished.aborted and finished.number <= asked_after):
                    self._done_with(finished, partition)
                else:
                    self._waiting.add(partition, last, finished)
        self._apply([op for one in self._settled for op in deletions(one.key, one.op_count)])
        self._settled.clear()
