"""Maps Raft indexes to file positions and terms within one segment.

Entries are numbered consecutively from the first index in the header block. A position is recorded about every
`POSITION_EVERY_BYTES`, which bounds the scan needed to find an entry. See docs/raft.md, "The range log as a Raft log".
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from dataclasses import dataclass
from typing import Any, Final, Protocol

from crc32c import crc32c

from storage.segment.format import HEADER_BLOCK_BYTES, CorruptLog, Numbered
from storage.segment.index import decode_arrays, encode_arrays

POSITION_EVERY_BYTES: Final = 64 << 10


class EntryLike(Protocol):
    """A Raft entry, such as `raftish.core.entries.Entry`. `kind` is NORMAL, NOOP or MEMBERSHIP."""

    @property
    def term(self) -> int: ...
    @property
    def index(self) -> int: ...
    @property
    def kind(self) -> int: ...
    @property
    def payload(self) -> bytes: ...


@dataclass(frozen=True, slots=True)
class Entry:
    """A Raft entry read back from a segment."""

    term: int
    index: int
    kind: int
    payload: bytes


NORMAL: Final = 0
"""A batch, a roll or a transaction entry (`storage.segment.payloads`)."""
NOOP: Final = 1
MEMBERSHIP: Final = 2


class Numbering:
    """The sparse Raft index of one segment. Positions are byte offsets in its file."""

    __slots__ = (
        "first_index",
        "last_index",
        "members",
        "places",
        "positions",
        "sample_at",
        "sampled_term",
        "stored",
        "terms",
    )

    def __init__(self, first_index: int) -> None:
        self.first_index = first_index
        self.last_index = first_index - 1
        self.terms: list[tuple[int, int]] = []
        """(first index, term) for each term that wrote to the segment, in order."""
        self.members: list[tuple[int, bytes]] = []
        """(index, payload) of each membership change entry."""
        self.places = array("Q")
        """The sampled Raft indexes. `positions` holds their file positions."""
        self.positions = array("I")
        self.sample_at, self.sampled_term = 0, -1
        """The result and the term of the last `add`."""
        self.stored: tuple[int, int, int] | None = None
        """For a sealed segment: the position, count and CRC of the samples in the footer."""

    @property
    def last_term(self) -> int | None:
        return self.terms[-1][1] if self.terms else None

    def add(self, index: int, position: int, term: int) -> int:
        """Record the entry at `position`, and return the position of the next sample.

        For later entries of the same term below that position, it is enough to set `last_index`.
        """
        self.last_index = index
        terms = self.terms
        if not terms or terms[-1][1] != term:
            terms.append((index, term))
        positions = self.positions
        if not positions or position - positions[-1] >= POSITION_EVERY_BYTES:
            positions.append(position)
            self.places.append(index)
        self.sample_at, self.sampled_term = positions[-1] + POSITION_EVERY_BYTES, term
        return self.sample_at

    def truncate(self, index: int) -> None:
        """Forget the entries from `index` on."""
        self.last_index = min(self.last_index, index - 1)
        self.sampled_term = -1
        while self.terms and self.terms[-1][0] >= index:
            self.terms.pop()
        while self.members and self.members[-1][0] >= index:
            self.members.pop()
        while self.places and self.places[-1] >= index:
            self.places.pop()
            self.positions.pop()

    def term_at(self, index: int) -> int | None:
        if not self.first_index <= index <= self.last_index:
            return None
        return self.terms[bisect_right(self.terms, index, key=_first) - 1][1]

    def position_before(self, index: int) -> tuple[int, int]:
        """Return (index, position) of the last sampled entry at or before `index`."""
        at = bisect_right(self.places, index) - 1
        return (self.places[at], self.positions[at]) if at >= 0 else (self.first_index, HEADER_BLOCK_BYTES)

    # Footers and checkpoints.

    def encode_positions(self) -> bytes:
        return encode_arrays(self.places, self.positions)

    def decode_positions(self, blob: bytes, path: str) -> None:
        assert self.stored is not None
        position, count, crc = self.stored
        if len(blob) != count * BYTES_PER_POSITION or crc32c(blob) != crc:
            raise CorruptLog(path, position, "the Raft index of this segment is damaged")
        decode_arrays(blob, count, self.places, self.positions)

    def unload(self) -> None:
        """Free the samples of a sealed segment."""
        self.places, self.positions = array("Q"), array("I")

    def summary(self) -> list[Any]:
        """Return all fields except the samples, for msgpack."""
        return [
            self.last_index,
            [list(term) for term in self.terms],
            [list(change) for change in self.members],
            list(self.stored or (0, len(self.places), 0)),
        ]

    @classmethod
    def from_summary(cls, header: Numbered, summary: list[Any]) -> Numbering:
        last_index, terms, members, stored = summary
        numbering = cls(header.first_index)
        numbering.last_index = last_index
        numbering.terms = [(first, term) for first, term in terms]
        numbering.members = [(index, payload) for index, payload in members]
        numbering.stored = (stored[0], stored[1], stored[2])
        return numbering


BYTES_PER_POSITION: Final = 12


def _first(term: tuple[int, int]) -> int:
    return term[0]
