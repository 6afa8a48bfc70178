"""The messages between coordinator shards and participants. See docs/design.md, "Commit protocol".

All are one-way. They may be lost, repeated and reordered, and may reach a deposed leader. The sender of a request
repeats it until it has the response. Each message but Join and JoinRefused names a batch of transactions.

    participant to coordinator        coordinator to participant
    Join                              Joined or JoinRefused
    Vote                              Prepare
                                      Committed
    Resolved                          Resolve
    Query                             Status
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from msgspec import Struct

from txn.keys import TxnKey
from wire.errors import ErrorCode

RETRY_MS: Final = 100
"""A request is repeated when it has had no response for one whole period of this length."""
MAX_DEFERRED_PERIODS: Final = 4
"""An Outcomes entry waits at most so many periods for a commit whose flush it can share."""

VETO: Final = 1 << 62
"""In the place of a vote's loss term: a no that also binds a durable transaction (Q1). It is above every term."""

Span = tuple[int, int]
"""(first partition, last partition)"""


class Scope(NamedTuple):
    """A participant during one term of its leader.

    The topic id and the partitions identify a range's successors after it was split or merged.
    """

    id: int
    """The Raft group of a range, or `keys.shard_participant` for the shard of a consumer group."""
    topic_id: bytes
    first: int
    last: int
    term: int


class _Message(Struct, frozen=True, array_like=True, gc=False):
    """Fields are encoded by position, after the tag."""


class Join(_Message, frozen=True, tag=1):
    """Sent before a transaction's first write to these partitions, or its first offsets for a consumer group."""

    shard: int
    number: int
    """Identifies the request within `scope`."""
    scope: Scope
    loss_term: int
    """The participant has every write that it acknowledged in this term or a later one."""
    transactional_id: str
    producer_id: int
    epoch: int
    implicit: bool
    """Transactions v2 (KIP-890): the Join itself adds the partitions or the group, and may begin the transaction."""
    name: str
    """The topic, or the id of the consumer group."""
    partitions: list[int]
    """Empty for a consumer group."""


class Joined(_Message, frozen=True, tag=2):
    """The journal has replicated these Joins, or committed them if their transactions are durable."""

    to: int
    term: int
    durable: bool
    grants: list[tuple[int, int]]
    """(`Join.number`, txn_seq)"""


class JoinRefused(_Message, frozen=True, tag=3):
    """The error is for the Kafka client."""

    to: int
    term: int
    number: int
    code: ErrorCode
    message: str | None


class Prepare(_Message, frozen=True, tag=4):
    """Close the transactions, and vote for the writes that were accepted under `joined`."""

    to: int
    """`joined.id`, or a successor of that range."""
    joined: Scope
    keys: list[TxnKey]


class Vote(_Message, frozen=True, tag=5):
    """The participant has committed a Prepare entry with this loss term for each of the transactions."""

    shard: int
    """Any shard of the coordinator that asked."""
    joined: Scope
    span: Span | None
    """The partitions of a voter that is a successor of the joined range."""
    keys: list[TxnKey]
    loss_term: int


class Committed(_Message, frozen=True, tag=6):
    """Readers may see the transactions. The participant keeps its votes until `Resolve`. Not repeated."""

    to: int
    keys: list[TxnKey]


class Resolve(_Message, frozen=True, tag=7):
    """Write this outcome of the transactions to the log. No later coordinator will ask for their votes."""

    to: int
    joined: Scope
    keys: list[TxnKey]
    committed: bool


class Resolved(_Message, frozen=True, tag=8):
    """The participant has committed the outcome of a `Resolve` in its log. The fields are those of `Vote`."""

    shard: int
    joined: Scope
    span: Span | None
    keys: list[TxnKey]
    committed: bool


class Query(_Message, frozen=True, tag=9):
    """Asks for the outcomes of transactions that hold back a read, or that have been undecided for long."""

    shard: int
    participant: int
    term: int
    number: int
    keys: list[TxnKey]


class Status(_Message, frozen=True, tag=10):
    """Sent after a barrier. A transaction that is in no list may have committed, and must be asked about again."""

    to: int
    term: int
    number: int
    committed: list[TxnKey]
    aborted: list[TxnKey]
    """Includes the transactions of which the shard has no record."""
    undecided: list[TxnKey]
    """No client and no participant knew their outcome when the `Query` arrived."""


ToCoordinator = Join | Vote | Resolved | Query
ToParticipant = Joined | JoinRefused | Prepare | Committed | Resolve | Status

SendToCoordinator = Callable[[ToCoordinator], None]
SendToParticipant = Callable[[ToParticipant], None]
"""Neither blocks. A receiver on the same node may handle the message, and reply, before the call returns."""
