"""What the nodes of one group say to each other. Node ids are non-negative; times are not in here at all.

`term` is the sender's, but in a pre-vote, where it is the term that would be begun.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from raftish.core.entries import Entry
from raftish.core.membership import Membership

NO_ROUND: Final = 0


@dataclass(frozen=True, slots=True)
class PreVoteRequest:
    """Would you vote for me? Changes nothing at the receiver (dissertation, 9.6)."""

    source: int
    target: int
    term: int
    last_index: int
    last_term: int
    suspect: bool = False
    """The sender's `HardState.suspect`."""


@dataclass(frozen=True, slots=True)
class PreVoteResponse:
    source: int
    target: int
    term: int
    """Granted: the term asked for. Refused: the receiver's own."""
    granted: bool


@dataclass(frozen=True, slots=True)
class VoteRequest:
    source: int
    target: int
    term: int
    last_index: int
    last_term: int
    transfer: bool
    """The leader asked for it: do not refuse for its sake (dissertation, 4.2.3)."""


@dataclass(frozen=True, slots=True)
class VoteResponse:
    source: int
    target: int
    term: int
    granted: bool
    suspect: bool = False
    """The voter's `HardState.suspect`."""
    loss_term: int = 0
    """The voter's `HardState.loss_term`."""


@dataclass(frozen=True, slots=True)
class AppendRequest:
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


@dataclass(frozen=True, slots=True)
class AppendResponse:
    source: int
    target: int
    term: int
    success: bool
    index: int
    """Success: everything up to it equals the leader's log and is durable here. Else: the prev_index refused."""
    hint_index: int
    """Refused: the last index at which this log may equal the leader's."""
    hint_term: int
    """Refused: this log's term there."""


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """Apart from appends, so that those of all groups between two nodes share one datagram."""

    source: int
    target: int
    term: int
    round: int
    """Counts up within a term. A heartbeat with `NO_ROUND` only carries the commit index and is not answered."""
    commit: int
    """No further than the target has acknowledged."""


@dataclass(frozen=True, slots=True)
class HeartbeatResponse:
    source: int
    target: int
    term: int
    round: int


@dataclass(frozen=True, slots=True)
class SnapshotRequest:
    """The log before `index` is gone: take the state as of it. Files travel outside."""

    source: int
    target: int
    term: int
    index: int
    index_term: int
    membership: Membership
    loss_term: int = 0
    """As in `AppendRequest`."""


@dataclass(frozen=True, slots=True)
class BarrierRequest:
    """Asks a follower to confirm the leader, and to report when it has written the log up to `index`."""

    source: int
    target: int
    term: int
    round: int
    index: int


@dataclass(frozen=True, slots=True)
class BarrierResponse:
    source: int
    target: int
    term: int
    round: int
    """The latest round that the follower has received in this term."""
    written: int
    """The follower's log equals the leader's up to this index, and is at least in the page cache."""


@dataclass(frozen=True, slots=True)
class CatchUpRequest:
    """A suspect follower asks where the leader's log ends."""

    source: int
    target: int
    term: int
    incarnation: int


@dataclass(frozen=True, slots=True)
class CatchUpResponse:
    source: int
    target: int
    term: int
    incarnation: int
    """Copied from the request."""
    last_index: int


@dataclass(frozen=True, slots=True)
class TimeoutNow:
    """Stand for election at once (dissertation, 3.10)."""

    source: int
    target: int
    term: int


@dataclass(frozen=True, slots=True)
class PeerPayload:
    """Of the program above, to its like on another node: no group hears of it. May be lost."""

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
