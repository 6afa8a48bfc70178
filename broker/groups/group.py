"""The state of one classic consumer group and its members. Timers and responses are in `rebalance`.

Invariants: the derived counts (waiting joins, protocol support, memory) always match the members, and every state
change follows `states.TRANSITIONS`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from broker.groups.budget import Budget
from broker.groups.deadlines import Deadline
from broker.groups.messages import JoinedMember, JoinReply, JoinResult, Protocols, SyncReply
from broker.groups.states import TRANSITIONS, GroupState, ImpossibleTransition
from wire.errors import ErrorCode

MEMBER_OVERHEAD_BYTES = 1024
"""A generous estimate of a member's memory use, excluding its strings and bytes."""

PROTOCOL_BYTES = 128
"""The memory of one of a member's protocols, excluding its name and metadata."""

PENDING_BYTES = 512
"""Estimated memory use of a pending member id (KIP-394)."""


class Member:
    """A group member and its unanswered requests."""

    __slots__ = (
        "assignment",
        "client_host",
        "client_id",
        "group_instance_id",
        "is_new",
        "join_reply",
        "member_id",
        "owner",
        "protocols",
        "rebalance_timeout_ms",
        "session",
        "session_timeout_ms",
        "sync_reply",
    )

    def __init__(
        self,
        member_id: str,
        *,
        group_instance_id: str | None,
        client_id: str,
        client_host: str,
        session_timeout_ms: int,
        rebalance_timeout_ms: int,
        protocols: Iterable[tuple[str, bytes]],
        assignment: bytes = b"",
        owner: str = "",
    ) -> None:
        self.owner = owner
        self.member_id = member_id
        self.group_instance_id = group_instance_id
        self.client_id = client_id
        self.client_host = client_host
        self.session_timeout_ms = session_timeout_ms
        # JoinGroup v0 has no rebalance timeout, and a timeout of zero would end a rebalance immediately.
        self.rebalance_timeout_ms = rebalance_timeout_ms if rebalance_timeout_ms > 0 else session_timeout_ms
        self.protocols: Protocols = tuple(protocols)
        self.session = Deadline(_unbound)
        """The session deadline. `Rebalancer.start_session` sets its callback."""
        self.assignment = assignment
        self.is_new = False
        self.join_reply: JoinReply | None = None
        self.sync_reply: SyncReply | None = None

    @property
    def is_static(self) -> bool:
        """Whether the member has an instance id, and so stays in the group if it misses a rebalance (KIP-345)."""
        return self.group_instance_id is not None

    @property
    def protocol_names(self) -> set[str]:
        return {name for name, _ in self.protocols}

    @property
    def size_bytes(self) -> int:
        """The member's estimated memory use."""
        ids = len(self.member_id) + len(self.group_instance_id or "") + len(self.client_id)
        return MEMBER_OVERHEAD_BYTES + ids + protocols_size_bytes(self.protocols) + len(self.assignment)

    def metadata(self, protocol_name: str | None) -> bytes:
        """Return the member's metadata for a protocol, or b"" if it does not support the protocol."""
        return next((metadata for name, metadata in self.protocols if name == protocol_name), b"")

    def vote(self, candidates: set[str]) -> str:
        """Return the member's preferred protocol among `candidates`, all of which it supports."""
        return next(name for name, _ in self.protocols if name in candidates)


