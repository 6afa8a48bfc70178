"""The state of a transaction and of a transactional id, with explicit transitions and no I/O.

A transaction is identified by (producer id, epoch, txn_seq). See docs/design.md, "Transaction states".

    OPEN -> PREPARING -> COMMITTED        OPEN | PREPARING -> ABORTED

A member of a multi-producer transaction stops at PREPARED, a durable vote, and waits for the joint outcome (T10):

    PREPARING -> PREPARED -> COMMITTED | ABORTED
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Any, Final, NamedTuple

from msgspec import Struct

from txn.keys import TxnKey
from txn.messages import Scope

NEVER_MS = 1 << 62
"""The deadline of a two-phase transaction, which never times out (KIP-939)."""

PRODUCER_ID_STEP: Final = 1 << 40
"""New producers get ids below this number. An id that runs out of epochs is raised by it, so ending or fencing a
transaction never waits for the controller."""

MAX_EPOCH = 32767
"""The largest producer epoch (int16). As in Kafka, it is reserved for fencing; see `TransactionalId.next_epoch`."""


class State(enum.StrEnum):
    OPEN = "OPEN"
    PREPARING = "PREPARING"
    PREPARED = "PREPARED"
    COMMITTED = "COMMITTED"
    ABORTED = "ABORTED"


class AbortCause(enum.StrEnum):
    """Why a transaction was aborted. For metrics and the console; it is not stored."""

    CLIENT = "client"
    TIMEOUT = "timeout"
    FENCED = "fenced"
    ADMIN = "admin"
    MULTI_PRODUCER = "multi_producer"
    WRITE_FAILED = "write_failed"
    RECOVERY = "recovery"


TRANSITIONS: dict[State, frozenset[State]] = {
    State.OPEN: frozenset({State.PREPARING, State.ABORTED}),
    State.PREPARING: frozenset({State.PREPARED, State.COMMITTED, State.ABORTED}),
    State.PREPARED: frozenset({State.COMMITTED, State.ABORTED}),
    State.COMMITTED: frozenset(),
    State.ABORTED: frozenset(),
}


class IllegalTransition(Exception):
    """A transition outside `TRANSITIONS` was attempted. This is a broker bug, not a client error."""


def may_have_lost(joined_term: int, loss_term: int) -> bool:
    """Return whether a participant with this loss term may lack writes that it acknowledged in `joined_term`."""
    return joined_term < loss_term


TopicPartition = tuple[str, int]
_TOPIC: Final = itemgetter(0)
ENTRY_BYTES: Final = 10
"""What a partition or a consumer group takes in a transaction's record, apart from its name."""


def name_bytes(partitions: Collection[TopicPartition], groups: Collection[str]) -> int:
    """Return at most how many bytes these add to a transaction's record. Topic names are ASCII."""
    size = ENTRY_BYTES * (len(partitions) + len(groups)) + sum(map(len, map(_TOPIC, partitions)))
    return size + sum(len(group.encode()) for group in groups) if groups else size


class Membership(NamedTuple):
    """The sink, batch and attempt of the multi-producer transaction that a transaction is enlisted in (T10)."""

    sink: str
    batch: int
    attempt: str


class Transaction(Struct, eq=False):
    """A transaction from its first request until it is resolved."""

    transactional_id: str
    producer_id: int
    epoch: int
    txn_seq: int
    created_ms: int
    deadline_ms: int
    state: State = State.OPEN
    finalized_ms: int = 0
    partitions: set[TopicPartition] = set()
    groups: set[str] = set()
    joined: dict[int, Scope] = {}
    """The participants by id, each with the latest term in which it joined. Only a waiver changes it after OPEN."""
    durable: bool = False
    """Copied from `TransactionalId.durable` when the transaction begins."""
    membership: Membership | None = None
    """The multi-producer transaction that decides the outcome, if this transaction is enlisted in one."""
    abort_cause: AbortCause = AbortCause.CLIENT
    key: TxnKey = (0, 0, 0)
    """Derived from the fields above, as are the remaining ones."""
    name_bytes: int = 0
    """An upper bound of what `partitions` and `groups` add to the record."""
    _listed: list[list[Any]] = []
    """`partitions` as the record has them. Every Join writes the record, and sorting 20,000 anew takes 30 ms."""

    def __post_init__(self) -> None:
        self.key = self.producer_id, self.epoch, self.txn_seq
        if self.partitions or self.groups:
            self._listed = list(map(list, sorted(self.partitions)))
            self.name_bytes = name_bytes(self.partitions, self.groups)

    @classmethod
    def from_record(cls, key: TxnKey, header: Mapping[str, Any]) -> Transaction:
        """Rebuild a transaction from its header."""
        return cls(
            header["txid"],
            *key,
            created_ms=header["created_ms"],
            deadline_ms=header["deadline_ms"],
            state=State(header["state"]),
            finalized_ms=header["finalized_ms"],
            partitions={(topic, index) for topic, index in header["partitions"]},
            groups=set(header["groups"]),
            membership=Membership(*header["member"]) if header["member"] else None,
            joined={one[0]: Scope(*one) for one in header["joined"]},
            durable=header["durable"],
        )

    def move(self, state: State) -> None:
        if state not in TRANSITIONS[self.state]:
            raise IllegalTransition(
                f"transaction {self.key} of {self.transactional_id!r}: {self.state} -> {state}"
            )
        self.state = state

    def add_partitions(self, added: set[TopicPartition]) -> None:
        """Add partitions that the transaction does not have yet."""
        self.partitions |= added
        # A new list, because the store's last record still refers to the old one.
        self._listed = sorted([*self._listed, *map(list, added)])

    def forget_topic(self, name: str) -> None:
        self.partitions -= {at for at in self.partitions if at[0] == name}
        self._listed = [at for at in self._listed if at[0] != name]

    def header(self) -> dict[str, Any]:
        """Return the record for `/txn/`."""
        is_open = self.state is State.OPEN
        return {
            "state": str(self.state),
            "txid": self.transactional_id,
            "created_ms": self.created_ms,
            "deadline_ms": self.deadline_ms,
            "finalized_ms": self.finalized_ms,
            "partitions": self._listed if is_open else [],
            "groups": sorted(self.groups) if is_open and self.groups else [],
            "member": list(self.membership) if self.membership else None,
            "joined": [*map(list, self.joined.values())],
            "durable": self.durable,
        }


