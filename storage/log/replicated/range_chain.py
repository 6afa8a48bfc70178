"""The segments of a range, addressed by Raft index. See docs/raft.md, "The range log as a Raft log".

The chain begins with the segments that the range inherited in a split or merge, and ends with the active one. This
module only reads them; `storage.log.replicated.chain_writer` writes them.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence

from msgspec import Struct

from storage.log.partition import PartitionLog
from storage.log.replicated.ancestry import NONE, Ancestry, Parent, Span
from storage.log.replicated.compacted_names import Names, Slot
from storage.log.replicated.entry_reader import read_entries
from storage.log.replicated.uncommitted import Rolled, Uncommitted
from storage.log.transactions import RangeTransactions
from storage.segment.layout import LogConfig, RangeIdentity
from storage.segment.numbering import Entry
from storage.segment.segment_file import Segment


class Recovered(Struct):
    """What a range has when it is opened. The defaults describe a new one."""

    identity: RangeIdentity
    config: LogConfig
    segments: list[Segment]
    partitions: list[PartitionLog]
    commit_index: int = 0
    uncommitted: Iterable[Uncommitted] = ()
    """The entries that are not known to be committed."""
    rolled: Iterable[Rolled] = ()
    """The rolls whose parents are not sealed."""
    ancestry: Ancestry = NONE
    names: Names = {}
    retired_at: int = 0
    transactions: RangeTransactions | None = None


class RangeChain:
    """A range's segments and the Raft entries in them."""

    def __init__(self, recovered: Recovered) -> None:
        self.identity = recovered.identity
        self.partitions = recovered.partitions
        self.names = recovered.names
        """The compaction state of the segments; see `broker.replicas.retention.replica_compaction`."""
        self.segments = recovered.segments
        """In log order, ending with the active one."""
        self.active = self.segments[-1]
        self.commit_index = recovered.commit_index
        self.retired_at = recovered.retired_at
        """The index of the retire entry, committed or not, or 0 if there is none."""
        self._take_ancestry(recovered.ancestry)
        self._numbered: list[Segment] = []
        self._find_numbered()

    def _take_ancestry(self, ancestry: Ancestry) -> None:
        self.ancestry = ancestry
        """The segments inherited before entry 1. Those that still exist are at the start of `segments`."""
        self._ancestors = ancestry.by_file
        self._ancestor_ids = ancestry.ids

    # Queries, as required by `raftish.core.log.LogView`.

    @property
    def first_index(self) -> int:
        """The index of the first entry that can be read by Raft index."""
        return self._numbered[0].numbering.first_index

    @property
    def last_index(self) -> int:
        return self.active.numbering.last_index

    @property
    def last_term(self) -> int:
        return self.term_at(self.last_index) or 0

    def term_at(self, index: int) -> int | None:
        """Return an entry's term, or None if it is not in the log. The term of `first_index - 1` is also known."""
        if index == self.first_index - 1:
            return self._numbered[0].header.numbered.previous_term
        segment = self._segment_of(index)
        return segment.numbering.term_at(index) if segment is not None else None

    def entries(self, first: int, last: int, max_bytes: int, *, cached_only: bool = False) -> Sequence[Entry]:
        """Read entries from `first` to at most `last`: at least one, and more up to `max_bytes` of payload.

        The result may end early at a segment boundary. Raises CorruptLog, or as `Segment.read`.
        """
        segment = self._segment_of(first)
        if segment is None:
            raise ValueError(f"entry {first} is not in the log")
        return read_entries(segment, first, last, max_bytes, cached_only=cached_only)

    def members_known(self) -> list[tuple[int, bytes]]:
        """Return (index, encoded membership) for the start of the log and for each later change, in order."""
        known = [(self.first_index - 1, self._numbered[0].header.numbered.members)]
        for segment in self._numbered:
            known += segment.numbering.members
        return known

    @property
    def own_segments(self) -> list[Segment]:
        """The range's segments, excluding its ancestors."""
        return [one for one in self.segments if not self.is_ancestor(one)]

    def is_ancestor(self, segment: Segment) -> bool:
        return segment.segment_id in self._ancestor_ids

    def is_ancestor_id(self, segment_id: int) -> bool:
        return segment_id in self._ancestor_ids

    def spans_of(self, segment: Segment) -> tuple[Span, ...]:
        """Return the segment's partitions that apply to this range."""
        if not self.is_ancestor(segment):
            return ((self.identity.first, self.identity.last),)
        return self._ancestors[segment.segment_id, segment.generation].spans

    def slot_of(self, segment: Segment) -> Slot:
        """Return the segment's `Slot`, which does not change when it is compacted."""
        if not self.is_ancestor(segment):
            return segment.segment_id, 0
        return self._ancestors[segment.segment_id, segment.generation].slot

    def parents_of(self, segment: Segment) -> tuple[int, ...]:
        """Return the ids of the segments that this one continues."""
        is_first = segment.header.numbered.first_index == 1 and not self.is_ancestor(segment)
        return self.ancestry.lasts if is_first else segment.header.parents

    @property
    def is_retired(self) -> bool:
        """Whether the retire entry is committed, so that other ranges take over the partitions permanently."""
        return 0 < self.retired_at <= self.commit_index

    def as_parent(self) -> Parent | None:
        """Return the range as input for its children, or None until it is retired and sealed on this node."""
        segments = self.segments[:-1]
        if not self.is_retired or any(segment.state != "SEALED" for segment in segments):
            return None
        ends = {log.partition: log.end_offset for log in self.partitions if log.end_offset}
        return Parent((self.identity.first, self.identity.last), segments, self.ancestry, ends, self.names)

    def _segment_of(self, index: int) -> Segment | None:
        at = bisect_right(self._numbered, index, key=_first_index) - 1
        return self._numbered[at] if at >= 0 else None

    # fault point: replica.segments-in-raft-log
    def _find_numbered(self) -> None:
        """Find the suffix of segments that Raft can use. It ends at a compacted one, which lacks entries."""
        self._numbered.clear()
        for segment in reversed(self.segments):
            if segment.generation or self.is_ancestor(segment):
                break
            self._numbered.insert(0, segment)

    def add_child(self, child: Segment, *, retires: bool) -> None:
        """Continue in `child`, after the roll or retire entry that is the last of the active segment."""
        if retires:
            self.retired_at = self.last_index
        self.segments.append(child)
        self._numbered.append(child)
        self.active = child

    def drop_child(self) -> None:
        """Undo `add_child`, because its roll entry is about to be truncated."""
        self.segments.pop()
        self._numbered.pop()
        self.active = self.segments[-1]
        if self.retired_at == self.last_index:
            self.retired_at = 0

    def compacted(self, names: Names) -> None:
        """Record the new compaction state after compacted files have replaced their segments."""
        self.names = names
        there = {(one.segment_id, one.generation) for one in self.segments}
        ancestry = self.ancestry.now(names)
        self._take_ancestry(ancestry.with_segments(one for one in ancestry.segments if one.file in there))

    def replace_segments(self, olds: Sequence[Segment], new: Segment) -> None:
        """Replace consecutive sealed segments with their compacted file. The caller closes the old ones."""
        self.segments[self.segments.index(olds[-1])] = new
        for old in olds[:-1]:
            self.segments.remove(old)
        for log in self.partitions:
            log.replace_segments(olds, new)
        self._find_numbered()

    def drop_segment(self, segment: Segment) -> None:
        """Remove a sealed segment that lies below the log starts. The caller closes it."""
        self.segments.remove(segment)
        for log in self.partitions:
            log.drop_segment(segment)
        self._find_numbered()


def _first_index(segment: Segment) -> int:
    return segment.numbering.first_index