class Group:
    """A classic group: its members in join order, its current generation and its leader."""

    def __init__(self, group_id: str, budget: Budget, owner: str = "") -> None:
        self.owner = owner
        self.group_id = group_id
        self.state = GroupState.EMPTY
        self.generation_id = 0
        self.protocol_type: str | None = None
        self.protocol_name: str | None = None
        self.leader_id: str | None = None
        self.members: dict[str, Member] = {}
        self.static_ids: dict[str, str] = {}
        self.pending: dict[str, Deadline] = {}
        """Member ids that were issued but have not joined yet (KIP-394), with their deadlines."""
        self.pending_owners: dict[str, str] = {}
        self.unsynced: set[str] = set()
        """Members of this generation that have not sent SyncGroup."""
        self.storing_generation: int | None = None
        """The generation whose assignment is being written to the store."""
        self.initial = False
        """Whether the current rebalance started from an empty group, so that the initial delay applies."""
        self.newcomer = False
        """Whether a member has joined since the initial delay was last started."""
        self.initial_rest_ms = 0
        """How much longer the initial delay may be extended."""
        self.join_deadline = Deadline(_unbound)
        """When the join phase ends, even if members are missing."""
        self.sync_deadline = Deadline(_unbound)
        """When members that have not sent SyncGroup are removed."""
        self._budget = budget
        self._joins_held = 0
        self._support: Counter[str] = Counter()

    def transition_to(self, state: GroupState) -> None:
        """Change the state. Raises ImpossibleTransition if `TRANSITIONS` does not allow the change."""
        if state not in TRANSITIONS[self.state]:
            raise ImpossibleTransition(self.group_id, self.state, state)
        self.state = state

    # -- members

    @property
    def joins_held(self) -> int:
        """The number of members with an unanswered JoinGroup."""
        return self._joins_held

    @property
    def all_joined(self) -> bool:
        """Whether every member has rejoined and no member id is pending."""
        return self._joins_held == len(self.members) and not self.pending

    @property
    def rebalance_timeout_ms(self) -> int:
        """The largest rebalance timeout of any member, or 0 for an empty group."""
        return max((member.rebalance_timeout_ms for member in self.members.values()), default=0)

    def add(self, member: Member, protocol_type: str) -> None:
        """Add a member. The first member of an empty group sets the protocol type and becomes the leader."""
        if not self.members:
            self.protocol_type = protocol_type
        self.members[member.member_id] = member
        if member.group_instance_id is not None:
            self.static_ids[member.group_instance_id] = member.member_id
        if self.leader_id is None:
            self.leader_id = member.member_id
        self._count(member, 1)

    def remove(self, member: Member) -> None:
        """Remove a member whose requests have been answered. If it was the leader, the oldest member succeeds it."""
        del self.members[member.member_id]
        if member.group_instance_id is not None:
            del self.static_ids[member.group_instance_id]
        if self.leader_id == member.member_id:
            self.leader_id = next(iter(self.members), None)
        self.unsynced.discard(member.member_id)
        self._count(member, -1)

    def replace_static(self, old: Member, new: Member) -> None:
        """Replace a static member with its new instance, which inherits its leadership and sync status."""
        led = self.leader_id == old.member_id
        unsynced = old.member_id in self.unsynced
        # Avoid remove() and add(): the group must not appear empty or change its leader in between.
        del self.members[old.member_id]
        self.unsynced.discard(old.member_id)
        self._count(old, -1)
        self.members[new.member_id] = new
        self._count(new, 1)
        assert new.group_instance_id is not None
        self.static_ids[new.group_instance_id] = new.member_id
        if led:
            self.leader_id = new.member_id
        if unsynced:
            self.unsynced.add(new.member_id)

    def update(
        self,
        member: Member,
        protocols: Iterable[tuple[str, bytes]],
        session_timeout_ms: int,
        rebalance_timeout_ms: int,
        owner: str,
    ) -> None:
        """Update a member's protocols and timeouts from a new JoinGroup."""
        self._count(member, -1)
        member.owner = owner
        member.protocols = tuple(protocols)
        member.session_timeout_ms = session_timeout_ms
        member.rebalance_timeout_ms = rebalance_timeout_ms if rebalance_timeout_ms > 0 else session_timeout_ms
        self._count(member, 1)

    def add_pending(self, member_id: str, deadline: Deadline, owner: str) -> None:
        """Register an issued member id. The client must join with it before `deadline`."""
        self.pending[member_id] = deadline
        self.pending_owners[member_id] = owner
        self._budget.add_memory(owner, PENDING_BYTES + len(member_id))

    def remove_pending(self, member_id: str) -> Deadline | None:
        """Remove a pending member id and return its deadline, or None if the id was not pending."""
        deadline = self.pending.pop(member_id, None)
        if deadline is not None:
            self._budget.add_memory(self.pending_owners.pop(member_id), -PENDING_BYTES - len(member_id))
        return deadline

    def find(self, member_id: str, group_instance_id: str | None) -> Member | None:
        """Find a member by member id, or by instance id if the member id is empty."""
        if not member_id and group_instance_id is not None:
            member_id = self.static_ids.get(group_instance_id, "")
        return self.members.get(member_id)

    def check_member(self, member_id: str, group_instance_id: str | None) -> ErrorCode:
        """Return NONE, UNKNOWN_MEMBER_ID, or FENCED_INSTANCE_ID if another member owns the instance id."""
        if group_instance_id is not None:
            known_id = self.static_ids.get(group_instance_id)
            if known_id is None:
                return ErrorCode.unknown_member_id
            if known_id != member_id:
                return ErrorCode.fenced_instance_id
        return ErrorCode.none if member_id in self.members else ErrorCode.unknown_member_id

    # -- unanswered requests

    def hold_join(self, member: Member, reply: JoinReply) -> JoinReply | None:
        """Park a JoinGroup. Returns the callback of the earlier JoinGroup that it supersedes, if any."""
        superseded = member.join_reply
        if superseded is None:
            self._joins_held += 1
        member.join_reply = reply
        return superseded

    def take_join(self, member: Member) -> JoinReply | None:
        """Remove and return the callback of the member's parked JoinGroup, if any. The caller must invoke it."""
        reply = member.join_reply
        if reply is not None:
            member.join_reply = None
            self._joins_held -= 1
        return reply

    def take_sync(self, member: Member) -> SyncReply | None:
        """Remove and return the callback of the member's parked SyncGroup, if any. The caller must invoke it."""
        reply, member.sync_reply = member.sync_reply, None
        return reply

    # -- generations

    def supports(self, protocol_type: str, names: Iterable[str]) -> bool:
        """Return whether a client may join: all current members must support one of the protocols in `names`."""
        if not self.members:
            return bool(protocol_type) and any(True for _ in names)
        if self.protocol_type != protocol_type:
            return False
        return any(self._support[name] == len(self.members) for name in names)

    def select_protocol(self) -> str:
        """Elect a protocol that all members support, by most votes. Ties favour the oldest member's choice."""
        candidates = {name for name, count in self._support.items() if count == len(self.members)}
        votes = Counter(member.vote(candidates) for member in self.members.values())
        return max(votes, key=votes.__getitem__)

    def elect_joined_leader(self) -> bool:
        """Make sure that the leader is a member that has rejoined. Returns False if no member has rejoined."""
        leader = self.members.get(self.leader_id or "")
        if leader is None or leader.join_reply is None:
            leader = next((member for member in self.members.values() if member.join_reply is not None), None)
            if leader is None:
                return False
            self.leader_id = leader.member_id
        return True

    def next_generation(self) -> None:
        """End the join phase and start a new generation with the current members."""
        self.transition_to(GroupState.COMPLETING_REBALANCE if self.members else GroupState.EMPTY)
        self.generation_id += 1
        self.protocol_name = self.select_protocol() if self.members else None
        self.initial = self.newcomer = False
        self.storing_generation = None
        self.unsynced = set(self.members)

    def joined_members(self) -> tuple[JoinedMember, ...]:
        """Return all members with their metadata for the selected protocol, as input for the leader's assignor."""
        return tuple(
            JoinedMember(member.member_id, member.group_instance_id, member.metadata(self.protocol_name))
            for member in self.members.values()
        )

    def join_result(
        self,
        member_id: str,
        *,
        leader_id: str | None = None,
        members: tuple[JoinedMember, ...] = (),
        skip_assignment: bool = False,
    ) -> JoinResult:
        """Build a JoinGroup response for the current generation. `leader_id` overrides the reported leader."""
        return JoinResult(
            member_id=member_id,
            generation_id=self.generation_id,
            protocol_type=self.protocol_type,
            protocol_name=self.protocol_name,
            leader_id=leader_id or self.leader_id or "",
            skip_assignment=skip_assignment,
            members=members,
        )

    def assignment_growth_bytes(self, assignments: Mapping[str, bytes]) -> int:
        """Return how many more bytes `assignments` would use than the current assignments."""
        return sum(
            len(assignments.get(member_id, b"")) - len(member.assignment)
            for member_id, member in self.members.items()
        )

    def assign(self, assignments: Mapping[str, bytes]) -> None:
        """Set every member's assignment. Members missing from `assignments` get an empty one."""
        for member_id, member in self.members.items():
            assignment = assignments.get(member_id, b"")
            self._budget.add_memory(member.owner, len(assignment) - len(member.assignment))
            member.assignment = assignment

    def _count(self, member: Member, sign: int) -> None:
        for name in member.protocol_names:
            self._support[name] += sign
            if not self._support[name]:
                del self._support[name]
        self._budget.add_memory(member.owner, sign * member.size_bytes)


def _unbound(now_ms: int) -> None:
    raise RuntimeError(f"a deadline without a callback fired at {now_ms} ms")


def protocols_size_bytes(protocols: Sequence[tuple[str, bytes]]) -> int:
    """Return the estimated memory use of the protocols."""
    return sum(PROTOCOL_BYTES + len(name) + len(metadata) for name, metadata in protocols)
