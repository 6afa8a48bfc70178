"""Turns a node's state into problems, readiness, throughput history and the answers of SealogInspect."""

from __future__ import annotations

import heapq
import logging
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

from broker.config.broker_settings import BrokerSettings
from broker.health.probe import Probe
from broker.metadata.cluster_view import RangeStatus
from broker.monitoring.problems import Finding, Kind, Problems
from broker.replicas.range_summaries import REFRESH_STEP
from raftish.tasks import Future, TaskScope, completion, next_iteration
from storage.io.clock import Scheduler, Timer
from storage.io.disk_guard import is_low
from txn.transaction import NEVER_MS, Transaction
from wire.admin import inspection
from wire.admin.cluster import Node, Range

log = logging.getLogger("sealog")

CHECK_INTERVAL_MS: Final = 2_000
CHECK_COST_FACTOR: Final = 200
"""On a node with very many partitions the interval grows, so that checks take at most 0.5 % of the time."""
HISTORY_SAMPLES: Final = 150
MAX_OPEN_TRANSACTIONS: Final = 1_000
"""In one response."""
DISK_FULL_BYTES: Final = 16 << 20


class DiskSpace(NamedTuple):
    """The size of the data directory's file system, and what the broker may still use of it. -1 if unknown."""

    total_bytes: int = -1
    free_bytes: int = -1


class _Totals(NamedTuple):
    bytes_in: int
    bytes_out: int
    records_in: int
    commits: int
    aborts: int


