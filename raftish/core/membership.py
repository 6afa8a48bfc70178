"""The configuration of a Raft group: voters, and learners that replicate the log without voting.

`Membership.changed` alters one node at a time, so every majority of the old voters overlaps every majority of the
new ones (dissertation, 4.1). A configuration takes effect when its entry is appended, not when it is committed.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum
from itertools import repeat
from typing import NamedTuple, TypeVar

MAX_MEMBERS = 64
_COUNTS = struct.Struct(">BB")
T = TypeVar("T", int, float)


class Step(Enum):
    ADD_LEARNER = "add a learner"
    PROMOTE = "make a learner a voter"
    DEMOTE = "make a voter a learner"
    REMOVE = "remove"


class Change(NamedTuple):
    step: Step
    node: int


class ChangeRefused(ValueError):
    """The membership change is invalid or premature. The message gives the reason."""


@dataclass(frozen=True, slots=True)
class Membership:
    voters: frozenset[int]
    learners: frozenset[int] = frozenset()

    def __contains__(self, node: int) -> bool:
        return node in self.voters or node in self.learners

    def __iter__(self) -> Iterator[int]:
        return iter(sorted(self.voters | self.learners))

    def majority_of(self, values: Mapping[int, T], absent: T) -> T:
        """The highest value that a majority of the voters has reached."""
        ordered = sorted(map(values.get, self.voters, repeat(absent)), reverse=True)
        return ordered[len(ordered) // 2]

    def is_majority(self, nodes: Iterable[int]) -> bool:
        return len(self.voters.intersection(nodes)) > len(self.voters) // 2

    def changed(self, change: Change) -> Membership:
        """Return the configuration after `change`. Raises `ChangeRefused` if the change is invalid."""
        step, node = change
        voters, learners = self.voters, self.learners
        if step is Step.ADD_LEARNER:
            if node in self:
                raise ChangeRefused(f"node {node} is a member already")
            if len(voters) + len(learners) >= MAX_MEMBERS:
                raise ChangeRefused(f"a group has at most {MAX_MEMBERS} members")
            return Membership(voters, learners | {node})
        if step is Step.PROMOTE:
            if node not in learners:
                raise ChangeRefused(f"node {node} is not a learner")
            return Membership(voters | {node}, learners - {node})
        if node not in self:
            raise ChangeRefused(f"node {node} is not a member")
        if voters == {node}:
            raise ChangeRefused(f"node {node} is the last voter")
        if step is Step.DEMOTE:
            if node not in voters:
                raise ChangeRefused(f"node {node} is not a voter")
            return Membership(voters - {node}, learners | {node})
        return Membership(voters - {node}, learners - {node})


def encode(membership: Membership) -> bytes:
    """Encode the numbers of voters and learners (one byte each), then their sorted ids (four bytes each)."""
    voters, learners = sorted(membership.voters), sorted(membership.learners)
    ids = voters + learners
    return _COUNTS.pack(len(voters), len(learners)) + struct.pack(f">{len(ids)}I", *ids)


def decode(payload: bytes) -> Membership:
    """Decode a configuration. Raises ValueError unless `payload` is exactly what `encode` writes."""
    if len(payload) < _COUNTS.size:
        raise ValueError("a membership of fewer than two bytes")
    voters, learners = _COUNTS.unpack_from(payload)
    if not voters or voters + learners > MAX_MEMBERS or len(payload) != 2 + 4 * (voters + learners):
        raise ValueError(f"a membership of {len(payload)} bytes for {voters} voters and {learners} learners")
    ids = struct.unpack_from(f">{voters + learners}I", payload, 2)
    membership = Membership(frozenset(ids[:voters]), frozenset(ids[voters:]))
    if encode(membership) != payload:
        raise ValueError("a membership that is not sorted, or names a node twice")
    return membership


class Memberships:
    """The last committed membership and those after it in the log."""

    def __init__(self, known: Iterable[tuple[int, Membership]]) -> None:
        """`known` lists (index, membership) in ascending order. Index 0 is the initial configuration."""
        self._known = list(known)
        if not self._known:
            raise ValueError("a Raft group needs an initial membership")
        self.current = self._known[-1][1]

    @property
    def index(self) -> int:
        """The index of the entry that holds the current configuration."""
        return self._known[-1][0]

    def committed(self, commit: int) -> Membership:
        return next((m for index, m in reversed(self._known) if index <= commit), self._known[0][1])

    def possible(self, commit: int) -> list[Membership]:
        """Return the configurations that may be in effect, oldest first.

        There are at most two, even if `commit` is outdated: a leader appends a configuration only after the previous
        one is committed.
        """
        return [self.current] if self.index <= commit else [one for _, one in self._known[-2:]]

    def append(self, index: int, membership: Membership) -> None:
        self._known.append((index, membership))
        self.current = membership

    def truncate(self, first: int) -> None:
        """Drop the configurations from index `first` on. The oldest is committed, even if the log ends before it."""
        self._known[1:] = [known for known in self._known[1:] if known[0] < first]
        self.current = self._known[-1][1]

    def forget_before(self, commit: int) -> None:
        while len(self._known) > 1 and self._known[1][0] <= commit:
            del self._known[0]
