"""The group coordinator for Kafka's classic protocol, without I/O.

Invariants, in addition to those of `rebalance` and `join`:

- The coordinator is deterministic. The caller supplies the time, member ids and storage, and responses are
  delivered through callbacks.
- After `load`, the members of a stable group continue with the same member ids and generation.
- Callbacks run after the triggering call has finished changing state, so they may re-enter the coordinator.

Times are in milliseconds and must come from a monotonic clock: a wall clock that jumps forward would expire every
session at once.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from broker.groups.budget import Budget
from broker.groups.config import GroupConfig
from broker.groups.group import Group
from broker.groups.join import Joiner
from broker.groups.messages import (
    NO_MEMBER_ID,
    GroupDescription,
    GroupOverview,
    JoinReply,
    JoinRequest,
    LeaveRequest,
    LeaveResult,
    LeavingMember,
    LeftMember,
    MemberDescription,
    SyncReply,
    SyncRequest,
    SyncResult,
)
from broker.groups.outbox import Outbox
from broker.groups.rebalance import Rebalancer, Store, store_error, sync_result
from broker.groups.record import read_record
from broker.groups.states import GroupState
from wire.errors import ErrorCode


class GroupCoordinator:
    """Coordinates all classic groups of one shard.

    Args:
        new_member_id: Returns a unique member id for a prefix (a client id or a group instance id).
        store: Persists a group's record. Called when a generation's assignment arrives, a static member of a stable
            group is replaced, a group becomes empty or a group is deleted. Writes for one group must become durable
            in call order.
    """

    def __init__(
        self,
        config: GroupConfig,
        *,
        new_member_id: Callable[[str], str],
        store: Store,
        budget: Budget,
    ) -> None:
        self._outbox = Outbox()
        self.rebalancer = Rebalancer(config, store, self._outbox, budget)
        """The state that this coordinator shares with the consumer protocol."""
        self._joiner = Joiner(self.rebalancer, new_member_id)
        self._groups = self.rebalancer.groups

    # -- loading and timers

    def load(self, records: Mapping[str, Mapping[str, Any]], now_ms: int) -> None:
        """Restore groups from stored records and restart their sessions. Call this before any request.

        Raises:
            BadGroupRecord: A record cannot be read.
        """
        rebalancer = self.rebalancer
        with self._outbox:
            self.rebalancer.advance(now_ms)
            for group_id, record in records.items():
                group = rebalancer.adopt(read_record(group_id, record, rebalancer.budget))
                for member in group.members.values():
                    rebalancer.start_session(group, member)
                if len(group.members) > rebalancer.config.max_members_per_group:
                    # The limit was lowered. The rebalance evicts the members that join last.
                    rebalancer.prepare(group)

    def reconfigure(self, config: GroupConfig) -> None:
        """Apply new limits and delays to subsequent requests."""
        self.rebalancer.config = config

    def next_deadline(self) -> int | None:
        """Return the time at which to call `tick` next, or None if no timeout is pending."""
        return self.rebalancer.deadlines.next_ms()

    def tick(self, now_ms: int) -> None:
        """Expire sessions, join and sync phases, and pending member ids that have timed out.

        Each call does bounded work. If more is due, `next_deadline` returns a time at or before `now_ms`.
        """
        with self._outbox:
            self.rebalancer.advance(now_ms)
            self.rebalancer.deadlines.tick(self.rebalancer.now_ms)

    # -- member requests

    def join(self, request: JoinRequest, now_ms: int, reply: JoinReply) -> None:
        """Handle JoinGroup. `reply` is called once, when the join phase completes or the join is rejected."""
        with self._outbox:
            self.rebalancer.advance(now_ms)
            self._joiner.join(request, reply)

    def sync(self, request: SyncRequest, now_ms: int, reply: SyncReply) -> None:
        """Handle SyncGroup. `reply` is called once, when the assignment is durable or the sync is rejected."""
        with self._outbox:
            self.rebalancer.advance(now_ms)
            self._sync(request, reply)

    def heartbeat(
        self, group_id: str, generation_id: int, member_id: str, group_instance_id: str | None, now_ms: int
    ) -> ErrorCode:
        """Handle Heartbeat.

        Returns:
            NONE, or REBALANCE_IN_PROGRESS if the member must rejoin; both extend the session. Otherwise
            INVALID_GROUP_ID, UNKNOWN_MEMBER_ID, FENCED_INSTANCE_ID or ILLEGAL_GENERATION.
        """
        self.rebalancer.advance(now_ms)
        if not group_id:
            return ErrorCode.invalid_group_id
        group = self._groups.get(group_id)
        if group is None:
            return ErrorCode.unknown_member_id
        error = group.check_member(member_id, group_instance_id)
        if error is not ErrorCode.none:
            return error
        if generation_id != group.generation_id:
            return ErrorCode.illegal_generation
        self.rebalancer.touch(group.members[member_id])
        if group.state is GroupState.PREPARING_REBALANCE:
            return ErrorCode.rebalance_in_progress
        return ErrorCode.none

    def leave(self, request: LeaveRequest, now_ms: int) -> LeaveResult:
        """Handle LeaveGroup: remove the members immediately, static ones included, and rebalance the rest.

        The result carries INVALID_GROUP_ID for the request, or UNKNOWN_MEMBER_ID or FENCED_INSTANCE_ID per member.
        """
        with self._outbox:
            self.rebalancer.advance(now_ms)
            if not request.group_id:
                return LeaveResult(error=ErrorCode.invalid_group_id)
            group = self._groups.get(request.group_id)
            left = []
            removed = False
            for leaving in request.members:
                error = ErrorCode.unknown_member_id
                if group is not None:
                    size = len(group.members)
                    error = self._leave(group, leaving)
                    removed = removed or len(group.members) < size
                left.append(LeftMember(leaving.member_id, leaving.group_instance_id, error))
            if group is not None:
                if removed:
                    self.rebalancer.after_removal(group)
                else:
                    self.rebalancer.after_removal_of_pending(group)
            return LeaveResult(members=tuple(left))

    def validate_offset_commit(
        self,
        group_id: str,
        generation_id: int,
        member_id: str,
        group_instance_id: str | None,
        *,
        transactional: bool,
        now_ms: int,
    ) -> ErrorCode:
        """Check that a client may commit offsets. A non-transactional commit also counts as a heartbeat.

        A commit without a member id and with generation -1 is accepted if the group is empty. In a transaction it
        is always accepted, because TxnOffsetCommit before version 3 carries neither field (KIP-447).

        Returns:
            NONE, UNKNOWN_MEMBER_ID, FENCED_INSTANCE_ID, ILLEGAL_GENERATION, or REBALANCE_IN_PROGRESS for a
            non-transactional commit while the group waits for its assignment.
        """
        self.rebalancer.advance(now_ms)
        group = self._groups.get(group_id)
        if group is None:
            return ErrorCode.none if generation_id < 0 else ErrorCode.illegal_generation
        if generation_id < 0 and group.state is GroupState.EMPTY:
            return ErrorCode.none
        if generation_id < 0 and not member_id and group_instance_id is None:
            return ErrorCode.none if transactional else ErrorCode.unknown_member_id
        error = group.check_member(member_id, group_instance_id)
        if error is not ErrorCode.none:
            return error
        if generation_id != group.generation_id:
            return ErrorCode.illegal_generation
        if transactional:
            return ErrorCode.none
        if group.state is GroupState.COMPLETING_REBALANCE:
            return ErrorCode.rebalance_in_progress
        self.rebalancer.touch(group.members[member_id])
        return ErrorCode.none

    # -- administration

    def list_groups(self) -> list[GroupOverview]:
        """Return every group that has or had members. Groups that only have offsets are not included."""
        return [
            GroupOverview(group.group_id, group.protocol_type or "", group.state)
            for group in self._groups.values()
        ]

    def describe(self, group_id: str) -> GroupDescription | None:
        """Describe a group, or return None if it is unknown (Kafka reports such a group as Dead)."""
        group = self._groups.get(group_id)
        if group is None:
            return None
        protocol_name = group.protocol_name if group.state is GroupState.STABLE else None
        return GroupDescription(
            group_id=group_id,
            state=group.state,
            generation_id=group.generation_id,
            protocol_type=group.protocol_type or "",
            protocol_name=protocol_name or "",
            leader_id=group.leader_id,
            members=tuple(
                MemberDescription(
                    member.member_id,
                    member.group_instance_id,
                    member.client_id,
                    member.client_host,
                    member.metadata(protocol_name),
                    member.assignment,
                )
                for member in group.members.values()
            ),
        )

    def delete(self, group_id: str, reply: Callable[[ErrorCode], None]) -> None:
        """Handle DeleteGroups for one group.

        `reply` is called when the deletion is durable, or immediately with GROUP_ID_NOT_FOUND or NON_EMPTY_GROUP.
        """
        with self._outbox:
            group = self._groups.get(group_id)
            if group is None:
                self._outbox.add(reply, ErrorCode.group_id_not_found)
            elif group.state is not GroupState.EMPTY:
                self._outbox.add(reply, ErrorCode.non_empty_group)
            else:
                self.rebalancer.forget(group)

                def done(error: Exception | None) -> None:
                    reply(ErrorCode.none if error is None else store_error(error))

                self.rebalancer.store(group_id, None, done)

    # -- internals

    def _sync(self, request: SyncRequest, reply: SyncReply) -> None:
        group = self._groups.get(request.group_id)
        error = _check_sync(group, request)
        if group is None or error is not ErrorCode.none:
            self._outbox.add(reply, SyncResult(error=error))
            return
        member = group.members[request.member_id]
        if group.state is GroupState.PREPARING_REBALANCE:
            self._outbox.add(reply, SyncResult(error=ErrorCode.rebalance_in_progress))
            return
        self.rebalancer.synced(group, member)
        if group.state is GroupState.STABLE:
            self.rebalancer.touch(member)
            self._outbox.add(reply, sync_result(group, member))
            return
        superseded = group.take_sync(member)
        if superseded is not None:
            self._outbox.add(superseded, SyncResult(error=ErrorCode.rebalance_in_progress))
        member.sync_reply = reply
        if member.member_id == group.leader_id:
            self.rebalancer.assign(group, request.assignments)

    def _leave(self, group: Group, leaving: LeavingMember) -> ErrorCode:
        """Remove one member or pending member id without starting a rebalance."""
        if self.rebalancer.remove_pending(group, leaving.member_id):
            return ErrorCode.none
        member_id = leaving.member_id
        if member_id == NO_MEMBER_ID:
            member_id = group.static_ids.get(leaving.group_instance_id or "", NO_MEMBER_ID)
        error = group.check_member(member_id, leaving.group_instance_id)
        if error is ErrorCode.none:
            self.rebalancer.remove(group, group.members[member_id])
        return error


def _check_sync(group: Group | None, request: SyncRequest) -> ErrorCode:
    if request.require_protocol and (request.protocol_type is None or request.protocol_name is None):
        return ErrorCode.inconsistent_group_protocol
    if not request.group_id:
        return ErrorCode.invalid_group_id
    if group is None:
        return ErrorCode.unknown_member_id
    error = group.check_member(request.member_id, request.group_instance_id)
    if error is not ErrorCode.none:
        return error
    if request.generation_id != group.generation_id:
        return ErrorCode.illegal_generation
    for given, current in (
        (request.protocol_type, group.protocol_type),
        (request.protocol_name, group.protocol_name),
    ):
        if given is not None and current is not None and given != current:
            return ErrorCode.inconsistent_group_protocol
    return ErrorCode.none
