"""Resolution on a cluster: range leaders report outcomes, and the coordinator records them.

A report gives a partition's last stable offset and the aborted ranges below it, including those of transactions
that no coordinator knows. These facts are final, so a report may be late, duplicated, or from a deposed leader.

The coordinator requests reports for the partitions that finished transactions wrote to. It writes aborted ranges,
then resolved offsets, then deletes the transactions' records, so every prefix is safe. See docs/design.md,
"Resolution".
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

MAX_REPORTED_RANGES: Final = 1_000
"""The most aborted ranges in one partition's report. The next report carries the rest."""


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

    # fault point: resolution.partition-report
    def _of(self, partition: Partition) -> PartitionOutcomes:
        limit = partition.last_stable_offset
        is_all = limit == partition.end_offset
        resolved = min(self._outcomes.resolved(partition), limit)
        aborted = sorted(
            (first, last, producer_id)
            for producer_id, first, last in partition.transactions.aborted_within(resolved, limit - 1)
        )
        if len(aborted) > MAX_REPORTED_RANGES:
            limit, is_all = aborted[MAX_REPORTED_RANGES][0], False
            aborted = aborted[:MAX_REPORTED_RANGES]
        # Use the transaction's own first offset in every segment. The segment's start could also be the first
        # offset of another aborted transaction, and both records would get the same key.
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
    """The last offset written to each partition that is not yet resolved."""


class ClusterResolution:
    """The coordinator's side."""

    def __init__(
        self, store: MetaStore, scheduler: Scheduler, topics: RangeTopics, leaders: LeaderClient
    ) -> None:
        self._store = store
        self._scheduler = scheduler
        self._topics = topics
        self._leaders = leaders
        self._waiting: Backlog[_Finished] = Backlog()
        """The finished transactions, ordered per partition by their last offset."""
        self._settled: list[_Finished] = []
        """Fully resolved transactions whose records have yet to be deleted."""
        self._finished_count = 0
        self._timer: Timer | None = None
        self._asked: set[int] = set()

    def finished(self, transaction: Transaction, *, has_header: bool = True) -> None:
        """Queue a committed or aborted transaction for resolution."""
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
        """Request reports for all waiting partitions, with at most one request in flight per range."""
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
            return  # The next controller resumes from the remaining transaction records.
        for group, indexes in wanted.items():
            if group not in self._asked:
                self._asked.add(group)
                request = partial(OutcomesRequest, group, sorted(indexes))
                self._leaders.start_call(
                    group, request, partial(self._on_report, group, self._finished_count)
                )
        self._wake()

    def _on_report(self, group: int, asked_after: int, response: OutcomesResponse | None) -> None:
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
                # An aborted range only grows, because this leader may know less than the previous one.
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
            return  # The next pass or the next controller requests the reports again.

    def _apply(self, ops: list[Op]) -> None:
        for start in range(0, len(ops), BATCH_OPS):
            self._store.apply(ops[start : start + BATCH_OPS], lazily=True)

    def _collect(self, limits: dict[Partition, tuple[int, bool]], asked_after: int) -> None:
        """Delete the records of the transactions that these reports resolve completely.

        An aborted transaction's writes beyond the end of the log were lost, provided that it had finished before
        the report was requested.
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
