"""Messages between the partition leaders and the coordinator shards of share groups. Tags 170 to 189."""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple
from uuid import UUID

from broker.peers.fields import NonNegative
from broker.peers.transactions import Ack, Refused
from raftish.net.envelope import PeerMessage, Request
from wire.errors import ErrorCode

PartitionId = tuple[UUID, int]
"""(topic id, partition)"""
Span = tuple[int, int]
"""(first offset, the offset after the last)"""


class AcknowledgeType(IntEnum):
    """What a share consumer says about a record. The values are Kafka's."""

    GAP = 0
    """The offset has no record."""
    ACCEPT = 1
    RELEASE = 2
    REJECT = 3
    RENEW = 4


Acknowledgement = tuple[int, int, AcknowledgeType]
"""A `Span` and its type."""
Acquired = tuple[int, int, int]
"""A `Span` and its delivery count."""


class Offer(NamedTuple):
    """What a leader has read from a partition. Without batches, it only asks where to read."""

    partition: PartitionId
    leader_epoch: int
    log: Span
    """The offsets that the group may read."""
    read: Span
    batches: list[Span]
    """In order. The other offsets of `read` have no record that the group may see."""
    initial_offset: int | None
    """Where the group starts if it is new to the partition."""
    truncations: int = 0
    """How many `Truncation`s of the partition the leader knows."""


class Grant(NamedTuple):
    """The answer to an `Offer`."""

    acquired: list[Acquired]
    next_offset: int | None
    """Where to read next. None if nothing can be acquired at present."""
    start_timestamp: int | None = None
    """If set, the next offer needs an `initial_offset`: the result of ListOffsets for this timestamp."""
    error: ErrorCode = ErrorCode.none


class Grants(PeerMessage, frozen=True, tag=171):
    """One for each offer, in order."""

    grants: list[Grant]


class AcquireRequest(Request[Grants], frozen=True, tag=170):
    """A partition leader to a share group's shard: lock the available records of these batches for a member."""

    group_id: str
    member_id: str
    process: int
    """Identifies the leader's process, with which its share sessions end."""
    number: int
    """Identifies the request within `process`. A retry gets the same records."""
    read_committed: bool
    max_records: int
    whole_batches: bool
    """Whether to exceed `max_records` in order to finish a batch."""
    offers: list[Offer]


class Acknowledged(PeerMessage, frozen=True, tag=173):
    """One code for each partition, in order. The acknowledgements of those without an error are durable."""

    errors: list[ErrorCode]


class AcknowledgeRequest(Request[Acknowledged], frozen=True, tag=172):
    """A partition leader to a share group's shard: a member's acknowledgements."""

    group_id: str
    member_id: str
    process: int
    number: int
    """As in `AcquireRequest`. The request does not apply to later locks, so it is safe to repeat."""
    partitions: list[tuple[PartitionId, list[Acknowledgement]]]


class ReleaseRequest(Request[Ack], frozen=True, tag=174):
    """A partition leader to a share group's shard: a member's share session with `process` has ended."""

    group_id: str
    member_id: str
    process: int
    number: int
    """As in `AcknowledgeRequest`."""


class RecordsAvailable(PeerMessage, frozen=True, tag=175):
    """A share group's shard to a partition leader: records are available from an earlier offset than it was told."""

    group_id: str
    partition: PartitionId
    next_offset: NonNegative


class LogSpans(PeerMessage, frozen=True, tag=177):
    """The earliest offset and the high watermark of each partition, or None if the node does not lead it."""

    spans: list[Span | None]


class LogSpansRequest(Request[LogSpans], frozen=True, tag=176):
    """A share group's shard to a partition leader."""

    partitions: list[PartitionId]


class RecordCopy(NamedTuple):
    key: bytes | None
    value: bytes | None
    headers: list[tuple[bytes, bytes | None]]


class RecordCopies(PeerMessage, frozen=True, tag=179):
    """For at least the first offset of the request, in order. None if the record is gone or too large."""

    copies: list[RecordCopy | None]


class CopyRecordsRequest(Request[RecordCopies | Refused], frozen=True, tag=178):
    """A share group's shard to a partition leader: read these records, for their dead letters."""

    partition: PartitionId
    offsets: list[NonNegative]
    max_bytes: int


class WriteDeadLettersRequest(Request[Ack | Refused], frozen=True, tag=180):
    """A share group's shard to the leader of its dead-letter topic: append the only batch of a transaction."""

    partition: PartitionId
    transactional_id: str
    batch: bytes


class CreateDeadLetterTopicRequest(Request[Ack | Refused], frozen=True, tag=181):
    """A share group's shard to the controller: create this topic unless it exists, and charge `owner` for it."""

    name: str
    owner: str
