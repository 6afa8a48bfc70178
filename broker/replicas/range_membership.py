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
from broker.peers.transfer import ReplicaStatesRequest
from broker.replicas.changes import NodeChanges
from broker.replicas.hosted import HostedReplica, Stage
from broker.replicas.leaderships import Leaderships, best_target
from broker.replicas.manager import ReplicaManager
from broker.replicas.raft.metadata_barrier import MetadataBarrier
from broker.replicas.view import RangesView
from raftish.core.membership import Change, ChangeRefused, Step
from raftish.core.raft import NotLeader, NotNow
from raftish.host.group import Group, GroupFailed
from raftish.net.rpc import Retry, RpcEndpoint, RpcFailed
from raftish.tasks import Task, TaskScope, any_of, completion, gather, next_iteration, sleep
from storage.io.clock import Scheduler

log = logging.getLogger("sealog")

RETRY_MS: Final = 100
"""The pause after Raft or the log has refused a change."""
RESEND_MS: Final = 1_000
_STATES_RETRY: Final = Retry(first_ms=100, max_ms=400, max_attempts=3)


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
        changes: NodeChanges,
    ) -> None:
        self._changes = changes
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
        # `touch` is called from within Raft and the metadata's watches.
        await next_iteration(self._scheduler)
        manager = self._replica_manager
        while (hosted := manager.hosted.get(number)) is not None:
            if self._node_id not in hosted.record.holders and not hosted.record.lost:
                # A starting node replays old records, and a later one may list it again.
                if manager.has_started and hosted.stage in (Stage.HERE, Stage.FAILED):
                    log.info("range group %d has moved away from this node", number)
                    manager.depart(number)
                await self._changes.wait()
            elif not manager.leads(hosted) or await self._lead(hosted):
                return
            else:
                await sleep(self._scheduler, RETRY_MS)
        await self._report_dropped(number)

    async def _report_dropped(self, group: int) -> None:
        manager = self._replica_manager
        while (record := manager.record(group)) is not None and moves.dropped(record, self._node_id):
            controller = self._view.controller()
            if controller != NO_NODE and manager.has_dropped(group):
                self._rpc.send(controller, ReplicaDropped(group))
                await sleep(self._scheduler, RESEND_MS)
            else:
                await self._changes.wait()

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
        except (NotLeader, NotNow, ChangeRefused, GroupFailed, RpcFailed) as error:
            log.debug("cannot change the members of range group %d now: %s", hosted.number, error)
            return False
        return True

    async def _change_members(self, hosted: HostedReplica, group: Group, term: int) -> None:
        """Return when the committed membership is the record's goal. Raises like `_remove_voter`."""
        raft, goal, committed = group.raft, hosted.record.goal, group.raft.commit
        while raft.leadership is not None and raft.term == term and self._replica_manager.leads(hosted):
            if raft.memberships.index <= raft.commit:
                if moves.is_done(goal, raft.membership):
                    return
                intact = raft.leadership.intact(committed) & self._view.members.live_nodes()
                change = moves.next_change(goal, raft.membership, intact)
                if change is not None and change.node in raft.membership.voters:
                    await self._remove_voter(hosted, group, change.node, intact)
                elif change is not None:
                    _propose(group, change)
            await any_of(group.changed(), self._changes.wait())
        raise NotLeader(raft.leader)

    async def _remove_voter(self, hosted: HostedReplica, group: Group, node: int, intact: set[int]) -> None:
        """Ask the staying replicas about their logs, and take the next step of the removal if that allows it.

        Raft and the last heartbeats do not show a loss or damage that a replica has only just found.

        Raises:
            NotNow: The replica has to stay for now. Also raises like `Group.change_members`.
            RpcFailed: A staying replica does not answer.
        """
        voters, term, asked = group.raft.membership.voters, group.raft.term, sorted(intact - {node})
        request = ReplicaStatesRequest((group.number,), is_rebuilding=False)
        responses = await gather(self._rpc.call(one, request, _STATES_RETRY) for one in asked)
        if group.raft.term != term:
            raise NotLeader(group.leader)
        states = {one: response.states[0] for one, response in zip(asked, responses, strict=True)}
        intact = {one for one in asked if states[one].last_entry is not None}
        damaged = {one for one in asked if states[one].is_damaged}
        if obstacle := moves.removal_obstacle(voters, node, intact, damaged):
            raise NotNow(obstacle)
        if node == self._node_id:
            successor = best_target(group, voters - (intact - damaged))
            self._leaderships.transfer_leadership(group.number, successor)
            raise NotNow(f"node {successor} has to lead first")
        if len(voters) == 2 and hosted.record.needs_both_voters:
            hosted.ready_step = hosted.record.step
            self._leaderships.changed([group.number])
            raise NotNow("the record does not allow a sole voter yet")
        _propose(group, Change(Step.REMOVE, node))


def _propose(group: Group, change: Change) -> None:
    group.change_members(change)
    log.info("range group %d: %s node %d", group.number, change.step.value, change.node)
