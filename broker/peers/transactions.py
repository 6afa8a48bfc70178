"""Messages between the transaction coordinator and the leaders of ranges. Tags 60 to 79."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from msgspec import Meta

from raftish.net.envelope import PeerMessage, Request
from wire.errors import ErrorCode

TxnKey = tuple[int, int, int]
"""(producer id, producer epoch, transaction sequence number)"""


class Ack(PeerMessage, frozen=True, tag=60):
    """The request succeeded."""


class Refused(PeerMessage, frozen=True, tag=61):
    """The request failed with an error for the Kafka client."""

    code: ErrorCode
    message: str | None


class LeaderPartition(NamedTuple):
    group: int
    topic: str
    partition: int
    term: int
    loss_term: int
    """The leader has every write that was acknowledged in this term or a later one."""


class WriteVerified(PeerMessage, frozen=True, tag=63):
    txn_seq: int
    durable: bool


class RangeRetired(PeerMessage, frozen=True, tag=64):
    """One of the ranges was split or merged. The leader must route the write again."""


class VerifyWriteRequest(Request[WriteVerified | Refused | RangeRetired], frozen=True, tag=62):
    """A range leader to the coordinator, before a transaction's first write to these partitions."""

    transactional_id: str
    producer_id: int
    epoch: int
    implicit: bool
    """Transactions v2 (KIP-890): the write itself adds the partitions to the transaction."""
    partitions: Annotated[tuple[LeaderPartition, ...], Meta(min_length=1)]


class AbortRequest(Request[Ack | Refused], frozen=True, tag=65):
    """A range leader to the coordinator: an administrator aborts this producer's open transaction."""

    producer_id: int


class WrittenSpan(NamedTuple):
    """The first and last offset that a transaction wrote to one partition in one segment."""

    partition: int
    segment_id: int
    first: int
    last: int


class CloseResponse(PeerMessage, frozen=True, tag=67):
    term: int
    loss_term: int
    written: list[WrittenSpan]
    uncommitted_lsn: int | None
    """The position in the leader's log that covers `written`, or None if Raft has committed all of it."""


class CloseRequest(Request[CloseResponse], frozen=True, tag=66):
    """The coordinator to a range leader: accept no more writes of this transaction, and list what it wrote."""

    key: TxnKey
    group: int
    terms: dict[int, int]
    """By partition, the leader term in which the write was verified."""
    durable: bool
    aborts: bool


class CheckWritesResponse(PeerMessage, frozen=True, tag=69):
    committed: bool
    """False if some write can never be committed."""


class CheckWritesRequest(Request[CheckWritesResponse], frozen=True, tag=68):
    """The coordinator to a range leader: respond once this transaction's writes are committed in Raft, or lost."""

    key: TxnKey
    group: int
    term: int
    """No write of the transaction has a later term."""
    written: list[WrittenSpan]
    lsn: int | None
    """`CloseResponse.uncommitted_lsn`, which only the leader of `term` understands. None from a new coordinator."""


class ForgetSequencesRequest(Request[Ack], frozen=True, tag=70):
    """The coordinator to a range leader: writes up to `txn_seq` may be lost, so accept any next sequence number."""

    producer_id: int
    txn_seq: int
    group: int


class PartitionOutcomes(NamedTuple):
    partition: int
    limit: int
    """The outcome of every transaction below this offset is known."""
    is_all: bool
    """The partition has no records at or above `limit`."""
    segments: list[tuple[int, int]]
    """(segment id, the limit within that segment)"""
    aborted: list[tuple[int, int, int, int]]
    """(segment id, first offset, last offset, producer id)"""


class OutcomesResponse(PeerMessage, frozen=True, tag=72):
    partitions: list[PartitionOutcomes]


class OutcomesRequest(Request[OutcomesResponse], frozen=True, tag=71):
    """The coordinator to a range leader: report the resolved offsets and aborted ranges of these partitions."""

    group: int
    partitions: list[int]


class TransactionDecided(PeerMessage, frozen=True, tag=73):
    """The coordinator to all nodes, so that readers need not wait for the outcome to arrive in the metadata."""

    key: TxnKey
    aborted: bool


class ReadBarrierResponse(PeerMessage, frozen=True, tag=75):
    undecided: list[TxnKey]
    """Those of the transactions whose outcome no client and no node knew when the request arrived."""
    log_starts_lsn: int
    """A node that has applied the metadata up to here has every committed log start."""


class ReadBarrierRequest(Request[ReadBarrierResponse], frozen=True, tag=74):
    """A range leader to the coordinator, before a read that would stop at one of these transactions."""

    transactions: list[TxnKey]
