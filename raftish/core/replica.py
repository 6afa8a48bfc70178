"""The view of a `Raft` replica that its parts (`Leadership`, `Following` and `Suspicion`) work with."""

from __future__ import annotations

from typing import Protocol

from raftish.core.config import Config
from raftish.core.liveness import NodeLiveness
from raftish.core.log import RaftLog
from raftish.core.membership import Membership, Memberships
from raftish.core.outbox import Outbox


class ReplicaState(Protocol):
    """The state that all roles share. Elections and role changes are not part of it: only `Raft` makes those."""

    node_id: int
    config: Config
    log: RaftLog
    memberships: Memberships
    outbox: Outbox
    now_ms: float
    leader: int | None
    commit: int
    liveness: NodeLiveness | None
    has_offered_quiescence: bool
    announces_commits: bool
    is_alone: bool

    @property
    def term(self) -> int: ...

    @property
    def loss_term(self) -> int: ...

    @property
    def membership(self) -> Membership: ...

    @property
    def is_leader(self) -> bool: ...

    def resume_election_timer(self, last_contact_ms: float) -> None:
        """Set the timers as if a heartbeat of the leader had arrived at `last_contact_ms`."""

    def commit_to(self, index: int) -> None:
        """Advance the commit index. A leader steps down here if this commits its own removal."""
