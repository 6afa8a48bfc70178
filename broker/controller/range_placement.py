"""Replicas and leaders are spread over the nodes, and leave one that drains: a
`broker.controller.placement_driver.Surroundings`.

Runs with the controller, on its scheduler, and ends with it.
"""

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
"""Ranges on the move at a time. Each is a copy of a whole log, which a leader's disk and network have to give beside
what clients want; a few at a time keep several leaders busy, as the ranges of one topic have different ones."""


class RangePlacement:
    """`transfer_leadership(leader, group, target)`: that leader shall let the target lead, or it is lost."""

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
        """Ranges whose replicas are somebody else's to move."""
        self.moves = ReplicaMoves(store, topics, scheduler, view.leader_status)
        self._driver = PlacementDriver(self, scheduler, self._policy)

    def close(self) -> None:
        self._driver.close()

    def _policy(self) -> Policy:
        """Each range says how many replicas it should have."""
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

    def emptied(self, node: int) -> None:
        """Noted where members of the metadata's group are changed (`member_changes`)."""
