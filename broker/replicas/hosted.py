"""One replica of a range on this node, and the stages of its life."""

from __future__ import annotations

import logging
from collections.abc import Callable
from enum import Enum
from typing import Final

from broker.metadata.records import RangeRecord
from broker.replicas.raft.min_insync import ReplicaWaiters
from broker.replicas.raft.range_group import RangeGroup
from raftish.host.group import Group
from raftish.tasks import TaskScope
from storage.log.replicated.log_start import SegmentDeleter
from storage.log.replicated.replica import RangeReplica
from storage.segment.log_ends import LogEnds

log = logging.getLogger("sealog")


class Stage(Enum):
    MAKING = "being made or opened"
    HERE = "here"
    REMOVING = "being removed"
    FAILED = "failed"


TRANSITIONS: Final = {
    Stage.MAKING: {Stage.HERE, Stage.FAILED},
    Stage.HERE: {Stage.REMOVING, Stage.FAILED},
    Stage.REMOVING: set[Stage](),
    Stage.FAILED: {Stage.MAKING, Stage.REMOVING},
}


class HostedReplica:
    """A range's replica on this node. `number` is the id of its Raft group, and `on_change` gets it at every change."""

    def __init__(
        self, number: int, record: RangeRecord, ends: LogEnds, on_change: Callable[[int], None]
    ) -> None:
        self._on_change = on_change
        self.number = number
        self.record = record
        self.lsn = 0
        """The metadata index of `record`."""
        self.initial_term = 0
        """The term in the hard state before this process opened the replica."""
        self.confirmed_step = (0, 0)
        """(term, `RangeRecord.step`) of the last move after which a barrier has confirmed this node as the leader."""
        self.ready_step = -1
        """As in `LeaderStatus`."""
        self.stage = Stage.MAKING
        self.range: RangeGroup | None = None
        self.replica_waiters: ReplicaWaiters | None = None
        """Created by the first write whose `min.insync.replicas` is above the majority."""
        self.deleter: SegmentDeleter | None = None
        self.damage: str | None = None
        """Why the replica's files must be rebuilt. It may still be serving."""
        self.ends = ends
        self.repair: TaskScope | None = None
        """The running repair, if there is one."""
        self.snapshot_install: TaskScope | None = None
        """The snapshot installation that is queued or running, if there is one."""
        self.leader_since_ms = self.leader_since_monotonic_ms = 0
        """When the leader or the term last changed, on the wall clock and on the monotonic clock."""

    def move(self, stage: Stage) -> None:
        if stage not in TRANSITIONS[self.stage]:
            raise AssertionError(
                f"group {self.number}: invalid change from {self.stage.name} to {stage.name}"
            )
        self.stage = stage
        self.note_change()

    def note_change(self) -> None:
        """Make the node's periodic tasks look at this replica again."""
        self._on_change(self.number)

    def mark_damaged(self, damage: BaseException) -> None:
        if self.damage is None:
            log.error("The replica of range %s on this node is damaged: %s", self.name, damage)
        self.damage = str(damage)
        self.note_change()

    def stop_snapshot_install(self) -> None:
        if self.snapshot_install is not None:
            self.snapshot_install.close()
            self.snapshot_install = None

    def stop_repair(self) -> None:
        if self.repair is not None:
            self.repair.close()

    @property
    def name(self) -> str:
        """The range's name, as operators see it."""
        return self.record.name

    @property
    def has_failed(self) -> bool:
        """Whether this replica has stopped because of a storage error."""
        return self.stage is Stage.FAILED

    @property
    def is_faulty(self) -> bool:
        """Whether this replica has failed or is damaged."""
        replica = self.replica
        has_errors = replica is not None and (replica.damage is not None or replica.failure is not None)
        return has_errors or self.has_failed or self.damage is not None

    @property
    def is_coming_up(self) -> bool:
        return self.stage is Stage.MAKING

    @property
    def replica(self) -> RangeReplica | None:
        return self.range.replica if self.range is not None else None

    @property
    def raft_group(self) -> Group | None:
        """The replica's Raft group, from when it has joined until it is taken offline."""
        return self.range.group if self.range is not None else None


class HostedReplicas(dict[int, HostedReplica]):
    """A node's replicas in any stage, by Raft group id. Only the `ReplicaManager` adds and removes them."""

    def replica_of(self, group: int) -> RangeReplica | None:
        hosted = self.get(group)
        return hosted.replica if hosted is not None and hosted.stage is not Stage.REMOVING else None
