"""Connects the `PlacementDriver` to the cluster: spreads replicas and leaders, and empties draining nodes."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Final

from broker.controller.placement_driver import PlacementDriver
from broker.controller.replica_moves import REPLICA_MOVES, ReplicaMoves
from broker.metadata.cluster_view import METADATA
from broker.metadata.node_registry import NodeRecord, NodeRegistry
from broker.metadata.placement import Move, MoveLeader, Policy, RangeView
from broker.peers.ranges import TransferLeadership
from broker.replicas.raft.metadata_group import METADATA_GROUP
from broker.replicas.topics import RangeTopics
from broker.replicas.view import RangesView
from raftish.net.rpc import RpcEndpoint
from storage.io.clock import Scheduler
from txn.store import MetaStore

MAX_LEADER_MOVES: Final = 100
"""One pass moves the leaders of up to 2 % of the ranges, and never more than this."""


class RangePlacement:
    """The `PlacementContext` of one controller term."""

    def __init__(
        self,
        registry: NodeRegistry,
        topics: RangeTopics,
        view: RangesView,
        scheduler: Scheduler,
        rpc: RpcEndpoint,
        store: MetaStore,
    ) -> None:
        self._registry = registry
        self._view = view
        self._scheduler = scheduler
        self._rpc = rpc
        self.held: Callable[[], Collection[int]] = tuple
        """Returns the ranges whose replicas a merge or a reassignment is moving."""
        self.moves = ReplicaMoves(store, topics, view.leader_status)
        self._ranges: Sequence[RangeView] = ()
        """The last result of `ranges`, which was computed from the next two attributes."""
        self._views: Mapping[int, RangeView] | None = None
        self._other_inputs: tuple[list[RangeView], frozenset[int]] | None = None
        self._groups: dict[str, int] = {}
        """The Raft group of each of `_ranges`, by name."""
        if view.has_peers:
            PlacementDriver(self, scheduler, self._policy)

    def _policy(self) -> Policy:
        leader_moves = min(max(len(self._ranges) // 50, Policy().max_leader_moves), MAX_LEADER_MOVES)
        return Policy(max_leader_moves=leader_moves, max_replica_moves=REPLICA_MOVES)

    def nodes(self) -> Mapping[int, NodeRecord]:
        return self._registry.all()

    def down_nodes(self) -> Collection[int]:
        return self._view.down_nodes()

    def when_ready(self, then: Callable[[], None]) -> None:
        self._view.summaries.when_refreshed(self._scheduler, then)

    def ranges(self) -> Sequence[RangeView]:
        metadata = [one.for_placement() for one in self._view.metadata_status()]
        views, held = self._view.summaries.for_placement(), frozenset(self.held())
        if views is not self._views or (metadata, held) != self._other_inputs:
            self._views, self._other_inputs = views, (metadata, held)
            self._groups = {one.name: group for group, one in views.items()}
            self._ranges = metadata + [
                replace(one, is_fixed=True) if group in held else one for group, one in views.items()
            ]
        return self._ranges

    def order(self, move: Move) -> None:
        group = METADATA_GROUP if move.range == METADATA else self._groups[move.range]
        if isinstance(move, MoveLeader):
            self._rpc.send(move.source, TransferLeadership(group, move.target))
        else:
            self.moves.order(group, move)

    def move_leader(self, group: int, target: int) -> None:
        """Ask the range's leader, if it has one, to transfer the leadership. The request may be lost."""
        leader = self._view.leader_of(group)
        if leader is not None:
            self._rpc.send(leader, TransferLeadership(group, target))
