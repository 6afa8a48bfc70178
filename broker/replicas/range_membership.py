"""Brings the Raft groups of this node's replicas in line with their records. See docs/raft.md, "Replica moves".

A leader changes its group's membership towards the record's goal, and ends its log when the record plans a split or
merge. A node deletes its replica when the committed record no longer lists it. Two barriers make that safe:

- A leader catches up with the metadata before it changes the membership, so it never undoes a predecessor's move.
- A leader reports a move as done only after a Raft barrier, so no later leader can still be following an older record.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import Final

from broker.metadata import moves
from broker.metadata.cluster_view import NO_NODE
from broker.peers.ranges import ReplicaDropped
from broker.replicas.hosted import HostedReplica, Stage
from broker.replicas.leaderships import Leaderships, best_target
from broker.replicas.manager import ReplicaManager
from broker.replicas.raft.metadata_barrier import MetadataBarrier
from broker.replicas.view import RangesView
from raftish.core.membership import Change, ChangeRefused, Step
from raftish.core.raft import NotLeader, NotNow
from raftish.host.group import Group, GroupFailed
from raftish.net.rpc import RpcEndpoint
from raftish.tasks import Task, TaskScope, completion, next_iteration, sleep
from storage.io.clock import Scheduler

log = logging.getLogger("sealog")

RETRY_MS: Final = 100
"""How often a range that is being changed looks at its followers. An event for that would burden every write."""
RESEND_MS: Final = 1_000


class RangeMembership:
    """Runs one task for each local replica that differs from its record. All others cost nothing."""

    def __init__(
        self,
        rpc: RpcEndpoint,
        scheduler: Scheduler,
        replica_manager: ReplicaManager,
        view: RangesView,
        leaderships: Leaderships,
        metadata_barrier: MetadataBarrier,
    ) -> None:
        self._node_id = rpc.node_id
        self._rpc = rpc
        self._scheduler = scheduler
        self._replica_manager = replica_manager
        self._view = view
        self._leaderships = leaderships
        self._metadata_barrier = metadata_barrier
        self._tasks = TaskScope()
        self._running: dict[int, Task[None]] = {}

    def close(self) -> None:
        self._tasks.close()

    def touch(self, group: int) -> None:
        """Start the range's task again, because its record, its leader or its local replica has changed."""
        if group in self._running:
            self._running[group].cancel()
        self._running[group] = task = self._tasks.spawn(self._reconcile(group))
        task.add_done_callback(partial(self._forget, group))

    def _forget(self, group: int, task: object) -> None:
        del self._running[group]

    async def _reconcile(self, number: int) -> None:
        await next_iteration(
            self._scheduler
        )  # `touch` is called from within Raft and the metadata's watches.
        manager = self._replica_manager
        while (hosted := manager.hosted.get(number)) is not None:
            if self._node_id not in hosted.record.holders and not hosted.record.lost:
                # A starting node replays old records, and a later one may list it again.
                if manager.has_started and hosted.stage in (Stage.HERE, Stage.FAILED):
                    log.info("range group %d has moved away from this node", number)
                    manager.depart(number)
            elif not manager.leads(hosted) or await self._lead(hosted):
                return
            await sleep(self._scheduler, RETRY_MS)
        await self._report_dropped(number)

    async def _report_dropped(self, group: int) -> None:
        manager = self._replica_manager
        while (record := manager.record(group)) is not None and moves.dropped(record, self._node_id):
            controller = self._view.controller()
            if controller != NO_NODE and manager.has_dropped(group):
                self._rpc.send(controller, ReplicaDropped(group))
            await sleep(self._scheduler, RESEND_MS)

    async def _lead(self, hosted: HostedReplica) -> bool:
        """Do what the record asks of the leader. Return False if that has to be tried again."""
        group, led, record = hosted.raft_group, hosted.range, hosted.record
        assert group is not None
        assert led is not None
        term = group.raft.term
        try:
            if not moves.is_done(record.goal, group.raft.membership):
                await self._metadata_barrier.catch_up()
            await self._change_members(hosted, group, term)
            if record.target:
                await completion(partial(group.barrier, term=term))
                hosted.confirmed_step = term, record.step
                hosted.note_change()
            self._leaderships.changed([hosted.number])
            if record.becomes and not led.replica.is_retired:
                if led.has_committed_in_term and not (led.replica.is_retiring or led.is_held):
                    led.replica.retire()
                return False
        except (NotLeader, NotNow, ChangeRefused, GroupFailed) as error:
            log.debug("cannot change the members of range group %d now: %s", hosted.number, error)
            return False
        return True

    async def _change_members(self, hosted: HostedReplica, group: Group, term: int) -> None:
        """Return when the committed membership is the record's goal. Raises like `Group.change_members`."""
        raft, goal, committed = group.raft, hosted.record.goal, group.raft.commit
        while raft.leadership is not None and raft.term == term and self._replica_manager.leads(hosted):
            if raft.memberships.index <= raft.commit:
                if moves.is_done(goal, raft.membership):
                    return
                intact = raft.leadership.intact(committed) & self._view.members.live_nodes()
                reported = self._view.members.directory.damaged_groups
                damaged = [node for node in reported if hosted.number in reported[node]]
                change = moves.next_change(goal, raft.membership, intact, damaged)
                if change == Change(Step.REMOVE, self._node_id):
                    self._leaderships.transfer_leadership(
                        hosted.number, best_target(group, raft.membership.voters - intact)
                    )
                elif change is not None:
                    group.change_members(change)
                    log.info("range group %d: %s node %d", hosted.number, change.step.value, change.node)
            await sleep(self._scheduler, RETRY_MS)
        raise NotLeader(raft.leader)
