"""JoinGroup handling for classic groups, with the checks in the same order as in Kafka.

A join is rejected, parked until the rebalance completes, or answered with the current generation. A rejected join
changes nothing, except that it evicts the member from an oversized group. A restarted static member replaces its
old instance without a rebalance if the group is stable and the selected protocol stays the same (KIP-345, KIP-814).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from broker.groups.group import MEMBER_OVERHEAD_BYTES, Group, Member, protocols_size_bytes
from broker.groups.messages import NO_MEMBER_ID, JoinReply, JoinRequest, JoinResult, SyncResult
from broker.groups.rebalance import Rebalancer, store_error
from broker.groups.record import make_record
from broker.groups.states import GroupState
from wire.errors import ErrorCode


class Joiner:
    """Handles JoinGroup for all classic groups. Must be called inside the shared `Outbox` context."""

    def __init__(self, rebalancer: Rebalancer, new_member_id: Callable[[str], str]) -> None:
        self._rebalancer = rebalancer
        self._outbox = rebalancer.outbox
        self._new_member_id = new_member_id

    def join(self, request: JoinRequest, reply: JoinReply) -> None:
        """Handle one JoinGroup. `reply` is called once, immediately or when the join phase completes."""
        config = self._rebalancer.config
        if not request.group_id:
            return self._refuse(reply, ErrorCode.invalid_group_id, request.member_id)
        if not config.min_session_timeout_ms <= request.session_timeout_ms <= config.max_session_timeout_ms:
            return self._refuse(reply, ErrorCode.invalid_session_timeout, request.member_id)
        group = self._rebalancer.groups.get(request.group_id)
        if group is None:
            if request.member_id:
                return self._refuse(reply, ErrorCode.unknown_member_id, request.member_id)
            if self._rebalancer.budget.group_refusal(request.group_id, request.owner):
                return self._refuse(reply, ErrorCode.group_max_size_reached, NO_MEMBER_ID)
            group = self._rebalancer.adopt(Group(request.group_id, self._rebalancer.budget, request.owner))
        self._join_group(group, request, reply)
        self._rebalancer.forget_if_unused(group)
        return None

    def _join_group(self, group: Group, request: JoinRequest, reply: JoinReply) -> None:
        member = group.find(request.member_id, request.group_instance_id)
        if not self._has_room(group, member):
            self._evict(group, request.member_id, member)
            self._refuse(reply, ErrorCode.group_max_size_reached, NO_MEMBER_ID)
        elif not group.supports(request.protocol_type, [name for name, _ in request.protocols]):
            self._refuse(reply, ErrorCode.inconsistent_group_protocol, request.member_id)
        elif not self._has_memory(member, request):
            self._refuse(reply, ErrorCode.group_max_size_reached, request.member_id)
        elif request.member_id:
            self._join_known(group, request, reply)
        elif request.group_instance_id is not None and member is not None:
            self._replace_static(group, member, request, reply)
        elif request.group_instance_id is None and request.require_known_member_id:
            self._issue_member_id(group, request, reply)
        else:
            member_id = self._new_member_id(request.group_instance_id or request.client_id)
            self._add(group, member_id, request, reply)

    # -- limits

    def _has_room(self, group: Group, member: Member | None) -> bool:
        """Check Kafka's group.max.size. Replacing a static member does not count as growth."""
        limit = self._rebalancer.config.max_members_per_group
        if group.state is GroupState.PREPARING_REBALANCE:
            # Count only the members that have rejoined, so that a group above a lowered limit evicts the members
            # that rejoin last.
            return group.joins_held < limit or (member is not None and member.join_reply is not None)
        return member is not None or len(group.members) < limit

    def _evict(self, group: Group, member_id: str, member: Member | None) -> None:
        if member is not None:
            self._rebalancer.remove(group, member)
            self._rebalancer.after_removal(group)
        elif self._rebalancer.remove_pending(group, member_id):
            self._rebalancer.after_removal_of_pending(group)

    def _has_memory(self, member: Member | None, request: JoinRequest) -> bool:
        size_bytes = protocols_size_bytes(request.protocols)
        if member is not None and member.owner == request.owner and request.member_id:
            size_bytes -= protocols_size_bytes(member.protocols)
        else:
            # The member id repeats one of the two ids.
            size_bytes += MEMBER_OVERHEAD_BYTES + 2 * (
                len(request.client_id) + len(request.group_instance_id or "")
            )
        return not self._rebalancer.budget.memory_refusal(request.owner, size_bytes)

    # -- new members

    def _issue_member_id(self, group: Group, request: JoinRequest, reply: JoinReply) -> None:
        if len(group.pending) >= self._rebalancer.config.max_members_per_group:
            return self._refuse(reply, ErrorCode.group_max_size_reached, NO_MEMBER_ID)
        member_id = self._new_member_id(request.client_id)
        self._rebalancer.add_pending(group, member_id, request.session_timeout_ms, request.owner)
        return self._refuse(reply, ErrorCode.member_id_required, member_id)

    def _add(self, group: Group, member_id: str, request: JoinRequest, reply: JoinReply) -> None:
        member = _new_member(member_id, request)
        member.is_new = True
        if group.state is GroupState.PREPARING_REBALANCE:
            group.newcomer = True
        group.add(member, request.protocol_type)
        group.hold_join(member, reply)
        self._rebalancer.start_session(group, member, self._rebalancer.config.new_member_join_timeout_ms)
        self._rebalancer.prepare_or_complete(group)

    # -- known members

    def _join_known(self, group: Group, request: JoinRequest, reply: JoinReply) -> None:
        member_id = request.member_id
        if request.group_instance_id is None and self._rebalancer.remove_pending(group, member_id):
            return self._add(group, member_id, request, reply)
        error = group.check_member(member_id, request.group_instance_id)
        if error is not ErrorCode.none:
            return self._refuse(reply, error, member_id)
        member = group.members[member_id]
        unchanged = member.protocols == tuple(request.protocols)
        leads = member_id == group.leader_id
        if group.state is GroupState.COMPLETING_REBALANCE and unchanged:
            # A retry: the response to the first JoinGroup was lost.
            members = group.joined_members() if leads else ()
            self._outbox.add(reply, group.join_result(member_id, members=members))
        elif group.state is GroupState.STABLE and unchanged and not leads:
            self._outbox.add(reply, group.join_result(member_id))
        else:
            # The leader of a stable group rejoins to request a rebalance, for example because topics changed.
            self._hold(group, member, request, reply)
            self._rebalancer.prepare_or_complete(group)
        return None

    def _hold(self, group: Group, member: Member, request: JoinRequest, reply: JoinReply) -> None:
        group.update(
            member, request.protocols, request.session_timeout_ms, request.rebalance_timeout_ms, request.owner
        )
        superseded = group.hold_join(member, reply)
        if superseded is not None:
            self._refuse(superseded, ErrorCode.rebalance_in_progress, member.member_id)

    # -- static members that rejoin without a member id

    def _replace_static(self, group: Group, old: Member, request: JoinRequest, reply: JoinReply) -> None:
        rebalancer = self._rebalancer
        # Fence the old instance.
        rebalancer.answer_join(
            group, old, JoinResult(error=ErrorCode.fenced_instance_id, member_id=old.member_id)
        )
        rebalancer.answer_sync(group, old, SyncResult(error=ErrorCode.fenced_instance_id))
        rebalancer.deadlines.cancel(old.session)
        member = _new_member(self._new_member_id(request.group_instance_id or ""), request)
        member.assignment = old.assignment
        previous_leader_id = group.leader_id
        group.replace_static(old, member)
        group.hold_join(member, reply)
        rebalancer.start_session(group, member)
        if group.state is GroupState.PREPARING_REBALANCE:
            rebalancer.complete_if_joined(group)
        elif group.state is GroupState.STABLE and group.select_protocol() == group.protocol_name:
            done = partial(self._replacement_stored, group, member, request, previous_leader_id)
            rebalancer.store(group.group_id, make_record(group), done)
        else:
            # In CompletingRebalance the leader may be assigning partitions to the old member id.
            rebalancer.prepare(group)

    def _replacement_stored(
        self,
        group: Group,
        member: Member,
        request: JoinRequest,
        previous_leader_id: str | None,
        error: Exception | None,
    ) -> None:
        with self._outbox:
            if group.state is not GroupState.STABLE or group.members.get(member.member_id) is not member:
                return  # a rebalance has started and will answer the parked join
            leads = member.member_id == group.leader_id
            if error is not None:
                result = JoinResult(error=store_error(error), member_id=NO_MEMBER_ID)
            elif request.can_skip_assignment:
                members = group.joined_members() if leads else ()
                result = group.join_result(member.member_id, members=members, skip_assignment=leads)
            else:
                # Report the old leader id so that a returning leader does not compute a new assignment, which a
                # stable group would never distribute.
                result = group.join_result(member.member_id, leader_id=previous_leader_id)
            self._rebalancer.answer_join(group, member, result)

    def _refuse(self, reply: JoinReply, error: ErrorCode, member_id: str) -> None:
        self._outbox.add(reply, JoinResult(error=error, member_id=member_id))


def _new_member(member_id: str, request: JoinRequest) -> Member:
    return Member(
        member_id,
        group_instance_id=request.group_instance_id,
        client_id=request.client_id,
        client_host=request.client_host,
        session_timeout_ms=request.session_timeout_ms,
        rebalance_timeout_ms=request.rebalance_timeout_ms,
        protocols=request.protocols,
        owner=request.owner,
    )
