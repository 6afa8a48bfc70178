"""Messages with which the controller takes a snapshot of topics. Tags 120 to 139.

`snapshot` and `pause` are random ids. See docs/internals/snapshots-and-backups.md, "Taking a snapshot".
"""

from __future__ import annotations

from typing import Any

from msgspec import Struct

from broker.peers.fields import NonNegative
from broker.peers.transactions import Ack, Refused
from raftish.net.envelope import PeerMessage, Request
from storage.tiered.backups import OwnedOffset
from txn import keys
from wire.admin.snapshots import PartitionSnapshot


class Cut(Struct, frozen=True, array_like=True):
    """The transactions of paused shards, by txn_seq. The sets hold those that still had a record."""

    next_seqs: dict[int, int]
    """By shard."""
    committed: set[int]
    in_doubt: set[int]
    """A client may have been told that they committed."""
    uncommitted: set[int]

    def excludes(self, txn_seq: int, *, is_resolved: bool) -> bool:
        """Return whether a participant must leave a transaction out. If not, its outcome in the log decides."""
        if not is_resolved:
            # A committed transaction keeps its record until every participant has resolved it.
            return txn_seq not in self.committed
        return txn_seq in self.uncommitted or txn_seq >= self.next_seqs[keys.shard_of_seq(txn_seq)]


class Watching(PeerMessage, frozen=True, tag=130):
    token: int
    """Random, so that a watch which a late copy of the request began after the pause is not taken for this one."""


class WatchRequest(Request[Watching | Refused], frozen=True, tag=120):
    """Remember where transactions write in these ranges, and check that these shards can be paused."""

    snapshot: int
    ranges: list[int]
    shards: list[int]
    groups: list[str] | None
    """The consumer groups whose offsets are wanted. None asks for all offsets and sinks, and pins the ranges' files."""


class Paused(PeerMessage, frozen=True, tag=122):
    token: int
    """Random, so that a repeated `PauseRequest` cannot hide that the shards have resumed in between."""
    cut: Cut


class PauseRequest(Request[Paused | Refused], frozen=True, tag=121):
    """Let no transaction of these shards commit until `ResumeRequest`, or until the pause expires."""

    pause: int
    shards: list[int]
    is_long: bool = False
    """The pause expires after `LONG_PAUSE_MS` instead of `MAX_PAUSE_MS`."""


class CaptureRequest(Request[Ack | Refused], frozen=True, tag=123):
    """Sent while all shards of the cluster are paused: keep the consumer offsets that these snapshots want."""

    snapshots: list[int]


class ResumeRequest(Request[Ack | Refused], frozen=True, tag=124):
    """End the pause. `Ack` confirms that the node has led its shards, and kept them paused, since it sent `token`."""

    pause: int
    token: int


class RangeEnds(PeerMessage, frozen=True, tag=126):
    partitions: dict[int, list[PartitionSnapshot]]
    """By Raft group."""


class RangeEndsRequest(Request[RangeEnds | Refused], frozen=True, tag=125):
    """Apply the cut of all shards to the watched ranges."""

    snapshot: int
    token: int
    cut: Cut


class ShardState(PeerMessage, frozen=True, tag=128):
    offsets: list[OwnedOffset]
    """Of two offsets of one group and partition, the later one counts."""
    sinks: dict[str, Any]
    """The `/sink/` records, by the sink's name."""
    has_more: bool


class ShardStateRequest(Request[ShardState | Refused], frozen=True, tag=127):
    """After `RangeEndsRequest`: send a page of what `CaptureRequest` kept."""

    snapshot: int
    page: NonNegative


class Unwatch(PeerMessage, frozen=True, tag=129):
    """Forget the snapshot. A node also does that when the controller has not mentioned it for a while."""

    snapshot: int
