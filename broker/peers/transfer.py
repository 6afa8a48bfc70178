"""Messages that copy sealed segments to a replica that is behind. Tags 40 to 59."""

from __future__ import annotations

from typing import Final, NamedTuple

from msgspec import Struct

from broker.peers.fields import NonNegative
from raftish.net.envelope import PeerMessage, Request
from raftish.net.rpc import Retry

CHUNK_BYTES: Final = 1 << 20
TRANSFER_RETRY: Final = Retry(first_ms=1000, max_ms=1000, max_attempts=3)


class FetchFailed(Exception):
    """A transfer failed without changing the local replica. It can be tried again."""


class Chunk(PeerMessage, frozen=True, tag=40):
    data: bytes | None
    """Up to `CHUNK_BYTES` from the requested position; None if the source no longer has the file."""


class SegmentFile(NamedTuple):
    segment_id: NonNegative
    generation: NonNegative
    """Compaction raises it each time it rewrites the segment."""
    size: NonNegative


class SegmentList(PeerMessage, frozen=True, tag=45):
    files: tuple[SegmentFile, ...]
    """In log order."""
    ancestry: bytes | None
    """The packed `Ancestry` of a range that came from a split or merge."""


class ListSegmentsRequest(Request[SegmentList], frozen=True, tag=44):
    """To any replica of a range: list your sealed segments."""

    group: int
    ancestors_only: bool = False
    """List only the segments that the range inherited from its parents."""


class SegmentChunkRequest(Request[Chunk], frozen=True, tag=46):
    """Read from a sealed segment file."""

    group: int
    segment_id: NonNegative
    generation: NonNegative
    position: NonNegative


class MetadataSnapshotWanted(PeerMessage, frozen=True, tag=51):
    """To the controller: begin a new metadata segment, so that the sender can drop a damaged one."""

    active_segment_id: NonNegative
    """The sender's. The controller ignores the message if it has begun a later segment already."""


class ReplicaState(Struct, frozen=True, array_like=True):
    """One node's replica of a Raft group. See also `raftish.core.rebuild.PeerState`."""

    term: NonNegative
    loss_term: NonNegative
    last_entry: tuple[NonNegative, NonNegative] | None
    is_damaged: bool = False
    configurations: tuple[tuple[int, ...], ...] = ()
    """For the metadata group, the voters of the committed and of the latest configuration."""
    leads: bool = False
    """The replica is the leader of `term`, and `last_entry` is of that term."""
    commit: NonNegative = 0
    """The replica's commit index."""
    may_be_voter: bool = True


class ReplicaStatesResponse(PeerMessage, frozen=True, tag=50):
    states: tuple[ReplicaState, ...]
    """In the order of the request."""
    addresses: dict[int, str]
    """HOST:PORT of the peer listener of each node in `configurations`."""


class ReplicaStatesRequest(Request[ReplicaStatesResponse], frozen=True, tag=49):
    """A node that lost data, to the other members of these Raft groups: report your terms and where your logs end."""

    groups: tuple[int, ...]
    is_rebuilding: bool
    """The sender's logs are lost, so a leader must forget what the sender has acknowledged."""
