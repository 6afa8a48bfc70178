"""A transaction and a transactional id in the coordinator's memory. `txn.records` has their stored forms.

    OPEN -> PREPARING -> COMMITTED        OPEN | PREPARING -> ABORTED

A member of a multi-producer transaction stops at PREPARED, a durable vote, and waits for the joint outcome (T10):

    PREPARING -> PREPARED -> COMMITTED | ABORTED
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Iterable
from operator import itemgetter
from typing import Final

from msgspec import Struct
from msgspec.structs import astuple

from txn.keys import TxnKey
from txn.messages import Scope
from txn.records import Header, IdRecord, LastEnd, Membership, Moved, State, TopicPartition
from wire.errors import KafkaError

NEVER_MS: Final = 1 << 62
"""The deadline of a two-phase transaction, which never times out (KIP-939)."""

PRODUCER_ID_STEP: Final = 1 << 40
"""New producers get ids below this number. An id that runs out of epochs is raised by it, so ending or fencing a
transaction never waits for the controller."""

MAX_EPOCH: Final = 32767
"""The largest producer epoch (int16). As in Kafka, it is reserved for fencing; see `TransactionalId.bump`."""

ENTRY_BYTES: Final = 10
"""What a partition or a consumer group takes in a transaction's record, apart from its name."""

OPEN, PREPARING, PREPARED, COMMITTED, ABORTED = State
TRANSITIONS: Final[dict[State, frozenset[State]]] = {
    OPEN: frozenset({PREPARING, ABORTED}),
    PREPARING: frozenset({PREPARED, COMMITTED, ABORTED}),
    PREPARED: frozenset({COMMITTED, ABORTED}),
    COMMITTED: frozenset(),
    ABORTED: frozenset(),
}
_TOPIC: Final = itemgetter(0)
_STORED_FIELDS: Final = len(IdRecord.__struct_fields__)


class AbortCause(enum.StrEnum):
    """Why a transaction was aborted. For metrics and the console; it is not stored."""

    CLIENT = "client"
    TIMEOUT = "timeout"
    FENCED = "fenced"
    ADMIN = "admin"
    MULTI_PRODUCER = "multi_producer"
    WRITE_FAILED = "write_failed"
    RECOVERY = "recovery"


class IllegalTransition(Exception):
    """A transition is not in `TRANSITIONS`, or found another state than expected. This is a broker bug."""


class Identity(Struct, frozen=True, gc=False):
    """The result of InitProducerId and EndTxn: the producer id and epoch to use next."""

    producer_id: int
    epoch: int
    ongoing: tuple[int, int] | None = None
    """The (producer id, epoch) of the transaction that InitProducerId kept for the next EndTxn (KIP-939)."""
    needs_new_epoch: bool = False
    """See `TransactionalId.needs_new_epoch`."""


IdentityReply = Callable[[Identity | KafkaError], None]
Reply = Callable[[KafkaError | None], None]


class Transaction(Struct, eq=False):
    """A transaction from its first request until it is resolved. The fields up to `groups` are its header record."""

    key: TxnKey
    transactional_id: str
    created_ms: int
    deadline_ms: int
    durable: bool
    """Copied from `TransactionalId.durable` when the transaction begins."""
    state: State = OPEN
    membership: Membership | None = None
    """The multi-producer transaction that decides the outcome, if this transaction is enlisted in one."""
    joined: dict[int, Scope] = {}
    """The participants by id, each with the latest term in which it joined. Only a waiver changes it after OPEN."""
    partitions: dict[TopicPartition, None] = {}
    """An ordered set, so that the encoded record does not depend on Python's hash seed."""
    groups: dict[str, None] = {}

    name_bytes: int = 0
    """An upper bound of what `partitions` and `groups` add to the record."""
    holder: TransactionalId | None = None
    """The id, for as long as this is its `open` transaction."""
    owner: str = ""
    """The principal whose limit it counts towards. The id may change its owner meanwhile."""
    charged_bytes: int = 0
    """See `TransactionTable.charge_memory`."""
    lsn: int = 0
    """The position in the journal that must be durable before the next step."""
    unanswered: int = 0
    """How many participants have yet to answer its Prepare or Resolve."""
    periods: int = 0
    """Counts the periods of the retry timer until that request is repeated."""
    reply: IdentityReply | None = None
    """The request that waits for its end."""
    error: KafkaError | None = None
    """What `reply` gets if a commit ends in an abort."""
    is_inherited: bool = False
    """An earlier coordinator began to end it, and may have reported the outcome."""
    is_final: bool = False
    """It is ABORTED and no later coordinator can commit it, so participants may be told."""
    abort_cause: AbortCause | None = None
    """Set if this coordinator has aborted it."""
    commit_began_s: float = 0.0

    @classmethod
    def from_header(cls, header: Header) -> Transaction:
        *scalars, joined, partitions, groups = astuple(header)
        transaction = cls(*scalars)
        transaction.joined = {one.id: one for one in joined}
        transaction.partitions, transaction.groups = dict.fromkeys(partitions), dict.fromkeys(groups)
        return transaction

    def header(self) -> Header:
        return Header(
            self.key,
            self.transactional_id,
            self.created_ms,
            self.deadline_ms,
            self.durable,
            PREPARING if self.state is PREPARED else self.state,
            self.membership,
            tuple(self.joined.values()),
            tuple(self.partitions),
            tuple(self.groups),
        )

    @property
    def must_wait(self) -> str | None:
        """Why only its votes can decide this transaction (T3), or None.

        A coordinator has not reported that its own undecided commit succeeded, so it may abort any other.
        """
        if self.state is PREPARING and self.durable:
            return "it is durable, so its producer may have no other copy of the records"
        if self.state is PREPARING and self.is_inherited:
            return "an earlier coordinator may have reported it as committed"
        return None

    @property
    def producer_id(self) -> int:
        return self.key[0]

    @property
    def epoch(self) -> int:
        return self.key[1]

    @property
    def txn_seq(self) -> int:
        return self.key[2]


