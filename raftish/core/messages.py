"""The messages between the members of a Raft group.

Node ids are non-negative, and no message contains a time. `term` is the sender's term, except in a pre-vote, where
it is the term that the candidate would start.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from raftish.core.entries import Entry
from raftish.core.membership import Membership

NO_ROUND: Final = 0


class PreVoteRequest(Struct, frozen=True):
    """Asks whether the receiver would grant its vote, without changing its term or vote (dissertation, 9.6)."""

    source: int
    target: int
    term: int
    last_index: int
    last_term: int
    suspect: bool = False
    """The sender's `HardState.suspect`."""


class PreVoteResponse(Struct, frozen=True):
    source: int
    target: int
    term: int
    """The requested term if granted, otherwise the voter's own term."""
    granted: bool


class VoteRequest(Struct, frozen=True):
    source: int
    target: int
    term: int
    last_index: int
    last_term: int
    transfer: bool
    """The election is part of a leadership transfer, so leader stickiness does not apply (dissertation, 4.2.3)."""


class VoteResponse(Struct, frozen=True):
    source: int
    target: int
    term: int
    granted: bool
    suspect: bool = False
    """The voter's `HardState.suspect`."""
    loss_term: int = 0
    """The voter's `HardState.loss_term`."""


class AppendRequest(Struct, frozen=True):
    source: int
    target: int
    term: int
    prev_index: int
    prev_term: int
    commit: int
    entries: tuple[Entry, ...]
    loss_term: int = 0
    """The leader's `HardState.loss_term`. The follower stores it durably before it accepts any entry."""
    flush: bool = True
    """False if no request waits for the flush yet. A later AppendRequest, possibly empty, then asks for it."""
    barrier_round: int = NO_ROUND
    """If set, this message also stands for a `BarrierRequest` of that round, up to its last entry."""


class AppendResponse(Struct, frozen=True):
    source: int
    target: int
    term: int
    success: bool
    index: int
    """On success, the log matches the leader's and is durable up to this index. Otherwise the rejected
    `prev_index`.
    """
    hint_index: int
    """On rejection, the last index at which the follower's log may match the leader's."""
    hint_term: int
    """On rejection, the follower's term at `hint_index`."""


class Heartbeat(Struct, frozen=True):
    """Separate from appends, so that the heartbeats of all groups between two nodes share one datagram."""

    source: int
    target: int
    term: int
    round: int
    """Counts up within a term. A heartbeat with `NO_ROUND` only carries the commit index and is not answered."""
    commit: int
    """The leader's commit index, capped at what the target has acknowledged."""
    quiesce: bool = False
    """The group is idle and `commit` is the end of its log, so the follower may stop its election timer."""


class HeartbeatResponse(Struct, frozen=True):
    source: int
    target: int
    term: int
    round: int
    """The heartbeat's round. With `NO_ROUND`, a follower that has woken up asks for heartbeats."""
    quiescent: bool = False
    """The follower has stopped its election timer."""


class SnapshotRequest(Struct, frozen=True):
    """Tells a follower to fetch a snapshot as of `index`. The files are transferred outside Raft."""

    source: int
    target: int
    term: int
    index: int
    index_term: int
    membership: Membership
    loss_term: int = 0
    """As in `AppendRequest`."""


class BarrierRequest(Struct, frozen=True):
    """Asks a follower to confirm the leader, and to report when it has written the log up to `index`."""

    source: int
    target: int
    term: int
    round: int
    index: int


class BarrierResponse(Struct, frozen=True):
    source: int
    target: int
    term: int
    round: int
    """The latest round that the follower has received in this term."""
    written: int
    """The follower's log equals the leader's up to this index, and is at least in the page cache."""


class CatchUpRequest(Struct, frozen=True):
    """A suspect follower asks where the leader's log ends."""

    source: int
    target: int
    term: int
    incarnation: int


class CatchUpResponse(Struct, frozen=True):
    source: int
    target: int
    term: int
    incarnation: int
    """Copied from the request."""
    last_index: int


class TimeoutNow(Struct, frozen=True):
    """Tells the receiver to campaign immediately (dissertation, 3.10)."""

    source: int
    target: int
    term: int


class PeerPayload(Struct, frozen=True):
    """An application message between nodes. It is not delivered to any Raft group, and may be lost."""

    source: int
    target: int
    term: int
    payload: bytes


Message = (
    PreVoteRequest
    | PreVoteResponse
    | VoteRequest
    | VoteResponse
    | AppendRequest
    | AppendResponse
    | Heartbeat
    | HeartbeatResponse
    | SnapshotRequest
    | BarrierRequest
    | BarrierResponse
    | CatchUpRequest
    | CatchUpResponse
    | TimeoutNow
    | PeerPayload
)
