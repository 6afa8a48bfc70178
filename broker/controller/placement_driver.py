"""Runs the placement rules on the controller: records the layouts that they choose, and asks for leadership transfers.

Each pass starts from the current state, so a new controller needs nothing from the old one.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from broker.controller.nodes import NodeController
from broker.controller.reconciler import Reconciler
from broker.controller.shard_ranges import ShardRanges
from broker.metadata import desired
from broker.metadata.cluster_view import METADATA
from broker.metadata.next_step import Step
from broker.metadata.node_registry import NodeRecord
from broker.metadata.placement import MoveLeader, NodeView, Plan, Policy, RangeView, decide
from broker.peers.ranges import TransferLeadership
from broker.replicas.loads import Loads
from broker.replicas.raft.metadata_group import METADATA_GROUP
from broker.replicas.raft.term_tasks import TermTasks
from broker.replicas.topics import RangeTopics
from broker.replicas.view import RangesView
from raftish.net.rpc import RpcEndpoint
from raftish.tasks import completion, sleep
from txn.store import MetaStoreError
from wire.admin.cluster import LayoutChange

log = logging.getLogger("sealog")

PASS_INTERVAL_MS: Final = 1_000
END_OF_TIME_MS: Final = 1 << 62
"""A time at which every cooldown is over."""
PASS_COST_FACTOR: Final = 10
"""With very many ranges, passes are skipped so that they take at most a tenth of the time."""
MAX_PASS_INTERVAL_MS: Final = 5_000
TRANSFER_TIMEOUT_MS: Final = 10_000
"""A transfer holds the range's writes back, so one that has failed is repeated only after this long."""
MAX_LEADER_MOVES: Final = 100
"""One pass moves the leaders of up to 2 % of the ranges, and never more than this."""
MAX_FORECAST_MOVES: Final = 50
MAX_FORECAST_VISITS: Final = 2_000
"""Each forecast move may examine every range on the event loop, so large clusters list fewer moves."""


class PlacementDriver:
    """Runs for one controller term."""

    def __init__(
        self,
        scheduler: TermTasks,
        rpc: RpcEndpoint,
        topics: RangeTopics,
        view: RangesView,
        nodes: NodeController,
        reconciler: Reconciler,
        loads: Loads,
    ) -> None:
        self._scheduler = scheduler
        self._rpc = rpc
        self._topics = topics
        self._view = view
        self._nodes = nodes
        self._reconciler = reconciler
        self._loads = loads
        self._plan = Plan()
        self._groups: dict[str, int] = {}
        """The Raft group of each range in the last decision, by name."""
        self._transfers: dict[MoveLeader, int] = {}
        """The monotonic time at which each pending transfer was requested."""
        self._settled: object = None
        """The inputs of the last pass, if they need no move now or after any cooldown."""

    async def run(self, shard_ranges: ShardRanges) -> None:
        cost_ms = 0
        while True:
            await sleep(
                self._scheduler, min(max(PASS_INTERVAL_MS, cost_ms * PASS_COST_FACTOR), MAX_PASS_INTERVAL_MS)
            )
            await completion(partial(self._view.summaries.when_refreshed, self._scheduler))
            began_ms = self._scheduler.monotonic_ms()
            try:
                # First, or a shard range would move a replica to a new node instead of gaining one there.
                shard_ranges.reconcile()
                self._pass()
            except MetaStoreError as error:
                log.info("cannot change the layout now: %s", error)
            cost_ms = self._scheduler.monotonic_ms() - began_ms

    def _pass(self) -> None:
        nodes = self._nodes.views()
        inputs = nodes, self._metadata(), self._view.summaries.version
        if inputs == self._settled:
            return
        # Whatever a range is waiting for is among these inputs.
        self._reconciler.visit(self._topics.unfinished)
        policy = Policy()
        policy = replace(
            policy,
            max_leader_moves=min(
                max(len(self._topics.ranges) // 50, policy.max_leader_moves), MAX_LEADER_MOVES
            ),
        )
        plan = self._plan = self._decide(nodes, policy, self._scheduler.now_ms())
        self._settled = None if plan.moves or self._decide(nodes, policy, END_OF_TIME_MS).moves else inputs
        now_ms = self._scheduler.monotonic_ms()
        self._transfers = {
            move: at_ms
            for move, at_ms in self._transfers.items()
            if move in plan.moves and now_ms - at_ms < TRANSFER_TIMEOUT_MS
        }
        for move in plan.moves:
            group = self._groups[move.range]
            if not isinstance(move, MoveLeader):
                self._reconciler.apply(
                    Step(str(move), {group: desired.placed(self._topics.ranges[group], move)})
                )
            elif move not in self._transfers:
                log.info("%s: %s", move.range, move)
                self._transfers[move] = now_ms
                self._rpc.send(move.source, TransferLeadership(group, move.target))

    def _metadata(self) -> RangeView:
        (status,) = self._view.metadata_status()
        current = frozenset(status.replicas) - status.out_of_sync
        return RangeView(METADATA, status.replicas, status.leader, current, is_metadata=True)

    def _decide(self, nodes: Sequence[NodeView], policy: Policy, now_ms: int) -> Plan:
        ranges = {METADATA_GROUP: self._metadata(), **self._view.summaries.for_placement()}
        for group, stall in self._reconciler.stalls().items():
            ranges[group] = replace(ranges[group], is_stalled=True, stalled_by=stall.target)
        for node in nodes:
            for group in ranges.keys() & node.damaged_groups:
                ranges[group] = replace(ranges[group], damaged=ranges[group].damaged | {node.id})
        self._groups = {one.name: group for group, one in ranges.items()}
        return decide(
            nodes, list(ranges.values()), policy, now_ms, lambda name: self.size_of(self._groups[name]) or 0
        )

    def size_of(self, group: int) -> int | None:
        """Return the approximate size of a range's log in bytes, or None if its leader has not reported it."""
        reported = self._loads.of(group, self._view.of_group(group).leader)
        return reported[0].log_bytes if reported is not None else None

    def transfer_leadership(self, group: int, target: int) -> None:
        """Ask the range's leader, if it has one, to transfer the leadership. The request may be lost."""
        if (leader := self._view.leader_of(group)) is not None:
            self._rpc.send(leader, TransferLeadership(group, target))

    def forecast(self, nodes: Mapping[int, NodeRecord]) -> Plan:
        """Return the coming moves with these nodes. They are decided a few at a time, so later ones may differ."""
        limit = min(MAX_FORECAST_MOVES, 1 + MAX_FORECAST_VISITS // (1 + len(self._topics.ranges)))
        policy = Policy(max_copies=Policy().max_copies + limit, max_leader_moves=limit)
        return self._decide(self._nodes.views(nodes), policy, self._scheduler.now_ms())

    def changes(self) -> Iterator[LayoutChange]:
        """Describe the changes that the last pass found necessary but could not begin."""
        for name, reason in self._plan.waiting:
            yield LayoutChange(name, "move", reason)
        for name in self._plan.queued:
            yield LayoutChange(name, "move", "waiting for other ranges to finish moving")
