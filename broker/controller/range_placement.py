"""Connects the `PlacementDriver` to the cluster: spreads replicas and leaders, and empties draining nodes."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Final

from broker.controller.placement_driver import PlacementDriver
from broker.controller.replica_moves import ReplicaMoves
from broker.metadata.cluster_view import METADATA, range_name
from broker.metadata.node_registry import NodeRecord, NodeRegistry
from broker.metadata.placement import Move, MoveLeader, Policy, RangeView
from broker.metadata.records import RangeRecord
from broker.replicas.raft.metadata_group import METADATA_GROUP
from broker.replicas.topics import RangeTopics
from broker.replicas.view import RangesView
from storage.io.clock import Scheduler
from txn.store import MetaStore

REPLICA_MOVES: Final = 4
"""The number of concurrent replica moves. Each copies a whole log, in competition with clients for the leader's disk
and network. A few at a time keep several leaders busy."""


class RangePlacement:
    """The `PlacementContext` of one controller term.

    Args:
        transfer_leadership: Takes the current leader, the Raft group and the target node. The request may be lost.
    """

    def __init__(
        self,
        registry: NodeRegistry,
        topics: RangeTopics,
        view: RangesView,
        scheduler: Scheduler,
        transfer_leadership: Callable[[int, int, int], None],
        store: MetaStore,
    ) -> None:
        self._registry = registry
        self._topics = topics
        self._view = view
        self._transfer_leadership = transfer_leadership
        self.held: Callable[[], Collection[int]] = tuple
        """Returns the ranges whose replicas a merge or a reassignment is moving."""
        self.moves = ReplicaMoves(store, topics, scheduler, view.leader_status)
        self._driver = PlacementDriver(self, scheduler, self._policy)

    def close(self) -> None:
        self._driver.close()

    def _policy(self) -> Policy:
        """The policy needs no replication factor, because each range has its own."""
        return Policy(max_replica_moves=REPLICA_MOVES)

    def in_charge(self) -> bool:
        return True

    def nodes(self) -> Mapping[int, NodeRecord]:
        return self._registry.all()

    def down_nodes(self) -> Collection[int]:
        return self._view.down_nodes()

    def ranges(self) -> Sequence[RangeView]:
        records = self._topics.ranges
        held = {self._name(records[group]) for group in self.held() if group in records}
        lost = {self._name(one) for one in records.values() if one.lost}
        lost -= {self._name(one) for one in records.values() if not one.lost}
        return [
            replace(one.for_placement(), is_fixed=one.is_fixed or one.name in held)
            for one in self._view.ranges()
            if one.name not in lost
        ]

    @staticmethod
    def _name(record: RangeRecord) -> str:
        return range_name(record.topic, record.first, record.last)

    def order(self, move: Move) -> None:
        if move.range == METADATA:
            assert isinstance(move, MoveLeader), "all nodes are members of it"
            self._transfer_leadership(move.source, METADATA_GROUP, move.target)
            return
        for group, record in self._topics.ranges.items():
            if self._name(record) != move.range:
                continue
            if not isinstance(move, MoveLeader):
                self.moves.order(group, move)
            else:
                self._transfer_leadership(move.source, group, move.target)

    def move_leader(self, group: int, target: int) -> None:
        """Ask the range's leader, if it has one, to transfer the leadership. The request may be lost."""
        leader = self._view.leader_of(group)
        if leader is not None:
            self._transfer_leadership(leader, group, target)

    def emptied(self, node: int) -> None:
        """Do nothing: `MemberChanges` marks the node as removed."""
