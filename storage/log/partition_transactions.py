"""The open transactions and aborted ranges of one partition, without I/O.

They determine the last stable offset (D4) and whether a batch was aborted (T8).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterable

from storage.segment.payloads import TxnKey


class PartitionTransactions:
    """Open transactions ordered by first offset, and aborted offset ranges by producer id.

    A producer id writes one transaction at a time, so all of its batches within an aborted range [first, last]
    belong to the aborted transaction.
    """

    __slots__ = ("_aborted", "_open", "_writers", "aborted_count")

    def __init__(self) -> None:
        self._open: OrderedDict[TxnKey, int] = OrderedDict()
        self._writers: dict[int, int] | None = None
        """Open transactions per producer id. There can be several if multi-producer votes await their outcome.

        Only non-transactional writes need it, so it is None until the first call of `is_writing`.
        """
        self._aborted: dict[int, tuple[list[int], list[int]]] = {}
        self.aborted_count = 0

    def opened(self, key: TxnKey, first_offset: int) -> None:
        """Register a transaction's first batch. Offsets only grow, so insertion order is offset order."""
        if self._writers is not None and key not in self._open:
            self._writers[key[0]] = self._writers.get(key[0], 0) + 1
        self._open[key] = first_offset

    def closed(self, key: TxnKey) -> bool:
        """Remove a transaction whose outcome is final, and return whether it was open.

        For an abort, call `add_aborted` first.
        """
        if self._open.pop(key, None) is None:
            return False
        if self._writers is not None and (left := self._writers.pop(key[0]) - 1):
            self._writers[key[0]] = left
        return True

    def add_aborted(self, producer_id: int, first: int, last: int) -> None:
        """Add an aborted range, merging it with the ranges that it overlaps.

        The binary searches need disjoint ranges.
        """
        firsts, lasts = self._aborted.setdefault(producer_id, ([], []))
        begin, end = bisect_left(lasts, first), bisect_right(firsts, last)
        if begin < end:
            first, last = min(first, firsts[begin]), max(last, lasts[end - 1])
        firsts[begin:end], lasts[begin:end] = [first], [last]
        self.aborted_count += 1 - (end - begin)

    def drop_aborted_below(self, offset: int) -> None:
        """Drop the aborted ranges that end below `offset`, the log start."""
        for producer_id in list(self._aborted):
            firsts, lasts = self._aborted[producer_id]
            keep = bisect_left(lasts, offset)
            if keep:
                del firsts[:keep], lasts[:keep]
                self.aborted_count -= keep
                if not firsts:
                    del self._aborted[producer_id]

    def drop_aborted(self, ranges: Iterable[tuple[int, int, int]]) -> None:
        """Drop these (producer id, first offset, last offset) ranges. One that was merged into a larger one stays."""
        gone: defaultdict[int, set[tuple[int, int]]] = defaultdict(set)
        for producer_id, first, last in ranges:
            gone[producer_id].add((first, last))
        for producer_id in gone.keys() & self._aborted.keys():
            firsts, lasts = self._aborted[producer_id]
            begin = bisect_left(firsts, min(gone[producer_id])[0])
            end = bisect_right(firsts, max(gone[producer_id])[0])
            kept = [at for at in range(begin, end) if (firsts[at], lasts[at]) not in gone[producer_id]]
            firsts[begin:end], lasts[begin:end] = [firsts[at] for at in kept], [lasts[at] for at in kept]
            self.aborted_count -= end - begin - len(kept)
            if not firsts:
                del self._aborted[producer_id]

    def __contains__(self, key: TxnKey) -> bool:
        """Return whether the transaction is open in this partition."""
        return key in self._open

    def is_writing(self, producer_id: int) -> bool:
        """Return whether the producer has an open transaction in this partition."""
        if self._writers is None:
            self._writers = dict(Counter(self.open_producers()))
        return producer_id in self._writers

    def open_transactions(self) -> list[tuple[TxnKey, int]]:
        """Return (transaction, first offset) for each open transaction, in offset order."""
        return list(self._open.items())

    def open_producers(self) -> list[int]:
        """Return the producer ids of the open transactions."""
        return [producer_id for producer_id, _, _ in self._open]

    @property
    def open_count(self) -> int:
        return len(self._open)

    @property
    def first_open_offset(self) -> int | None:
        return next(iter(self._open.values()), None)

    def aborted_within(self, first: int, last: int) -> list[tuple[int, int, int]]:
        """Return (producer id, first offset, last offset) for each aborted range that overlaps [first, last]."""
        found = []
        for producer_id, (firsts, lasts) in self._aborted.items():
            # One producer's ranges are disjoint, so both lists are sorted.
            touched = range(bisect_left(lasts, first), bisect_right(firsts, last))
            found += [(producer_id, firsts[at], lasts[at]) for at in touched]
        return found

    def is_aborted(self, producer_id: int, base_offset: int) -> bool:
        ranges = self._aborted.get(producer_id)
        if ranges is None:
            return False
        at = bisect_right(ranges[0], base_offset) - 1
        return at >= 0 and ranges[1][at] >= base_offset
