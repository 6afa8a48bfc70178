"""Messages between coordinator shards and the participants of transactions. Tags 60 to 79."""

from __future__ import annotations

from raftish.net.envelope import PeerMessage, Request
from txn.keys import TxnKey
from txn.messages import ToCoordinator, ToParticipant
from wire.errors import ErrorCode


class Ack(PeerMessage, frozen=True, tag=60):
    """The request succeeded."""


class Refused(PeerMessage, frozen=True, tag=61):
    """The request failed with an error for the Kafka client."""

    code: ErrorCode
    message: str | None


class TransactionMessages(PeerMessage, frozen=True, tag=62):
    """The commit protocol's messages of one event-loop iteration, from any shards and participants of a node."""

    messages: list[ToCoordinator | ToParticipant]


class AbortRequest(Request[Ack | Refused], frozen=True, tag=76):
    """A range leader to a shard's leader: an administrator aborts this transaction, if it is still open."""

    shard: int
    key: TxnKey