def move(transactions: Iterable[Transaction], expected: State, state: State) -> Moved:
    """Change the state of transactions, and return the change for the journal. Raises IllegalTransition."""
    is_allowed = state in TRANSITIONS[expected]
    keys = []
    for one in transactions:
        if one.state is not expected or not is_allowed:
            raise IllegalTransition(
                f"transaction {one.key} of {one.transactional_id!r} is {one.state}: {expected} -> {state}"
            )
        one.state = state
        keys.append(one.key)
    return Moved(keys, PREPARING if expected is PREPARED else expected, state)


def may_have_lost(joined_term: int, loss_term: int) -> bool:
    """Return whether a participant with this loss term may lack writes that it acknowledged in `joined_term`."""
    return joined_term < loss_term


def name_bytes(partitions: Collection[TopicPartition], groups: Collection[str]) -> int:
    """Return at most how many bytes these add to a transaction's record. Topic names are ASCII."""
    size = ENTRY_BYTES * (len(partitions) + len(groups)) + sum(map(len, map(_TOPIC, partitions)))
    return size + sum(len(group.encode()) for group in groups) if groups else size


class TransactionalId(Struct, eq=False):
    """A transactional id's current producer, and its transaction. The fields up to `owner` are its `IdRecord`."""

    name: str
    shard: int
    producer_id: int
    epoch: int
    timeout_ms: int
    last_end: LastEnd | None = None
    previous: tuple[int, int] | None = None
    """The (producer id, epoch) sent in the last InitProducerId, so that a retry gets the same response."""
    two_phase: bool = False
    """Two-phase commit is enabled for this producer (KIP-939)."""
    durable: bool = False
    """Requests in this producer's transactions are acknowledged only after a flush, so that no node failure or power
    cut aborts them. InitProducerId decides this for KIP-939 producers and for those with a long transaction timeout.
    See docs/concepts/durable-transactions.md."""
    lost: bool = False
    """Writes of a transaction in the current epoch may have been lost, so the producer must abort (D2)."""
    needs_new_epoch: bool = False
    """An abort does not clear `lost`, because the journal may have lost the record of an open transaction (C3).

    A range leader may have survived the failure and still accept writes of that transaction. No record names that
    leader any more, so only a new epoch keeps the next transaction's writes from joining the lost one.
    """
    used_ms: int = 0
    """The wall-clock time of the last InitProducerId or end of a transaction."""
    owner: str = ""
    """The principal that last initialized it, who is charged for it. Empty if it did not authenticate."""

    early_commit_epoch: int = -1
    """The last epoch in which a commit arrived with no open transaction and was told to retry."""
    was_told_to_abort: bool = False
    """A request was refused because of `needs_new_epoch`, so an abort is expected."""
    open: Transaction | None = None
    """The transaction that is open or ending."""
    busy: bool = False
    """An EndTxn, abort or InitProducerId is in progress. Other requests queue in `waiting` meanwhile (T6)."""
    waiting: list[Callable[[], None]] = []

    def record(self) -> IdRecord:
        return IdRecord(*astuple(self)[:_STORED_FIELDS])

    @property
    def kept(self) -> Transaction | None:
        """The open transaction if an earlier producer began it (KIP-939). The current producer can only end it."""
        return self.open if self.open is not None and not self.began(self.open) else None

    def began(self, transaction: Transaction) -> bool:
        """Return whether the transaction has the current producer id and epoch."""
        return transaction.key[:2] == (self.producer_id, self.epoch)

    def bump(self, by: int = 1) -> None:
        """Raise the epoch. If the epochs are exhausted, go on with the next producer id of this transactional id.

        The largest epoch is never given to a client, so that a higher epoch always exists for fencing (KIP-360).
        """
        self.epoch += by
        if self.epoch >= MAX_EPOCH:
            self.producer_id, self.epoch = (self.producer_id + PRODUCER_ID_STEP) % (1 << 63), 0
        self.previous = None
        self.lost = self.needs_new_epoch = self.was_told_to_abort = False

    def note_abort(self) -> None:
        """Note that the current epoch's last transaction did not commit, so no EndTxn counts as a repeated commit."""
        self.last_end = LastEnd(self.producer_id, self.epoch, False)

    def commit_failed(self) -> None:
        """Correct `last_end`, which was stored as a commit with PREPARING. A retried EndTxn must get the abort."""
        last = self.last_end
        if last is not None:
            self.last_end = LastEnd(last.producer_id, last.epoch, committed=False)
            # With an unchanged epoch (transactions v1), lost batches leave a gap in the producer's sequences.
            self.lost |= (self.producer_id, self.epoch) == (last.producer_id, last.epoch)

    def release(self) -> None:
        """Clear `busy` and resume the waiting requests, which queue again if one of them sets it."""
        self.busy = False
        if self.waiting:
            waiting, self.waiting = self.waiting, []
            for call in waiting:
                call()
