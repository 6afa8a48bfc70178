"""The state and transitions of a multi-producer transaction (T10)."""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from txn import keys
from txn.records import State
from txn.store import ABSENT
from txn.transaction import IllegalTransition, Transaction
from wire.errors import ErrorCode, KafkaError


class GroupState(enum.StrEnum):
    OPEN = "OPEN"
    COMMITTED = "COMMITTED"
    ABORTED = "ABORTED"


TRANSITIONS: dict[GroupState, frozenset[GroupState]] = {
    GroupState.OPEN: frozenset({GroupState.COMMITTED, GroupState.ABORTED}),
    GroupState.COMMITTED: frozenset(),
    GroupState.ABORTED: frozenset(),
}

OFFSETS_MEMBER: Final = "#sealog-offsets"
"""Appended to a sink's name: the transactional id of the member with which its coordinator commits offsets."""

Winner = tuple[str, int, int]
"""The (transactional id, producer id, epoch) under which a member wrote."""


@dataclass(frozen=True, slots=True)
class GroupOutcome:
    """The result of a request about one batch of a multi-producer transaction.

    Attributes:
        members: The number of member transactions.
        repeated: The batch was already committed, or the attempt to abort was already gone. Nothing was changed.
        fingerprint: If `repeated`, the client's opaque tag that was stored with the sink's last commit.
    """

    batch: int
    attempt: str
    members: int
    repeated: bool
    fingerprint: str = ""


OutcomeReply = Callable[[GroupOutcome | KafkaError], None]


@dataclass(slots=True, eq=False)
class MultiProducerTransaction:
    """The multi-producer transaction for one batch of one sink."""

    sink: str
    batch: int
    attempt: str
    generation: int
    deadline_ms: int
    version: int = ABSENT
    """The version of its record in the store."""
    state: GroupState = GroupState.OPEN
    superseded: set[str] = field(default_factory=set)
    winners: set[Winner] = field(default_factory=set)
    members: dict[keys.TxnKey, Transaction] = field(default_factory=dict)
    recovering: set[keys.TxnKey] = field(default_factory=set)
    """The members whose votes a new coordinator has yet to decide. `busy` is set meanwhile."""
    busy: bool = False
    waiting: list[Callable[[], None]] = field(default_factory=list)
    owner: str = ""
    """The principal that opened it, who is charged for it."""

    @property
    def key(self) -> str:
        """The key of its record in the store."""
        return keys.txn_group(self.sink, self.batch)

    def move(self, state: GroupState) -> None:
        if state not in TRANSITIONS[self.state]:
            raise IllegalTransition(f"group {self.sink!r} batch {self.batch}: {self.state} -> {state}")
        self.state = state

    def is_open_for(self, attempt: str) -> bool:
        """Return whether the batch is undecided and this is its current attempt."""
        return self.state is GroupState.OPEN and self.attempt == attempt

    def resume(self) -> None:
        """Clear `busy` and resume the waiting requests."""
        self.busy = False
        waiting, self.waiting = self.waiting, []
        for call in waiting:
            call()

    def check_supersedes(self, attempt: str, generation: int) -> None:
        """Raise KafkaError with PRODUCER_FENCED unless this attempt may supersede the current one."""
        if attempt in self.superseded or generation < self.generation:
            raise KafkaError(
                ErrorCode.producer_fenced,
                f"attempt {attempt!r} at batch {self.batch} of {self.sink!r} was superseded by {self.attempt!r}",
            )

    def voted(self, winners: Sequence[Winner]) -> list[Transaction]:
        """Return the transactions of the named members.

        Raises:
            KafkaError: INVALID_TXN_STATE if one has not voted, or INVALID_REQUEST if one is named twice.
        """
        by_identity = {
            (one.transactional_id, one.producer_id, one.epoch): one
            for one in self.members.values()
            if one.state is State.PREPARED and one.membership is not None
        }
        missing = [winner for winner in winners if winner not in by_identity]
        if missing:
            raise KafkaError(
                ErrorCode.invalid_txn_state,
                f"{len(missing)} of {len(winners)} named members have not voted in attempt {self.attempt!r}: "
                f"{missing[0]}",
            )
        if len(set(winners)) != len(winners):
            raise KafkaError(ErrorCode.invalid_request, "a member is named twice")
        return [by_identity[winner] for winner in winners]

    def record(self) -> dict[str, Any]:
        """Return the record for `/txn-group/`."""
        return {
            "state": str(self.state),
            "attempt": self.attempt,
            "generation": self.generation,
            "deadline_ms": self.deadline_ms,
            "superseded": sorted(self.superseded),
            "winners": [list(winner) for winner in sorted(self.winners)],
            "owner": self.owner,
        }

    @classmethod
    def from_record(
        cls, sink: str, batch: int, record: dict[str, Any], version: int
    ) -> MultiProducerTransaction:
        return cls(
            sink,
            batch,
            record["attempt"],
            record["generation"],
            record["deadline_ms"],
            version,
            GroupState(record["state"]),
            set(record["superseded"]),
            {(name, producer_id, epoch) for name, producer_id, epoch in record["winners"]},
            owner=record.get("owner", ""),
        )

    def is_winner(self, transaction: Transaction) -> bool:
        return (transaction.transactional_id, transaction.producer_id, transaction.epoch) in self.winners
