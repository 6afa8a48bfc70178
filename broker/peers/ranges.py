"""Messages about ranges: leaders, replica moves, log starts, load reports and sealing. Tags 20 to 39.

`group` is always the id of the range's Raft group.
"""

from __future__ import annotations

from enum import IntEnum

from msgspec import Struct

from broker.peers.fields import NonNegative
from broker.peers.transactions import Ack, Refused
from raftish.net.envelope import PeerMessage, Request


class LeaderStatus(Struct, frozen=True, array_like=True):
    """What the leader of a range reports about its Raft group."""

    leader: int
    term: int
    voters: tuple[int, ...]
    in_sync: tuple[int, ...]
    """The voters that are nearly caught up."""
    since_ms: int
    """When the leadership began, on the leader's wall clock."""
    learners: tuple[int, ...] = ()
    step: int = -1
    """The `RangeRecord.step` whose membership the group has reached; -1 while a replica move is in progress."""
    all_have_membership: bool = False
    """Every member has replicated the latest membership change."""
    all_have_replica: bool = False
    """Every member has created its replica."""
    is_retired: bool = False
    """A split or merge has ended the range's log."""
    loss_term: int = 0
    """For a retired range, the leader's `Raft.loss_term`. It covers every write that the range has lost."""
    responding: tuple[int, ...] = ()
    """The voters and learners that respond to the leader."""
    intact: tuple[int, ...] = ()
    """Those of `responding` that have caught up. See `Leadership.intact`."""
    ready_step: int = -1
    """The `RangeRecord.step` for which the leader is ready to become the only voter."""


class AllLeaders(PeerMessage, frozen=True, tag=20):
    """Periodically, to each node with another `leaders_digest`: every range leader that the sender knows, by group.

    The sender no longer leads a range that it does not list itself for.
    """

    leaders: dict[int, LeaderStatus]


class LeaderChanges(PeerMessage, frozen=True, tag=21):
    """A node to all others, soon after a change: the new status of ranges it leads, and those it stopped leading."""

    leaders: dict[int, LeaderStatus]
    resigned: tuple[int, ...]


class TransferLeadership(PeerMessage, frozen=True, tag=22):
    """The controller to a group's leader: transfer the leadership to node `target`."""

    group: int
    target: int


class RecordEpochsRequest(Request[Ack], frozen=True, tag=31):
    """A node to the controller, before it reports these leader epochs to a client: commit them to the metadata."""

    epochs: dict[NonNegative, NonNegative]
    """By group."""


class ReplicaDropped(PeerMessage, frozen=True, tag=25):
    """A node to the controller, until the metadata records it: the sender has deleted its replica."""

    group: int


class AdvanceLogStarts(PeerMessage, frozen=True, tag=26):
    """A partition leader to the controller, until the metadata records it: raise these log start offsets."""

    topic: str
    topic_id: bytes
    offsets: dict[int, int]
    """By partition index."""
    local_only: bool = False
    """Raise only the local log start offsets, because the records below them are in tiered storage."""


class CommitManifest(PeerMessage, frozen=True, tag=39):
    """A range leader to the controller, until the metadata has this version: make this manifest the current one.

    Version 0 has no manifest. `broker.tiering.records.RemoteRecord` describes the fields.
    """

    topic: str
    topic_id: bytes
    version: NonNegative
    manifest: str = ""
    starts: tuple[NonNegative, ...] = ()
    ends: tuple[NonNegative, ...] = ()
    sizes: tuple[NonNegative, ...] = ()
    digest: int = 0
    reset: bool = False
    """The manifest is empty, because tiered storage was switched off for the topic."""


class CheckManifestRequest(Request[Ack | Refused], frozen=True, tag=38):
    """A range leader to its replicas, before they delete uploaded records: read this manifest from your store."""

    directory: str
    manifest: str


class Load(Struct, frozen=True, array_like=True):
    """The write load of one range, as its leader measures it."""

    bytes_per_s: int = 0
    flush_ms: float = 0.0
    log_bytes: int = 0
    sizes: tuple[tuple[int, int], ...] = ()
    """(partition, its bytes in the active segment). Only a busy range has them; they decide where it is split."""


class LoadReport(PeerMessage, frozen=True, tag=27):
    """Every node to the controller, once per interval: the loads that changed since the previous report."""

    incarnation: int
    """A random id of the sender's process."""
    sequence: int
    interval_ms: int
    is_full: bool
    """`loads` lists every range that the sender leads, changed or not."""
    loads: dict[int, Load]
    resigned: tuple[int, ...]


class ResendLoads(PeerMessage, frozen=True, tag=28):
    """The controller to a node: a `LoadReport` was lost, so send a full one."""


class SealStatus(IntEnum):
    EMPTY = 0
    """The active segment has no records, so there is nothing to seal."""
    ACTIVE = 1
    """`segment_id` is the active segment. Ask again with that id to seal it."""
    SEALED = 2
    RESTART = 3
    """This log does not have the segment, or the range was split or merged. Start again without a segment id."""


class SealResponse(PeerMessage, frozen=True, tag=30):
    status: SealStatus
    segment_id: NonNegative | None = None


class SealRequest(Request[SealResponse], frozen=True, tag=29):
    """The controller to a range's leader: seal this segment, or name the active one if `segment_id` is None."""

    group: int
    segment_id: NonNegative | None