class Monitor:
    """Watches one node. A simulated node does not call `start`."""

    def __init__(self, probe: Probe, scheduler: Scheduler, settings: BrokerSettings) -> None:
        self.probe = probe
        self.node_id = settings.current.node_id
        self.started_ms = scheduler.now_ms()
        self.problems = Problems(self.node_id)
        self._space: Callable[[], tuple[int, int]] = DiskSpace
        self._connections: Callable[[], int] = int
        self._scheduler = scheduler
        self._settings = settings
        self._history: deque[inspection.Throughput] = deque(maxlen=HISTORY_SAMPLES)
        self._last_sample: tuple[int, _Totals] | None = None
        self._timer: Timer | None = None
        self._interval_ms = CHECK_INTERVAL_MS
        self._tasks = TaskScope()
        self._stopping = False
        self._checked_ms: int | None = None

    def start(self, space: Callable[[], tuple[int, int]], connections: Callable[[], int]) -> None:
        """Check for problems and sample throughput periodically, until `stop`. `space` is `Disk.space`."""
        self._space, self._connections = space, connections
        self._timer = self._scheduler.call_later(0, self._tick)

    def stop(self) -> None:
        """Report the node as not ready from now on, and end the periodic checks."""
        self._stopping = True
        if self._timer is not None:
            self._timer.cancel()

    def _tick(self) -> None:
        self._timer = self._scheduler.call_later(self._interval_ms, self._tick)
        self._tasks.spawn(self._check_and_sample())

    async def _check_and_sample(self) -> None:
        began_ms = self._scheduler.monotonic_ms()
        await self.check()
        self._sample_throughput()
        cost_ms = self._scheduler.monotonic_ms() - began_ms
        # The cap keeps one pause of the whole process from suspending the checks for hours.
        self._interval_ms = min(max(CHECK_INTERVAL_MS, cost_ms * CHECK_COST_FACTOR), 10 * CHECK_INTERVAL_MS)

    # Health

    @property
    def phase(self) -> inspection.Phase:
        """Whether the node is starting, serving or stopping."""
        if self._stopping:
            return "stopping"
        return "serving" if self.probe.replicas.has_started else "starting"

    @property
    def ready(self) -> bool:
        """Whether the node should receive clients, as of the last `check`."""
        return self.phase == "serving" and not self.problems.blocks_readiness

    def check(self) -> Future[None]:
        """Bring `problems` up to date. That takes one event-loop iteration per `REFRESH_STEP` affected ranges."""
        self._checked_ms = self._scheduler.monotonic_ms()
        return self._tasks.spawn(self._check())

    async def _check(self) -> None:
        await completion(partial(self.probe.view.summaries.when_refreshed, self._scheduler))
        faults, now_ms = list(self.probe.faults()), self._scheduler.now_ms()
        down, ranges = self.probe.view.down_nodes(), self.probe.ranges_at_risk()
        findings = [
            *faults,
            *(() if any(one.kind is Kind.DISK_FULL for one in faults) else self._disk_findings()),
            *self._node_findings(down),
            *self._transaction_findings(),
        ]
        found = self.problems.describe(findings, now_ms)
        for start in range(0, len(ranges), REFRESH_STEP):
            if start:
                await next_iteration(self._scheduler)
            some = ranges[start : start + REFRESH_STEP]
            found |= self.problems.describe(self._range_findings(some, down), now_ms)
        self.problems.update(found, now_ms)

    def refresh(self, max_age_ms: int) -> None:
        """Start a `check` unless the last one is recent enough. For callers that anyone can trigger."""
        if self._checked_ms is None or self._scheduler.monotonic_ms() - self._checked_ms > max_age_ms:
            self.check()

    def disk_space(self) -> DiskSpace:
        try:
            return DiskSpace(*self._space())
        except OSError as error:
            log.debug("cannot read the free space of the data directory: %s", error)
            return DiskSpace()

    def _disk_findings(self) -> Iterator[Finding]:
        total, free = self.disk_space()
        if is_low(total, free, self._settings.current.disk_reserve_bytes):
            kind = Kind.DISK_FULL if free < DISK_FULL_BYTES else Kind.DISK_LOW
            message = f"node {self.node_id} has {free >> 20:,} MiB of {total >> 20:,} MiB free in its data directory"
            yield Finding(kind, f"node {self.node_id}", message)

    def _node_findings(self, down: Collection[int]) -> Iterator[Finding]:
        if self.probe.view.controller() < 0:
            message = (
                f"node {self.node_id} knows no controller; a majority of the nodes must be up and connected"
            )
            yield Finding(Kind.NO_CONTROLLER, f"node {self.node_id}", message)
        nodes = self.probe.nodes() if down else ()
        for node_id in sorted(down):
            message = f"node {node_id} is unreachable"
            if any(node.id == node_id and node.dead for node in nodes):
                message += (
                    f" and counts as dead; {_describe_replacement(node_id, nodes, self.probe.view.ranges())}"
                )
            yield Finding(Kind.NODE_UNREACHABLE, f"node {node_id}", message)

    def _range_findings(self, ranges: Sequence[RangeStatus], down: Collection[int]) -> Iterator[Finding]:
        for one in ranges:
            if is_leaderless(one, down):
                yield Finding(Kind.RANGE_LEADERLESS, one.name, f"range {one.name} has no leader")
            elif one.leader == self.node_id:
                in_sync = len(set(one.replicas).difference(one.out_of_sync))
                wanted = max(len(one.replicas), one.wanted or 0)
                if in_sync < wanted:
                    message = f"range {one.name} has {in_sync} of {wanted} replicas in sync"
                    yield Finding(Kind.RANGE_UNDER_REPLICATED, one.name, message)

    def _transaction_findings(self) -> Iterator[Finding]:
        now_ms, limit_ms = self._scheduler.now_ms(), self._settings.current.transaction_stuck_ms
        for one in self.probe.open_transactions():
            if now_ms - one.created_ms > limit_ms:
                message = (
                    f"transaction {one.transactional_id!r} has been open for {(now_ms - one.created_ms) // 1000:,} s "
                    "and blocks read_committed consumers of its partitions"
                )
                yield Finding(Kind.TRANSACTION_STUCK, one.transactional_id, message)

    # Throughput

    def _sample_throughput(self) -> None:
        bytes_in = bytes_out = records_in = 0
        for _, partitions in self.probe.topics():
            for partition in partitions:
                bytes_in += partition.bytes_in
                bytes_out += partition.bytes_out
                records_in += partition.records_in
        stats = self.probe.transaction_stats
        totals = _Totals(bytes_in, bytes_out, records_in, stats.commits, sum(stats.aborts.values()))
        now_ms = self._scheduler.now_ms()
        if self._last_sample is not None and now_ms > self._last_sample[0]:
            seconds = (now_ms - self._last_sample[0]) / 1000
            # A deleted topic takes its counters with it, so a total can shrink.
            rates = {
                name: max(now - before, 0) / seconds
                for name, now, before in zip(_Totals._fields, totals, self._last_sample[1], strict=True)
            }
            self._history.append(inspection.Throughput(time_ms=now_ms, **rates))
        self._last_sample = now_ms, totals

    # SealogInspect

    def describe_node(self) -> inspection.NodeStatus:
        """Report the node's state, with the problems of the last `check`."""
        probe, space = self.probe, self.disk_space()
        sizes = [len(partitions) for _, partitions in probe.topics()]
        return inspection.NodeStatus(
            node_id=self.node_id,
            cluster_id=probe.cluster_id(),
            controller=probe.view.controller(),
            phase=self.phase,
            ready=self.ready,
            now_ms=self._scheduler.now_ms(),
            started_ms=self.started_ms,
            connections=self._connections(),
            disk_total_bytes=space.total_bytes,
            disk_free_bytes=space.free_bytes,
            topics=len(sizes),
            partitions=sum(sizes),
            open_transactions=sum(1 for _ in probe.open_transactions()),
            nodes=tuple(probe.nodes()),
            ranges=tuple(probe.ranges()),
            problems=tuple(self.problems.active),
            throughput=tuple(self._history),
            last_backup_ms=last.started_ms if (last := probe.tiering.catalog.backup.last) else None,
            changes=tuple(probe.changes()),
        )

    def describe_transactions(
        self, request: inspection.DescribeTransactions, is_visible: Callable[[str], bool]
    ) -> inspection.Transactions:
        """Report the transactions that this node coordinates and that match the request's filters.

        Args:
            is_visible: Whether the caller may describe a transactional id.
        """
        stats, name = self.probe.transaction_stats, request.transactional_id
        producer_ids = set(request.producer_ids) if request.producer_ids is not None else None
        undecided = [
            one
            for one in self.probe.open_transactions()
            if name in (None, one.transactional_id)
            and (producer_ids is None or one.producer_id in producer_ids)
            and is_visible(one.transactional_id)
        ]
        oldest = heapq.nsmallest(MAX_OPEN_TRANSACTIONS, undecided, key=lambda one: one.created_ms)
        recent = (*stats.recent_commits, *stats.recent_aborts) if producer_ids is None else ()
        stuck_before_ms = self._scheduler.now_ms() - self._settings.current.transaction_stuck_ms
        return inspection.Transactions(
            now_ms=self._scheduler.now_ms(),
            open_count=len(undecided),
            open=tuple(_describe_open(self.probe, one, stuck_before_ms) for one in oldest),
            finished=tuple(
                inspection.FinishedTransaction(
                    transactional_id=transactional_id,
                    producer_id=producer_id,
                    started_ms=started_ms,
                    finished_ms=finished_ms,
                    partitions=partitions,
                    abort_cause=cause.value if cause is not None else None,
                )
                for transactional_id, producer_id, started_ms, finished_ms, partitions, cause in recent
                if name in (None, transactional_id) and is_visible(transactional_id)
            ),
        )


