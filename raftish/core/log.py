"""The core's view of the log: the driver's durable entries, followed by an in-memory tail.

Invariant: `durable_index` covers an entry only when the write that contains it has been reported durable. A write
that was truncated in the meantime counts only up to the truncation, even if the same entry was appended again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Protocol

from raftish.core.entries import PAYLOAD, Entry


class LogView(Protocol):
    """The driver's log. The core reads from it only entries that the driver has written."""

    @property
    def first_index(self) -> int:
        """The index of the oldest entry; 1 in a new log."""
        ...

    @property
    def last_index(self) -> int:
        """The index of the newest entry; `first_index - 1` if the log is empty."""
        ...

    def term_at(self, index: int) -> int | None:
        """Return an entry's term, or None if it is absent. Index 0 has term 0; `first_index - 1` is known too."""
        ...

    def entries(self, first: int, last: int, max_bytes: int) -> Sequence[Entry]:
        """Return entries from `first` to at most `last`, limited to `max_bytes` of payload but at least one."""
        ...


class RaftLog:
    def __init__(self, view: LogView) -> None:
        """Wrap `view`, all of whose entries must be durable."""
        self._view = view
        self._tail: list[Entry] = []
        self._writes: deque[list[int]] = deque()
        """[seq, last index] of each write that the driver has not yet reported durable, oldest first."""
        self.restart()

    def restart(self) -> None:
        """Start from the driver's log, also after the driver has durably replaced it."""
        index = self._view.last_index
        self._tail.clear()
        self._tail_first = index + 1
        self._writes.clear()
        self._truncate_from: int | None = None
        self.has_unwritten = False
        """Whether the log has changed since `take_unwritten`."""
        self.last_index = self._submitted_index = self.durable_index = index
        self.last_term = self._view.term_at(index) or 0
        self._last_term_from = index
        """All entries from this index on have `last_term`, so most look-ups need not ask the driver."""

    @property
    def first_index(self) -> int:
        return self._view.first_index

    def can_read(self, index: int) -> bool:
        """Return whether the log has not dropped this entry."""
        return index >= self._tail_first or index >= self._view.first_index

    def term_at(self, index: int) -> int | None:
        if self._last_term_from <= index <= self.last_index:
            return self.last_term
        if index >= self._tail_first:
            return self._tail[index - self._tail_first].term if index <= self.last_index else None
        return self._view.term_at(index)

    def entries(self, first: int, last: int, max_bytes: int) -> tuple[Entry, ...]:
        """Like `LogView.entries`, but includes the tail. The result may stop where the tail begins."""
        if first < self._tail_first:
            return tuple(self._view.entries(first, min(last, self._tail_first - 1), max_bytes))
        wanted = self._tail[first - self._tail_first : last - self._tail_first + 1]
        if sum(map(len, map(PAYLOAD, wanted))) <= max_bytes:
            return tuple(wanted)
        found: list[Entry] = []
        size = 0
        for entry in wanted:
            size += len(entry.payload)
            if found and size > max_bytes:
                break
            found.append(entry)
        return tuple(found)

    @property
    def last_durable_entry(self) -> tuple[int, int]:
        """(term, index), which orders logs by how up to date they are."""
        return self.term_at(self.durable_index) or 0, self.durable_index

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Whether a log with this last entry is at least as up to date as this one (Raft paper, 5.4.1)."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def last_index_within(self, index: int, term: int) -> int:
        """Return the highest index up to `index` whose term is at most `term`. Terms never decrease in a log."""
        low, high = self.first_index - 1, min(index, self.last_index)
        while low < high:
            middle = (low + high + 1) // 2
            found = self.term_at(middle)
            if found is None or found > term:
                high = middle - 1
            else:
                low = middle
        return high

    def append(self, entries: Sequence[Entry]) -> None:
        """Append consecutive entries whose terms do not decrease."""
        first, last = entries[0], entries[-1]
        if first.index != self.last_index + 1 or first.term < self.last_term:
            raise AssertionError(f"{first.term}/{first.index} after {self.last_term}/{self.last_index}")
        self._tail += entries
        self.has_unwritten = True
        if last.term != self.last_term:
            self._last_term_from = last.index
        self.last_index, self.last_term = last.index, last.term

    def extend(self, count: int) -> None:
        """Add `count` entries of the last term that only the driver has. It must have written all earlier ones."""
        self._tail.clear()
        self._submitted_index = self.last_index = last = self.last_index + count
        self._tail_first = last + 1

    def truncate(self, first: int) -> None:
        """Remove the entries from index `first` on."""
        if first >= self._tail_first:
            del self._tail[first - self._tail_first :]
        else:
            self._tail.clear()
            self._tail_first = first
        last = first - 1
        self.has_unwritten = True
        if self._submitted_index > last:
            self._submitted_index = last
            self._truncate_from = first if self._truncate_from is None else min(first, self._truncate_from)
        for write in self._writes:
            write[1] = min(write[1], last)
        self.durable_index = min(self.durable_index, last)
        self.last_term = self.term_at(last) or 0
        self.last_index = self._last_term_from = last

    # Writes.

    def take_for_driver(self) -> list[Entry]:
        """Return the unwritten entries, for a leader's driver to write now. The next output gives them a `seq`."""
        entries = self._tail[self._submitted_index + 1 - self._tail_first :]
        self._submitted_index = self.last_index
        return entries

    def take_unwritten(self, seq: int) -> tuple[int | None, tuple[Entry, ...]]:
        """Return (truncate from, entries to append) for the driver to write as output `seq`."""
        truncate_from, self._truncate_from = self._truncate_from, None
        entries = tuple(self._tail[self._submitted_index + 1 - self._tail_first :])
        self._submitted_index = self.last_index
        self.has_unwritten = False
        self._writes.append([seq, self.last_index])
        return truncate_from, entries

    def persisted(self, seq: int) -> None:
        """Record that all writes up to `seq` are durable and readable from the driver's log."""
        while self._writes and self._writes[0][0] <= seq:
            self.durable_index = max(self.durable_index, self._writes.popleft()[1])
        done = self.durable_index + 1 - self._tail_first
        if done > 0:
            del self._tail[:done]
            self._tail_first += done
