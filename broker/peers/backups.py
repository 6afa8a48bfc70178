"""Messages with which the controller has nodes copy a backup, or fill restored ranges. Tags 140 to 149.

Copying and filling take long, so the controller repeats those requests while it gets `Working`.
"""

from __future__ import annotations

from typing import Any

from broker.peers.transactions import Ack, Refused
from raftish.net.envelope import PeerMessage, Request
from storage.tiered.backups import OwnedOffset, Spans, TopicBackup


class Working(PeerMessage, frozen=True, tag=140):
    done: int
    """The bytes that were uploaded so far, or the offsets that the range has of its source."""


class RangeCopied(PeerMessage, frozen=True, tag=142):
    """The store has the range's `RangeBackup` under `key`. `TopicBackup` describes the other fields."""

    key: str
    spans: Spans
    size_bytes: int
    uploaded_bytes: int
    oldest_ms: int | None


class CopyRangeRequest(Request[Working | RangeCopied | Refused], frozen=True, tag=141):
    """To the node that watches a range for `snapshot`: copy its part of the snapshot below `directory`."""

    snapshot: int
    group: int
    directory: str
    earlier: list[str]
    """The keys of the topic's earlier `RangeBackup`s whose objects may be reused."""


class RangeFilled(PeerMessage, frozen=True, tag=145):
    ends: dict[int, int]
    """By partition. An end lies beyond that of the source if an earlier attempt had a newer source."""


class FillRangeRequest(Request[Working | RangeFilled | Refused], frozen=True, tag=143):
    """To a range's leader: append what your partitions lack of `source`."""

    group: int
    source: TopicBackup
    is_own: bool
    """The source is in this cluster's store, and not at `remote_storage.restore_url`."""


class RestoreShardRequest(Request[Ack | Refused], frozen=True, tag=144):
    """To a shard's leader: store those of these offsets and `/sink/` records that you do not have."""

    shard: int
    offsets: list[OwnedOffset]
    sinks: dict[str, Any]