def is_leaderless(one: Range | RangeStatus, down: Collection[int]) -> bool:
    """Whether a range has no leader, or its last known leader is among the unreachable nodes."""
    return one.leader < 0 or one.leader in down


def _describe_replacement(dead: int, nodes: Sequence[Node], ranges: Sequence[RangeStatus]) -> str:
    """Say what becomes of a dead node's replicas."""
    # Only the metadata group has no replication factor.
    held = [one for one in ranges if dead in one.replicas and one.wanted is not None]
    if not held:
        return "it holds no replicas any more"
    down = {node.id for node in nodes if node.away}
    if offline := sum(is_leaderless(one, down) for one in held):
        return f"{offline} of its replicas cannot be rebuilt elsewhere, because their ranges have no leader"
    up = {node.id for node in nodes if node.state == "UP"} - down
    if stuck := sum(up.issubset(one.replicas) and len(one.replicas) <= (one.wanted or 0) for one in held):
        return f"no spare node can take {stuck} of its replicas: start it, or add a node"
    return f"its replicas are being rebuilt on other nodes ({len(held)} left)"


def _describe_open(
    probe: Probe, transaction: Transaction, stuck_before_ms: int
) -> inspection.OpenTransaction:
    member = transaction.membership
    partitions, groups = probe.awaited_votes(transaction)
    return inspection.OpenTransaction(
        transactional_id=transaction.transactional_id,
        producer_id=transaction.producer_id,
        producer_epoch=transaction.epoch,
        sequence=transaction.txn_seq,
        state=transaction.state.value.lower(),
        started_ms=transaction.created_ms,
        is_stuck=transaction.created_ms < stuck_before_ms,
        deadline_ms=transaction.deadline_ms
        if transaction.deadline_ms < NEVER_MS and not transaction.must_wait
        else None,
        awaited_partitions=tuple(sorted(partitions)),
        awaited_groups=tuple(sorted(groups)),
        must_wait=transaction.must_wait,
        partitions=tuple(sorted(transaction.partitions)),
        groups=tuple(sorted(transaction.groups)),
        member_of=inspection.Sink(**member._asdict()) if member is not None else None,
    )