class LastEnd(Struct, frozen=True):
    """The outcome of an id's last transaction, kept to make EndTxn idempotent (T5)."""

    producer_id: int
    epoch: int
    committed: bool


@dataclass(slots=True, eq=False)
class TransactionalId:
    """A transactional id's current producer, and its transaction if one is open or ending."""

    name: str
    producer_id: int
    epoch: int
    timeout_ms: int
    term: int
    """The coordinator term in which the record was last written; see `Identities.may_have_lost`."""
    last_end: LastEnd | None = None
    previous: tuple[int, int] | None = None
    """The (producer id, epoch) sent in the last InitProducerId, so that a retry gets the same response."""
    two_phase: bool = False
    """Two-phase commit is enabled for this producer (KIP-939)."""
    lost: bool = False
    """Whether writes of a transaction in the current epoch were lost, so the producer must abort."""
    used_ms: int = 0
    """The wall-clock time of the last use, or 0 if unknown. See `txn.coordinator.id_expiry`."""
    durable: bool = False
    """Requests in this producer's transactions are acknowledged only after a flush, so that no node failure or power
    cut aborts them. InitProducerId decides this for KIP-939 producers and for those with a long transaction timeout.
    See docs/concepts/durable-transactions.md."""
    owner: str = ""
    """The principal that last initialized it, for the limits per principal. Empty if it did not authenticate."""
    early_commit_epoch: int = -1
    """The last epoch in which a commit arrived with no open transaction and was told to retry. Not stored."""
    was_told_to_abort: bool = False
    """Whether a request was refused because of `Identities.needs_new_epoch`, so an abort is expected. Not stored."""
    open: Transaction | None = None
    busy: bool = False
    """Whether an EndTxn, abort or InitProducerId is in progress. Other requests queue in `waiting` meanwhile."""
    waiting: list[Callable[[], None]] = field(default_factory=list)

    def record(self) -> dict[str, Any]:
        """Return the record for `/txid/`."""
        last = self.last_end
        return {
            "pid": self.producer_id,
            "epoch": self.epoch,
            "timeout_ms": self.timeout_ms,
            "term": self.term,
            "last_end": [last.producer_id, last.epoch, last.committed] if last else None,
            "previous": list(self.previous) if self.previous else None,
            "two_phase": self.two_phase,
            "lost": self.lost,
            "used_ms": self.used_ms,
            "durable": self.durable,
            "owner": self.owner,
        }

    @classmethod
    def from_record(cls, name: str, record: dict[str, Any]) -> TransactionalId:
        last, previous = record["last_end"], record["previous"]
        return cls(
            name,
            record["pid"],
            record["epoch"],
            record["timeout_ms"],
            record["term"],
            LastEnd(*last) if last else None,
            (previous[0], previous[1]) if previous else None,
            record["two_phase"],
            record["lost"],
            record["used_ms"],
            record["durable"],
            record["owner"],
        )

    def note_lost(self) -> None:
        """Record that a transaction was lost after the last EndTxn, so the next EndTxn is not taken for a retry
        (T5).
        """
        self.last_end = LastEnd(self.producer_id, self.epoch, False)

    @property
    def kept(self) -> Transaction | None:
        """The open transaction if an earlier producer began it (KIP-939). The current producer can only end it."""
        began = (self.open.producer_id, self.open.epoch) if self.open is not None else None
        return self.open if began != (self.producer_id, self.epoch) else None

    def commit_refused(self) -> None:
        """Correct `last_end`, which was stored as a commit with PREPARING, after the transaction aborted.

        A retried EndTxn must get the real outcome.
        """
        last = self.last_end
        if last is not None:
            self.last_end = LastEnd(last.producer_id, last.epoch, committed=False)
            # With an unchanged epoch (transactions v1), the lost batches leave a gap in the producer's sequences.
            self.lost |= (self.producer_id, self.epoch) == (last.producer_id, last.epoch)

    def was(self, producer_id: int) -> bool:
        """Return whether this transactional id used `producer_id` before its epochs were exhausted."""
        return self.last_end is not None and self.last_end.producer_id == producer_id

    def next_epoch(self, bump: int) -> tuple[int, int]:
        """Return the (producer id, epoch) after a bump. If the epochs are exhausted, use the next producer id of
        this transactional id and epoch 0.

        The largest epoch is never given to a client, so that a higher epoch always exists for fencing (KIP-360).
        """
        if self.epoch + bump >= MAX_EPOCH:
            return (self.producer_id + PRODUCER_ID_STEP) % (1 << 63), 0
        return self.producer_id, self.epoch + bump
