"""Brings the Raft groups of this node's replicas in line with their metadata records.

A leader changes its group's membership one step at a time towards the record's goal (`moves.next_change`). It also ends
its log when the record plans a split or merge.

A replica is deleted only when both of these hold: the committed record does not list this node, and a leader that has
committed in its term confirms a committed membership without it (`NotAMember`). The record alone may be ahead of the
group, where this node's acknowledgements may still count. The group alone may be behind the record, with its leader
about to add this node.
"""

from __future__ import annotations

import logging
from typing import Final

from broker.metadata.cluster_view import NO_NODE
from broker.metadata.moves import is_done, next_change
from broker.metadata.placement import has_majority
from broker.peers.ranges import MembershipQuery, NotAMember, ReplicaDropped
from broker.replicas.hosted import HostedReplica, Stage
from broker.replicas.leadership_transfer import best_target
from broker.replicas.leaderships import Leaderships
from broker.replicas.manager import ReplicaManager
from broker.replicas.view import RangesView
from raftish.core.membership import Change, ChangeRefused, Step
from raftish.core.raft import NotLeader, NotNow
from raftish.host.group import GroupFailed
from raftish.net.rpc import RpcEndpoint
from storage.io.clock import Paced, Scheduler

log = logging.getLogger("sealog")

RECONCILE_MS: Final = 200
RETIRE_MS: Final = 10
RESEND_PASSES: Final = 5


class ReplicaReassigner:
    """The reconciliation loop for the replicas on one node."""

    def __init__(
        self,
        rpc: RpcEndpoint,
        scheduler: Scheduler,
        replica_manager: ReplicaManager,
        view: RangesView,
        leaderships: Leaderships,
    ) -> None:
        self._node_id = rpc.node_id
        self._rpc = rpc
        self._replica_manager = replica_manager
        self._view = view
        self._leaderships = leaderships
        self._passes = 0
        self._due: set[int] = set()
        """The groups that may need work. All others cost nothing."""
        self._passes_due = Paced(scheduler, RECONCILE_MS, self.reconcile)
        self._retirements = Paced(scheduler, RETIRE_MS, self.reconcile)
        rpc.on(MembershipQuery, self._on_membership_query)
        rpc.on(NotAMember, self._on_not_a_member)

    def close(self) -> None:
        self._passes_due.close()
        self._retirements.close()

    def touch(self, group: int) -> None:
        """Reconcile `group` again, because its record, its leader or its local replica has changed."""
        self._due.add(group)
        self._passes_due.wake()
        hosted = self._replica_manager.hosted.get(group)
        if hosted is not None and hosted.record.becomes and not hosted.record.retired:
            self._retirements.wake()  # A client waits for the split or merge.

    def reconcile(self) -> None:
        self._passes += 1
        reached_target: list[int] = []
        for group in sorted(self._due):
            hosted = self._replica_manager.hosted.get(group)
            if hosted is None:
                is_over = self._report_dropped(group)
            elif hosted.has_failed and self._node_id not in hosted.record.holders:
                self._leave(hosted)
                is_over = False
            else:
                is_over = hosted.stage is Stage.HERE and self._step(hosted)
                if is_over:
                    reached_target.append(group)
            if is_over:
                self._due.discard(group)
        if self._due:
            self._passes_due.wake()
        if reached_target:
            self._leaderships.changed(reached_target)

    def _step(self, hosted: HostedReplica) -> bool:
        """Take the next step for one replica. Return whether it has nothing left to do."""
        assert hosted.range is not None
        if hosted.range.leads:
            try:
                if hosted.record.becomes:
                    return self._retire(hosted)
                return self._change(hosted)
            except (NotLeader, NotNow, ChangeRefused, GroupFailed) as error:
                log.info("cannot change the members of range group %d now: %s", hosted.number, error)
                return False
        if self._node_id in hosted.record.holders:
            return True
        self._leave(hosted)
        return False

    def _report_dropped(self, group: int) -> bool:
        """Report a deleted replica until the record shows it. Return whether the record does."""
        record = self._replica_manager.record(group)
        if record is None or self._node_id not in record.left or self._node_id in record.dropped:
            return True
        controller = self._view.controller()
        if (
            self._passes % RESEND_PASSES == 0
            and controller != NO_NODE
            and self._replica_manager.has_dropped(group)
        ):
            self._rpc.send(controller, ReplicaDropped(group))
        return False

    # At the leader.

    def _retire(self, hosted: HostedReplica) -> bool:
        """End the log for a split or merge, once the membership matches the record. Return whether nothing is left
        to do."""
        assert hosted.range is not None
        replica = hosted.range.replica
        if replica.is_retired:
            return hosted.record.retired or self._change(hosted)
        if not replica.is_retiring and hosted.range.has_committed_in_term and self._change(hosted):
            replica.retire()
        return False

    def _change(self, hosted: HostedReplica) -> bool:
        assert hosted.range is not None
        group = hosted.range.group
        assert group is not None
        raft, goal = group.raft, hosted.record.goal
        if raft.memberships.index > raft.commit or hosted.range.is_held:
            return False
        if is_done(goal, raft.membership):
            return True
        change = next_change(goal, raft.membership)
        assert change is not None
        voters = raft.membership.voters
        if change == Change(Step.REMOVE, self._node_id):
            staying = set(goal).intersection(self._view.members.live_nodes())
            if (target := best_target(group, voters - staying)) is not None:
                self._leaderships.transfer_leadership(hosted.number, target)
            return False
        after = voters | {change.node} if change.step is Step.PROMOTE else voters - {change.node}
        if change.step is Step.ADD_LEARNER or has_majority(after, self._view.members.live_nodes()):
            group.change_members(change)
            log.info("range group %d: %s node %d", hosted.number, change.step.value, change.node)
        return False

    def _on_membership_query(self, peer: int, query: MembershipQuery) -> None:
        hosted = self._replica_manager.hosted.get(query.group)
        led = hosted.range if hosted is not None and self._replica_manager.leads(hosted) else None
        if led is None or led.group is None or not led.has_committed_in_term:
            return
        raft = led.group.raft
        if raft.memberships.index <= raft.commit and peer not in raft.membership:
            self._rpc.send(peer, NotAMember(query.group, raft.term))

    # At a replica that the record no longer lists.

    # fault point: move.leave-raft-group
    def _leave(self, hosted: HostedReplica) -> None:
        group = hosted.raft_group
        if group is not None and not group.raft.term:
            # The replica never left term 0, so it has neither voted nor acknowledged anything.
            self._replica_manager.depart(hosted.number)
            return
        leader = self._view.of_group(hosted.number).leader
        if leader not in (NO_NODE, self._node_id):
            self._rpc.send(leader, MembershipQuery(hosted.number))

    def _on_not_a_member(self, peer: int, message: NotAMember) -> None:
        number, term = message.group, message.term
        hosted = self._replica_manager.hosted.get(number)
        if hosted is None or self._node_id in hosted.record.holders:
            return
        # A leader whose term is older than this log's last entry may not know of a later membership change.
        if hosted.stage in (Stage.HERE, Stage.FAILED) and term >= self._replica_manager.last_term(hosted):
            log.info("range group %d has moved away from this node", number)
            self._replica_manager.depart(number)
