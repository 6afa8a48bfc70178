"""The classic rebalance protocol: the join phase, the sync phase and their timeouts.

Invariants:

- Every parked JoinGroup or SyncGroup is answered exactly once, even if its member is removed.
- Members receive an assignment only after it is durable, and only in the generation it was computed for.
- A generation consists of the members that joined it, plus static members, which may miss a rebalance (KIP-345).
- A member stays in the group while it heartbeats within its session timeout. The session is suspended while one of
  its requests is parked, because the client cannot heartbeat then, and restarts with the response.

Source: classic groups in Kafka's group coordinator; KIP-62, KIP-134, KIP-345, KIP-394.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, TypeAlias

from broker.groups.budget import Budget
from broker.groups.config import GroupConfig
from broker.groups.deadlines import Deadline, Deadlines
from broker.groups.group import Group, Member
from broker.groups.messages import NO_MEMBER_ID, JoinResult, SyncResult
from broker.groups.outbox import Outbox
from broker.groups.record import GroupRecord, make_record
from broker.groups.states import GroupState
from wire.errors import ErrorCode, KafkaError

Stored: TypeAlias = Callable[[Exception | None], None]
Store: TypeAlias = Callable[[str, GroupRecord | None, Stored], None]
"""`store(group_id, record, done)`. A record of None deletes the group. `done(error)` is called once, when the write
is durable or has failed.
"""

STORE_ERRORS: Final = {
    # The store has failed or moved to another node, so clients must rediscover the coordinator.
    ErrorCode.kafka_storage_error: ErrorCode.not_coordinator,
    ErrorCode.not_leader_or_follower: ErrorCode.not_coordinator,
    # The group is too large for a record, so a retry cannot succeed.
    ErrorCode.message_too_large: ErrorCode.unknown_server_error,
    ErrorCode.record_list_too_large: ErrorCode.unknown_server_error,
}


class Rebalancer:
    """Drives groups through rebalances. Call methods that can send a response inside the `Outbox` context."""

    def __init__(self, config: GroupConfig, store: Store, outbox: Outbox, budget: Budget) -> None:
        self.config = config
        self.outbox = outbox
        self.deadlines = Deadlines()
        self.budget = budget
        self.groups: dict[str, Group] = {}
        # The latest time passed to any call. Store callbacks pass no time and use this slightly stale value.
        self.now_ms = 0
        self._store = store

    def advance(self, now_ms: int) -> None:
        self.now_ms = max(self.now_ms, now_ms)

    # -- groups

    def adopt(self, group: Group) -> Group:
        """Register a group and bind its deadlines."""
        group.join_deadline.fire = partial(self._joining_ended, group)
        group.sync_deadline.fire = partial(self._syncing_ended, group)
        self.groups[group.group_id] = group
        self.budget.add_references(group.group_id, group.owner, 1)
        return group

    def unregister(self, group: Group) -> None:
        """The inverse of `adopt`."""
        self.groups.pop(group.group_id)
        self.budget.add_references(group.group_id, group.owner, -1)

    def forget(self, group: Group) -> None:
        """Drop an empty group from memory."""
        group.transition_to(GroupState.DEAD)
        for member_id in list(group.pending):
            self.remove_pending(group, member_id)
        self.unregister(group)

    def forget_if_unused(self, group: Group) -> None:
        """Drop a group that never completed a generation and therefore has no stored record."""
        if group.state is GroupState.EMPTY and group.generation_id == 0 and not group.pending:
            self.forget(group)

    def store(self, group_id: str, record: GroupRecord | None, done: Stored) -> None:
        """Write a record when the current call ends. `done` may run synchronously or later."""
        self.outbox.add(self._store, group_id, record, done)

    # -- members

    def start_session(self, group: Group, member: Member, timeout_ms: int | None = None) -> None:
        """Start a member's session. `timeout_ms` overrides its session timeout for the first deadline."""
        member.session.fire = partial(self._session_ended, group, member)
        self.deadlines.set(member.session, self.now_ms + (timeout_ms or member.session_timeout_ms))

    def touch(self, member: Member) -> None:
        """Restart the member's session timeout."""
        self.deadlines.set(member.session, self.now_ms + member.session_timeout_ms)

    def add_pending(self, group: Group, member_id: str, timeout_ms: int, owner: str) -> None:
        """Register a member id that expires unless the client joins with it within `timeout_ms` (KIP-394)."""
        deadline = Deadline(partial(self._pending_ended, group, member_id))
        group.add_pending(member_id, deadline, owner)
        self.deadlines.set(deadline, self.now_ms + timeout_ms)

    def remove_pending(self, group: Group, member_id: str) -> bool:
        """Remove a pending member id. Returns whether it was pending."""
        deadline = group.remove_pending(member_id)
        if deadline is not None:
            self.deadlines.cancel(deadline)
        return deadline is not None

    def remove(self, group: Group, member: Member) -> None:
        """Remove a member. Its parked requests get UNKNOWN_MEMBER_ID, so the client joins as a new member."""
        self.answer_join(group, member, JoinResult(error=ErrorCode.unknown_member_id, member_id=NO_MEMBER_ID))
        self.answer_sync(group, member, SyncResult(error=ErrorCode.unknown_member_id))
        self.deadlines.cancel(member.session)
        group.remove(member)

    def after_removal(self, group: Group) -> None:
        """Start a rebalance after members were removed, or complete the one that was waiting for them."""
        if group.state in (GroupState.STABLE, GroupState.COMPLETING_REBALANCE):
            self.prepare(group)
        else:
            self.after_removal_of_pending(group)

    def after_removal_of_pending(self, group: Group) -> None:
        """Complete a rebalance that was waiting only for the removed pending ids. Never starts a new one."""
        self.complete_if_joined(group)
        self.forget_if_unused(group)

    def answer_join(self, group: Group, member: Member, result: JoinResult) -> None:
        """Answer the member's parked JoinGroup, if any, and restart its session."""
        reply = group.take_join(member)
        if reply is not None:
            self.outbox.add(reply, result)
            self.touch(member)

    def answer_sync(self, group: Group, member: Member, result: SyncResult) -> None:
        """Answer the member's parked SyncGroup, if any, and restart its session."""
        reply = group.take_sync(member)
        if reply is not None:
            self.outbox.add(reply, result)
            self.touch(member)

    # -- join phase

    def prepare(self, group: Group) -> None:
        """Start a rebalance. Every member must rejoin within the rebalance timeout."""
        if group.state is GroupState.COMPLETING_REBALANCE:
            self._fail_syncs(group, ErrorCode.rebalance_in_progress)
        group.unsynced.clear()
        self.deadlines.cancel(group.sync_deadline)
        group.initial = group.state is GroupState.EMPTY
        group.transition_to(GroupState.PREPARING_REBALANCE)
        delay_ms = self.config.initial_rebalance_delay_ms
        if group.initial and delay_ms:
            group.newcomer = False
            group.initial_rest_ms = group.rebalance_timeout_ms - delay_ms
            self.deadlines.set(group.join_deadline, self.now_ms + delay_ms)
        elif group.initial or group.all_joined or not group.members:
            self._complete(group)
        else:
            self.deadlines.set(group.join_deadline, self.now_ms + group.rebalance_timeout_ms)

    def prepare_or_complete(self, group: Group) -> None:
        """After a join, start a rebalance, or complete the current one if all members have joined."""
        if group.state is GroupState.PREPARING_REBALANCE:
            self.complete_if_joined(group)
        else:
            self.prepare(group)

    def complete_if_joined(self, group: Group) -> None:
        """End the join phase if all members have joined, unless the initial delay is still running."""
        if group.state is GroupState.PREPARING_REBALANCE and group.all_joined and not group.initial:
            self._complete(group)

    def _complete(self, group: Group) -> None:
        """End the join phase: remove dynamic members that did not rejoin and start a new generation."""
        self.deadlines.cancel(group.join_deadline)
        for member in list(group.members.values()):
            if member.join_reply is None and not member.is_static:
                self.remove(group, member)
        if group.members and not group.elect_joined_leader():
            # Only static members remain and none has rejoined. Wait until one does or their sessions expire.
            self.deadlines.set(group.join_deadline, self.now_ms + group.rebalance_timeout_ms)
            return
        group.next_generation()
        if group.state is GroupState.EMPTY:
            self.store(group.group_id, make_record(group), _empty_group_stored)
            return
        joined = group.joined_members()
        for member in group.members.values():
            member.is_new = False
            members = joined if member.member_id == group.leader_id else ()
            self.answer_join(group, member, group.join_result(member.member_id, members=members))
        self.deadlines.set(group.sync_deadline, self.now_ms + group.rebalance_timeout_ms)

    # -- sync phase

    def synced(self, group: Group, member: Member) -> None:
        """Record that the member has sent SyncGroup for the current generation."""
        group.unsynced.discard(member.member_id)
        if not group.unsynced:
            self.deadlines.cancel(group.sync_deadline)

    def assign(self, group: Group, assignments: Sequence[tuple[str, bytes]]) -> None:
        """Store the leader's assignment. Once it is durable, apply it and send it to the members."""
        if group.storing_generation == group.generation_id:
            return  # a retry; the leader's first assignment is being stored
        known = {member_id: data for member_id, data in assignments if member_id in group.members}
        # The stored record is charged as well; see `GroupStore`.
        growth_bytes = 2 * group.assignment_growth_bytes(known)
        if self.budget.memory_refusal(group.members[group.leader_id or ""].owner, growth_bytes):
            self._fail_syncs(group, ErrorCode.group_max_size_reached)
            self.prepare(group)
            return
        group.storing_generation = group.generation_id
        done = partial(self._assignment_stored, group, group.generation_id, known)
        self.store(group.group_id, make_record(group, known), done)

    def _assignment_stored(
        self, group: Group, generation_id: int, assignments: dict[str, bytes], error: Exception | None
    ) -> None:
        with self.outbox:
            if group.state is not GroupState.COMPLETING_REBALANCE or group.generation_id != generation_id:
                return  # a new rebalance has started and answered the parked syncs
            if error is not None:
                self._fail_syncs(group, store_error(error))
                self.prepare(group)
                return
            group.assign(assignments)
            group.transition_to(GroupState.STABLE)
            for member in group.members.values():
                self.answer_sync(group, member, sync_result(group, member))

    def _fail_syncs(self, group: Group, error: ErrorCode) -> None:
        group.assign({})
        for member in group.members.values():
            self.answer_sync(group, member, SyncResult(error=error))

    # -- timeouts

    def _session_ended(self, group: Group, member: Member, _now_ms: int) -> None:
        # A parked request suspends the session, except for a new member, whose client may have died unnoticed.
        if not member.is_new and (member.join_reply is not None or member.sync_reply is not None):
            return
        self.remove(group, member)
        self.after_removal(group)

    def _pending_ended(self, group: Group, member_id: str, _now_ms: int) -> None:
        self.remove_pending(group, member_id)
        self.after_removal_of_pending(group)

    def _joining_ended(self, group: Group, _now_ms: int) -> None:
        if group.initial and group.newcomer and group.initial_rest_ms > 0:
            group.newcomer = False
            delay_ms = min(self.config.initial_rebalance_delay_ms, group.initial_rest_ms)
            group.initial_rest_ms -= delay_ms
            self.deadlines.set(group.join_deadline, self.now_ms + delay_ms)
        else:
            self._complete(group)

    def _syncing_ended(self, group: Group, _now_ms: int) -> None:
        for member_id in list(group.unsynced):
            self.remove(group, group.members[member_id])
        self.prepare(group)


def sync_result(group: Group, member: Member) -> SyncResult:
    """Build the SyncGroup response for a member of a stable group."""
    return SyncResult(
        protocol_type=group.protocol_type, protocol_name=group.protocol_name, assignment=member.assignment
    )


def store_error(error: Exception) -> ErrorCode:
    """Map a store failure to the error for members. It is retriable unless a retry cannot succeed."""
    if isinstance(error, KafkaError):
        return STORE_ERRORS.get(error.code, ErrorCode.coordinator_not_available)
    return ErrorCode.coordinator_not_available


def _empty_group_stored(error: Exception | None) -> None:
    """Ignore the result. If the write failed, a restart restores the last generation, which times out again."""
