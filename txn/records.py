"""The changes in the journal of a range of coordinator shards. See docs/design.md, "The journal".

Each transaction has one header record. `Header` creates it, `Added`, `Moved` and `Waived` change it, and `Deleted`
removes it. `txn.core.replay` applies the changes.
"""

from __future__ import annotations

import enum
from typing import Any, NamedTuple

from msgspec import Struct

from txn.keys import TxnKey
from txn.messages import Scope

TopicPartition = tuple[str, int]


class State(enum.StrEnum):
    """See docs/design.md, "Transaction states"."""

    OPEN = "OPEN"
    PREPARING = "PREPARING"
    PREPARED = "PREPARED"
    """Only in memory. The record says PREPARING, and a new coordinator collects the votes again."""
    COMMITTED = "COMMITTED"
    ABORTED = "ABORTED"


class Membership(NamedTuple):
    """The sink, batch and attempt of the multi-producer transaction that a transaction is enlisted in (T10)."""

    sink: str
    batch: int
    attempt: str


class _Packed(Struct, frozen=True, array_like=True, gc=False):
    """Fields are encoded by position, after the tag."""


class LastEnd(_Packed, frozen=True):
    """The outcome of an id's last transaction, kept to make EndTxn idempotent (T5)."""

    producer_id: int
    epoch: int
    committed: bool


class Header(_Packed, frozen=True, tag=1):
    """A transaction's whole record. `txn.transaction.Transaction` describes the fields."""

    key: TxnKey
    transactional_id: str
    created_ms: int
    deadline_ms: int
    durable: bool
    state: State = State.OPEN
    membership: Membership | None = None
    joined: tuple[Scope, ...] = ()
    partitions: tuple[TopicPartition, ...] = ()
    groups: tuple[str, ...] = ()


class Added(_Packed, frozen=True, tag=2):
    """Adds a participant, partitions or consumer groups to an OPEN transaction."""

    key: TxnKey
    joined: Scope | None
    partitions: list[TopicPartition]
    groups: tuple[str, ...]


class Moved(_Packed, frozen=True, tag=3):
    """A transition of these transactions, on the condition that they are in the `expected` state."""

    keys: list[TxnKey]
    expected: State
    state: State


class Waived(_Packed, frozen=True, tag=4):
    """Removes a range of a deleted topic from a PREPARING transaction."""

    key: TxnKey
    participant: int


class Deleted(_Packed, frozen=True, tag=5):
    """Deletes the records of transactions whose participants all have the outcome."""

    keys: list[TxnKey]


class IdRecord(_Packed, frozen=True, tag=6):
    """A transactional id's whole record. `txn.transaction.TransactionalId` begins with the same fields."""

    name: str
    shard: int
    producer_id: int
    epoch: int
    timeout_ms: int
    last_end: LastEnd | None
    previous: tuple[int, int] | None
    two_phase: bool
    durable: bool
    lost: bool
    needs_new_epoch: bool
    used_ms: int
    owner: str


class IdExpired(_Packed, frozen=True, tag=7):
    """Deletes the record of a transactional id."""

    name: str


class Loaded(_Packed, frozen=True, tag=8):
    """A coordinator has loaded the journal in `term`.

    If it has detected a loss, `lost` and `needs_new_epoch` set those fields of every id that is not durable (C3).
    """

    term: int
    lost: bool = False
    needs_new_epoch: bool = False


class StoreBatch(_Packed, frozen=True, tag=9):
    """A batch of a shard's `MetaStore`, which holds its consumer groups, offsets and sinks."""

    shard: int
    puts: dict[str, Any]
    deletes: list[str]


Change = Header | Added | Moved | Waived | Deleted | IdRecord | IdExpired | Loaded | StoreBatch
