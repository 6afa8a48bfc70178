"""Log entries, and what a node must remember about its term."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import Final, NamedTuple


class Kind(IntEnum):
    NORMAL = 0
    NOOP = 1
    """A leader's first entry: what earlier terms left becomes committed with it (raft paper, section 8)."""
    MEMBERSHIP = 2
    """`membership.encode` of the group's members from here on."""


KINDS: Final = {kind.value: kind for kind in Kind}
"""A look-up costs a tenth of `Kind(value)`, and is done for every entry that comes."""


@dataclass(frozen=True, slots=True)
class Entry:
    """One entry; (term, index) names its content for good."""

    term: int
    index: int
    kind: Kind
    payload: bytes


class HardState(NamedTuple):
    """What must be durable before anything is said in its term."""

    term: int
    vote: int | None
    """Node id of the candidate that got this node's vote in `term`."""
    loss_term: int = 0
    """The latest known term whose leader may lack entries that were replicated, but not committed, before it."""
    suspect: bool = False
    """This replica may have lost entries that it had written but not flushed."""
    incarnation: int = 0
    """Counts the events that made this replica suspect."""

    def is_initial(self, base_term: int) -> bool:
        """Whether the replica has never voted or followed a leader in a Raft group that began in `base_term`."""
        return (self.term, self.vote) == (base_term, None)

    def marked_suspect(self) -> HardState:
        """The state to store after a power cut or a failed write or flush."""
        return self._replace(suspect=True, incarnation=self.incarnation + 1)
