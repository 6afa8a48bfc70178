"""The messages between the members of a Raft group.

Node ids are non-negative, and no message contains a time. `term` is the sender's term, except in a pre-vote, where
it is the term that the candidate would start.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from raftish.core.entries import Entry, Unsigned
from raftish.core.membership import Membership

NO_ROUND: Final = 0


class _Message(Struct, frozen=True, array_like=True, gc=False):
    """The tags and the order of the fields are part of the encoding (`raftish.net.codec`)."""

    source: Unsigned
    target: Unsigned
    term: Unsigned


class PreVoteRequest(_Message, frozen=True, tag=1):
    """Asks whether the receiver would grant its vote, without changing its term or vote (dissertation, 9.6)."""

    last_index: Unsigned
    last_term: Unsigned
    suspect: bool = False
    """The sender's `HardState.suspect`."""


class PreVoteResponse(_Message, frozen=True, tag=2):
    """`term` is the requested term if granted, otherwise the voter's own term."""

    granted: bool


class VoteRequest(_Message, frozen=True, tag=3):
    last_index: Unsigned
    last_term: Unsigned
    transfer: bool
    """The election is part of a leadership transfer, so leader stickiness does not apply (dissertation, 4.2.3)."""


class VoteResponse(_Message, frozen=True, tag=4):
    granted: bool
    suspect: bool = False
    """The voter's `HardState.suspect`."""
    loss_term: Unsigned = 0
    """The voter's `HardState.loss_term`."""


class AppendRequest(_Message, frozen=True, tag=5):
    prev_index: Unsigned
    prev_term: Unsigned
    commit: Unsigned
    entries: tuple[Entry, ...]
    loss_term: Unsigned = 0
    """The leader's `HardState.loss_term`. The follower stores it durably before it accepts any entry."""
    flush: bool = True
    """False if no request waits for the flush yet. A later AppendRequest, possibly empty, then asks for it."""
    barrier_round: Unsigned = NO_ROUND
    """If set, this message also stands for a `BarrierRequest` of that round, up to its last entry."""


class AppendResponse(_Message, frozen=True, tag=6):
    success: bool
    index: Unsigned
    """On success, the log matches the leader's and is durable up to this index. Otherwise the rejected
    `prev_index`.
    """
    hint_index: Unsigned
    """On rejection, the last index at which the follower's log may match the leader's."""
    hint_term: Unsigned
    """On rejection, the follower's term at `hint_index`."""


class Heartbeat(_Message, frozen=True, tag=7):
    """Separate from appends, so that the heartbeats of all groups between two nodes share one datagram."""

    round: Unsigned
    """Counts up within a term. A heartbeat with `NO_ROUND` only carries the commit index and is not answered."""
    commit: Unsigned
    """The leader's commit index, capped at what the target has acknowledged."""
    quiesce: bool = False
    """The group is idle and `commit` is the end of its log, so the follower may stop its election timer."""


class HeartbeatResponse(_Message, frozen=True, tag=8):
    round: Unsigned
    """The heartbeat's round. With `NO_ROUND`, a follower that has woken up asks for heartbeats."""
    quiescent: bool = False
    """The follower has stopped its election timer."""


class SnapshotRequest(_Message, frozen=True, tag=9):
    """Tells a follower to fetch a snapshot as of `index`. The files are transferred outside Raft."""

    index: Unsigned
    index_term: Unsigned
    membership: Membership
    loss_term: Unsigned = 0
    """As in `AppendRequest`."""


class BarrierRequest(_Message, frozen=True, tag=10):
    """Asks a follower to confirm the leader, and to report when it has written the log up to `index`."""

    round: Unsigned
    index: Unsigned


class BarrierResponse(_Message, frozen=True, tag=11):
    round: Unsigned
    """The latest round that the follower has received in this term."""
    written: Unsigned
    """The follower's log equals the leader's up to this index, and is at least in the page cache."""


class CatchUpRequest(_Message, frozen=True, tag=12):
    """A suspect follower asks where the leader's log ends."""

    incarnation: Unsigned


class CatchUpResponse(_Message, frozen=True, tag=13):
    incarnation: Unsigned
    """Copied from the request."""
    last_index: Unsigned


class TimeoutNow(_Message, frozen=True, tag=14):
    """Tells the receiver to campaign immediately (dissertation, 3.10)."""


class PeerPayload(_Message, frozen=True, tag=15):
    """An application message between nodes. It is not delivered to any Raft group, and may be lost."""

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
