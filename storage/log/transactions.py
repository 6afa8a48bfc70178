"""The transactions of one range, as a function of its committed log. No I/O.

A transaction is *unresolved* from its first batch or Prepare entry until an Outcomes entry names it. While it is, this
module knows where it wrote and how the range voted. See docs/design.md, "Resolution".
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping

import msgpack
from msgspec import Struct

from storage.log.partition_transactions import PartitionTransactions
from storage.segment.format import unpack
from storage.segment.payloads import LossTerms, Outcomes, Prepare, TxnKey

AbortedRange = tuple[int, int, int, int]
"""(partition, producer id, first offset, last offset)"""


class _Producer(Struct, eq=False, gc=False):
    """A producer id that has unresolved transactions."""

    unresolved: int = 0
    last_offsets: dict[int, int] = {}
    """By partition: where its last transactional batch ends."""


Writes = tuple[TxnKey, Mapping[int, tuple[int, ...]]]
"""A transaction, and by partition the first and last offset of each stretch of its batches."""


class _Unresolved(Struct, eq=False, gc=False):
    """One unresolved transaction."""

    producer: _Producer
    writes: dict[int, tuple[int, ...]] = {}
    """By partition: the first and last offset of each stretch in which its producer wrote for no other
    transaction. There is more than one stretch only if a delayed batch follows those of a later transaction."""
    prepares: tuple[tuple[int, LossTerms], ...] = ()
    """(term, loss terms) of the first Prepare entry of each term, in log order."""
    is_open: bool = True
    """False if `show_committed` has closed it in all partitions of `writes`."""


class RangeTransactions:
    """Tracks a range's unresolved transactions, and keeps the open and aborted ones of its `partitions` up to date.

    Pass in the committed entries in log order, through `add_batch` and `apply`.
    """

    __slots__ = ("_partitions", "_producers", "_unresolved", "observers", "released")

    def __init__(self, partitions: Mapping[int, PartitionTransactions]) -> None:
        self._partitions = partitions
        self._unresolved: dict[TxnKey, _Unresolved] = {}
        self._producers: dict[int, _Producer] = {}
        self.released: dict[int, None] = {}
        """The partitions whose last stable offset an Outcomes entry may have moved. The owner clears it."""
        self.observers: dict[object, Callable[[Writes], None]] = {}
        """By their owners: functions that get each transaction as it is resolved."""

    # Committed entries.

    def add_batch(self, key: TxnKey, partition: int, first: int, last: int) -> None:
        """Add a transactional batch with these inclusive offsets."""
        transaction = self._unresolved.get(key) or self._begin(key)
        writes, last_offsets = transaction.writes, transaction.producer.last_offsets
        if partition not in writes:
            writes[partition] = first, last
            self._partitions[partition].opened(key, first)
            transaction.is_open = True
        elif last_offsets.get(partition) == writes[partition][-1]:
            writes[partition] = (*writes[partition][:-1], last)
        else:
            writes[partition] += first, last
        last_offsets[partition] = last

    def apply(self, entry: Prepare | Outcomes, term: int) -> list[AbortedRange]:
        """Apply a control entry of `term`, and return the offset ranges that it aborted."""
        if isinstance(entry, Prepare):
            self._prepare(entry, term)
            return []
        aborted = list(entry.revoked)
        for partition, *values in aborted:
            self._partitions[partition].add_aborted(*values)
        self._resolve(entry.committed, None)
        self._resolve(entry.aborted, aborted)
        return aborted

    def _begin(self, key: TxnKey) -> _Unresolved:
        producer = self._producers.get(key[0])
        if producer is None:
            producer = self._producers[key[0]] = _Producer()
        producer.unresolved += 1
        transaction = self._unresolved[key] = _Unresolved(producer)
        return transaction

    # fault point: range-transactions.prepare
    def _prepare(self, entry: Prepare, term: int) -> None:
        prepare = term, entry.loss_terms
        added = (prepare,)
        for key in entry.keys:
            transaction = self._unresolved.get(key) or self._begin(key)
            if prepare not in transaction.prepares:
                transaction.prepares += added

    def _resolve(self, keys: Iterable[TxnKey], aborted: list[AbortedRange] | None) -> None:
        for key in keys:
            transaction = self._unresolved.pop(key, None)
            if transaction is None:
                continue
            if self.observers:
                for observer in self.observers.values():
                    observer((key, transaction.writes))
            transaction.producer.unresolved -= 1
            if not transaction.producer.unresolved:
                del self._producers[key[0]]
            if aborted is not None:
                for partition, offsets in transaction.writes.items():
                    for first, last in zip(offsets[::2], offsets[1::2], strict=True):
                        self._partitions[partition].add_aborted(key[0], first, last)
                        aborted.append((partition, key[0], first, last))
            if transaction.is_open:
                self._close(key, transaction, self.released)

    def _close(self, key: TxnKey, transaction: _Unresolved, released: dict[int, None]) -> None:
        transaction.is_open = False
        for partition in transaction.writes:
            if self._partitions[partition].closed(key):
                released[partition] = None

    # The one input that is not in the log.

    def show_committed(self, keys: Iterable[TxnKey]) -> list[int]:
        """Let readers see committed transactions before their Outcomes entry. They stay unresolved.

        Returns:
            The partitions whose last stable offset may have moved.
        """
        released: dict[int, None] = {}
        for key in keys:
            transaction = self._unresolved.get(key)
            if transaction is not None and transaction.is_open:
                self._close(key, transaction, released)
        return list(released)

    # Queries.

    def __contains__(self, key: TxnKey) -> bool:
        """Return whether the transaction is unresolved."""
        return key in self._unresolved

    def unresolved(self) -> Collection[TxnKey]:
        """Return a live view of the unresolved transactions."""
        return self._unresolved.keys()

    def unresolved_writes(self) -> list[Writes]:
        return [(key, transaction.writes) for key, transaction in self._unresolved.items()]

    def undecided_within(self, partition: int, first: int, last: int) -> list[TxnKey]:
        """Return the transactions that hold back a partition's readers and whose offsets overlap `first`..`last`."""
        return [
            key
            for key, begin in self._partitions[partition].open_transactions()
            if begin <= last and self._unresolved[key].writes[partition][-1] >= first
        ]

    def is_prepared(self, key: TxnKey) -> bool:
        """Return whether the transaction is unresolved and has a Prepare entry, here or in an ancestor."""
        transaction = self._unresolved.get(key)
        return transaction is not None and bool(transaction.prepares)

    def votes(self, keys: Iterable[TxnKey], first: int, last: int, joined_term: int) -> list[int | None]:
        """Return the `vote` on each transaction. It is worked out once for neighbours with the same Prepare entries."""
        votes: list[int | None] = []
        previous = vote = None
        for key in keys:
            transaction = self._unresolved.get(key)
            prepares = transaction.prepares if transaction is not None else ()
            if prepares != previous:
                previous, vote = prepares, self.vote(key, first, last, joined_term)
            votes.append(vote)
        return votes

    # fault point: range-transactions.vote
    def vote(self, key: TxnKey, first: int, last: int, joined_term: int) -> int | None:
        """Return the vote of partitions `first` to `last`, which is the highest of their loss terms.

        A partition's loss term is the one in its first Prepare entry of `joined_term` or later. An earlier entry
        says nothing about writes of `joined_term`: their leader may not have had it in its log.

        Returns:
            None if a partition has no such entry. Any other result stays the same until the transaction is resolved.
        """
        transaction = self._unresolved.get(key)
        if transaction is None or not transaction.prepares:
            return None
        term, ((begin, end, value), *_) = transaction.prepares[0]
        if term >= joined_term and begin <= first and last <= end:
            return value
        highest = 0
        while first <= last:
            covered_to, loss_term = last, None
            for term, loss_terms in transaction.prepares:
                if term < joined_term:
                    continue
                for begin, end, value in loss_terms:
                    if begin <= first <= end:
                        covered_to, loss_term = min(covered_to, end), value
                    elif begin > first:
                        covered_to = min(covered_to, begin - 1)  # From there on, this entry comes first.
                if loss_term is not None:
                    break
            if loss_term is None:
                return None
            highest, first = max(highest, loss_term), covered_to + 1
        return highest

    # Footers and checkpoints.

    def snapshot(self) -> bytes:
        """Encode the unresolved transactions for `restore`. The result is empty if there are none."""
        if not self._unresolved:
            return b""
        packed: bytes = msgpack.packb(
            [
                (
                    key,
                    transaction.prepares,
                    [
                        (partition, transaction.producer.last_offsets.get(partition) == offsets[-1], offsets)
                        for partition, offsets in transaction.writes.items()
                    ],
                )
                for key, transaction in self._unresolved.items()
            ]
        )
        return packed

    # fault point: range-transactions.restore
    def restore(self, snapshots: Iterable[bytes]) -> None:
        """Replace the unresolved transactions with what the snapshots say about this range's partitions.

        After a merge there is one snapshot for each parent. Aborted ranges are not part of a snapshot.
        """
        self.show_committed(self._unresolved)
        self._unresolved.clear()
        self._producers.clear()
        lowest, highest = min(self._partitions), max(self._partitions)
        opened: list[tuple[int, int, TxnKey]] = []
        for packed in snapshots:
            for (producer_id, epoch, txn_seq), prepares, writes in unpack(packed) if packed else ():
                key = producer_id, epoch, txn_seq
                for term, loss_terms in prepares:
                    if own := within(loss_terms, lowest, highest):
                        self._prepare(Prepare(own, [key]), term)
                for partition, is_latest, offsets in writes:
                    if lowest <= partition <= highest:
                        transaction = self._unresolved.get(key) or self._begin(key)
                        transaction.writes[partition] = tuple(offsets)
                        opened.append((partition, offsets[0], key))
                        if is_latest:
                            transaction.producer.last_offsets[partition] = offsets[-1]
        for partition, first, key in sorted(opened):
            self._partitions[partition].opened(key, first)

    def copy(self) -> RangeTransactions:
        """Return an independent copy of the unresolved transactions, whose partitions have no aborted ranges."""
        partitions: defaultdict[int, PartitionTransactions] = defaultdict(PartitionTransactions)
        for partition in (min(self._partitions), max(self._partitions)):
            partitions[partition] = PartitionTransactions()
        other = RangeTransactions(partitions)
        other.restore([self.snapshot()])
        return other


def within(loss_terms: Iterable[tuple[int, int, int]], first: int, last: int) -> LossTerms:
    """Return the loss terms of partitions `first` to `last`."""
    return tuple(
        (max(begin, first), min(end, last), term)
        for begin, end, term in loss_terms
        if begin <= last and end >= first
    )
