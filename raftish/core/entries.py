"""Log entries and the hard state."""

from __future__ import annotations

from enum import IntEnum
from operator import attrgetter
from typing import Annotated, Final, NamedTuple

from msgspec import Meta, Struct

Unsigned = Annotated[int, Meta(ge=0)]


class Kind(IntEnum):
    NORMAL = 0
    NOOP = 1
    """A leader's first entry. Committing it commits the entries of earlier terms (Raft paper, section 8)."""
    MEMBERSHIP = 2
    """A new configuration, encoded by `membership.encode`."""


class Entry(Struct, frozen=True, array_like=True, gc=False):
    """One log entry. The pair (term, index) uniquely identifies its content."""

    term: int
    index: int
    kind: Kind
    payload: bytes


PAYLOAD: Final = attrgetter("payload")
KIND: Final = attrgetter("kind")
"""As a predicate, it is true for all but `Kind.NORMAL`."""


class HardState(NamedTuple):
    """The state that must be durable before the node votes or acknowledges anything in its term."""

    term: int
    vote: int | None
    """Node id of the candidate that got this node's vote in `term`."""
    loss_term: int = 0
    """The latest known term whose leader may lack entries that were replicated, but not committed, before it."""
    suspect: bool = False
    """This replica may have lost entries that it had written but not flushed."""
    incarnation: int = 0
    """Counts the events that made this replica suspect."""
    rebuilding: bool = False
    """This replica may have lost durable state, including terms and votes. See `raftish.core.rebuild`."""

    def is_initial(self, base_term: int) -> bool:
        """Whether the replica has never voted or followed a leader in a Raft group that began in `base_term`."""
        return (self.term, self.vote) == (base_term, None)

    def marked_suspect(self) -> HardState:
        """The state to store after a power cut or a failed write or flush."""
        return self._replace(suspect=True, incarnation=self.incarnation + 1)

    def marked_rebuilding(self) -> HardState:
        """The state to store when the replica's files were lost, or replaced by an older copy."""
        return self.marked_suspect()._replace(rebuilding=True)
