"""The invariants. The labels are those of docs/design.md.

Processes report facts, which are never retracted. The oracle checks them against each other, and against what the
current leaders have committed.

    ("acknowledged", value)                 a producer was told that a write or an offset succeeded
    ("requested", transaction)              its commit was requested
    ("told", transaction, is committed)     a client was told its outcome
    ("error", code, is durable)             a producer got an error that the application has to handle
    ("shown", value)                        a leader, deposed or not, would give it to a `read_committed` reader
    ("read", transaction, place, values)    a read that began after the transaction was known as committed
    ("preparing", key, scopes, is durable, is member)       a PREPARING record was committed
    ("vote", key, topic id, partition, term, loss term)     a Prepare entry was committed
    ("withdrawn", key)                      the coordinator that wrote PREPARING has committed an abort
    ("outcome", key, is committed)          a coordinator acted on this outcome
    ("resolved", topic, key, is committed)  a range applied this outcome to writes
    ("deleted", topic)
    ("listed", transaction)                 it has asked to acknowledge the share group's record, and got an answer
    ("job done",)                           the shard has committed that this record is acknowledged
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Any, NamedTuple

from txn.messages import VETO

Fact = tuple[Any, ...]

LOSS: Fact = ("loss",)
"""A loss term has begun."""
EXCUSED: Fact = ("excused",)
"""A producer may get an error, because of a deadline, another producer or a deleted topic."""
ATTEMPT = "attempt"
"""The names of the attempts at one batch of a sink begin with this."""


class Value(NamedTuple):
    """One record or one consumer offset."""

    transaction: str
    """The client's name for it. The chosen members of a multi-producer transaction share one."""
    place: str
    number: int


JOB = Value("", "g", 0)
"""The record of a share group. Its shard keeps this value while the record is pending or acknowledged."""


class View(NamedTuple):
    """What the oracle sees of a process."""

    kept: tuple[Value, ...] = ()
    """The values in its committed log that are not aborted, in the order of each partition."""
    unfinished: str = ""
    """What is left to do."""


class Violation(AssertionError):
    """An invariant is violated. The message starts with its label."""


def known_as_committed(transaction: str) -> Fact:
    """Return the fact that holds once a client was told of the commit, or could read any part of it."""
    return "committed", transaction


class History:
    """A consistent set of facts.

    Raises:
        Violation: The facts contradict an invariant.
    """

    def __init__(self, facts: frozenset[Fact]) -> None:
        of: defaultdict[str, set[Fact]] = defaultdict(set)
        for fact in facts:
            of[fact[0]].add(fact[1:])
        committed = {value.transaction for (value,) in of["shown"]}
        committed |= {transaction for transaction, is_committed in of["told"] if is_committed}
        self.facts = facts | set(map(known_as_committed, committed))
        acknowledged = {value for (value,) in of["acknowledged"] if value.transaction in committed}
        self._required = {
            value
            for value in acknowledged | {value for (value,) in of["shown"]}
            if (value.place[0],) not in of["deleted"]
        }
        _check_clients(of, committed)
        workers = {transaction for (transaction,) in of["listed"]} & committed
        if len(workers) > 1:
            raise Violation(f"Q1: {sorted(workers)} have both acknowledged the record")
        if of["job done"] and not any(is_committed for _, is_committed in of["outcome"]):
            raise Violation("Q4: the record is acknowledged, but no transaction has committed")
        self._required |= {JOB} if workers else set()
        _check_outcomes(of)
        for transaction, place, values in of["read"]:
            missed = {one for one in self._required if one[:2] == (transaction, place)} - set(values)
            if missed:
                raise Violation(f"C6: a read that began after the commit was known is held back: {missed}")

    def check(self, views: Iterable[View]) -> None:
        """Raise Violation unless the logs have each value of each committed transaction, once and in order."""
        kept = [value for view in views for value in view.kept if value in self._required]
        counts = Counter(kept)
        for value in sorted(self._required):
            if counts[value] != 1:
                label = "Q3" if value == JOB else "T1"
                raise Violation(f"{label}: {value} is committed, but the log has it {counts[value]} times")
        if sorted(kept, key=lambda value: value[:2]) != sorted(kept):
            raise Violation(f"T1: the writes of a transaction are out of order: {kept}")


def _check_clients(of: defaultdict[str, set[Fact]], committed: set[str]) -> None:
    for transaction in committed:
        if (transaction,) not in of["requested"]:
            raise Violation(f"T1: {transaction} is visible, but its commit was never requested")
        if (transaction, False) in of["told"]:
            raise Violation(f"T2: {transaction} is committed, but was reported as aborted")
    if sum(transaction.startswith(ATTEMPT) for transaction in committed) > 1:
        raise Violation(f"T10: two attempts at one batch are committed: {committed}")
    for code, is_durable in of["error"] if not of["excused"] else ():
        if not of["loss"]:
            raise Violation(f"C1: a producer got {code.name}, although nothing was lost")
        if is_durable:
            raise Violation(f"D2: a durable producer got {code.name}")


def _check_outcomes(of: defaultdict[str, set[Fact]]) -> None:
    def voted_yes(key: Any, scope: Any, is_durable: bool) -> bool:
        # Loss terms only rise, so the first vote was yes if any was.
        partitions = {
            partition
            for voted_on, topic_id, partition, term, loss_term in of["vote"]
            if (voted_on, topic_id) == (key, scope.topic_id)
            and term >= scope.term
            and (loss_term != VETO if is_durable else loss_term <= scope.term)
        }
        return partitions.issuperset(range(scope.first, scope.last + 1))

    # A deleted topic's range gets no outcome, so it may abort a committed transaction as an orphan before it closes.
    outcomes = of["outcome"] | {fact[1:] for fact in of["resolved"] if fact[:1] not in of["deleted"]}
    for key, is_committed in outcomes:
        if (key, not is_committed) in outcomes:
            raise Violation(f"T4: the outcome of {key} has changed")
        # For each record whose participants have all voted yes: whether the transaction may abort nevertheless.
        unanimous = [
            is_member or (not is_durable and (key,) in of["withdrawn"] and bool(of["excused"]))
            for prepared, scopes, is_durable, is_member in of["preparing"]
            if prepared == key and all(voted_yes(key, scope, is_durable) for scope in scopes)
        ]
        if is_committed and not unanimous:
            raise Violation(f"T1: {key} is committed without a committed PREPARING record and all votes")
        if not is_committed and False in unanimous:
            raise Violation(f"T1: {key} is aborted, although it is PREPARING and all have voted yes")
