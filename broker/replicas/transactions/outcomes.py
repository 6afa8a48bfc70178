"""Tracks the undecided and aborted transactions in this node's replicas (T8).

Every replica, leader or not, derives outcomes from its committed log and the committed metadata. The *header* of a
transaction is its `/txn/` record:

- With a header, COMMITTED and ABORTED are final, and any other state is undecided.
- Without one, a batch below `/resolved` is visible unless `/aborted` covers it. Above that offset it is aborted if
  its coordinator term is before `RECOVERED_TERM`, and otherwise undecided.

An outcome never changes, so a node that learns it late only holds back its LSO. Even the controller uses only
committed records, because its proposals may be rolled back. See docs/design.md, "Transactions on a cluster".
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import chain

from broker.metadata.records import first_segment
from broker.peers.transactions import WrittenSpan
from storage.segment.layout import TransactionalBatch
from txn import keys
from txn.participant.partition import Partition
from txn.store import Change, Event, MetaStore, Snapshot
from txn.transaction import STATES, State, WritesBySegment, extend, joined

RECOVERED_TERM = "recovered_term"
"""A field of the `keys.NODE` record. A transaction of an earlier coordinator term has a header or is aborted."""


class Outcomes:
    """The outcomes known on this node.

    Args:
        view: Returns this node's copy of the metadata.
        settled: Called when a transaction's header is deleted.
        on_decided: Called when a transaction stops holding back the last stable offsets of this node.
    """

    def __init__(
        self,
        view: Callable[[], MetaStore],
        settled: Callable[[keys.TxnKey], None],
        on_decided: Callable[[keys.TxnKey], None],
    ) -> None:
        self._on_decided = on_decided
        self._view = view
        self._settled = settled
        self._undecided: dict[keys.TxnKey, dict[Partition, WritesBySegment]] = {}
        self._aborted: dict[keys.TxnKey, dict[Partition, WritesBySegment]] = {}
        """The writes of aborted transactions that may still have headers. The coordinator may ask for them after
        this node has learned of the abort.
        """
        self._without: set[keys.TxnKey] = set()
        """The undecided transactions that were seen without a header. The watch on `/txn/` may never report them."""
        self._loaded: dict[Partition, int] = {}
        """Per partition, the offset below which all `/aborted` records have been loaded."""

    # Input from the log.

    def serve(self, partition: Partition) -> None:
        """Rebuild a partition's transaction state after its log was opened or replaced."""
        self.forget(partition)
        start = max(self._load(partition), partition.log_start_offset)
        for batch in partition.log.transactional_batches(partition.index, start):
            key = batch.producer_id, batch.producer_epoch, batch.txn_seq
            self._found(partition, batch.base_offset, batch.last_offset, key)

    def committed(self, partition: Partition, batch: TransactionalBatch) -> None:
        """Register a committed batch. Must be called before readers can see it."""
        self._found(partition, batch.first, batch.last, batch.key)

    def forget(self, partition: Partition) -> None:
        """Drop the state of a partition that this node no longer serves."""
        partition.transactions.clear()
        self._loaded.pop(partition, None)
        for known in (self._undecided, self._aborted):
            for key, writes in list(known.items()):
                if writes.pop(partition, None) is not None and not writes:
                    del known[key]

    def _found(self, partition: Partition, first: int, last: int, key: keys.TxnKey) -> None:
        outcome = self._outcome(key)
        if outcome is State.COMMITTED:
            return
        if outcome is None and first < self.resolved(partition):
            # The batch is resolved: it is visible unless `/aborted` covers it.
            if first >= self._loaded.get(partition, 0):
                self._load(partition)
            return
        if outcome is None and keys.term_of(key[2]) < self.recovered_term():
            outcome = State.ABORTED
        if outcome is State.ABORTED:
            partition.transactions.add_aborted(key[0], first, last)
            if self.has_header(key):
                writes = self._aborted.setdefault(key, {}).setdefault(partition, {})
                extend(writes, partition.segment_of(first), first, last)
            return
        if outcome is None:
            self._without.add(key)
        segments = self._undecided.setdefault(key, {}).setdefault(partition, {})
        extend(segments, partition.segment_of(first), first, last)
        if key not in partition.transactions:
            partition.transactions.opened(key, first)

    # Input from the metadata.

    # fault point: outcomes.look-up
    def _outcome(self, key: keys.TxnKey) -> State | None:
        record = self._view().get_published(keys.txn(key))
        return STATES[record.value["state"]] if record is not None else None

    def has_header(self, key: keys.TxnKey) -> bool:
        return self._view().get_published(keys.txn(key)) is not None

    def recovered_term(self) -> int:
        record = self._view().get_published(keys.NODE)
        return int(record.value.get(RECOVERED_TERM, 0)) if record is not None else 0

    def resolved(self, partition: Partition) -> int:
        """Return the offset below which all outcomes of the partition are recorded (T8)."""
        view = self._view()
        for segment_id in chain(reversed(self._later(partition, keys.RESOLVED)), partition.segments()):
            record = view.get_published(keys.resolved(segment_id))
            if record is not None and partition.index in record.value:
                return int(record.value[partition.index])
        return 0

    def _later(self, partition: Partition, prefix: str) -> list[int]:
        """Return the range's segments that have records under `prefix` but have not reached this replica yet."""
        last = next(partition.segments(), None)
        if last is None:
            return []
        end = first_segment(keys.range_of(last) + 1)
        later: dict[int, None] = {}
        for key, _ in self._view().scan(prefix, f"{prefix}{last:020d}{keys.LAST}"):
            segment_id = int(key.split("/")[2])
            if segment_id >= end:
                break
            later[segment_id] = None
        return list(later)

    # fault point: outcomes.load-partition
    def _load(self, partition: Partition) -> int:
        """Load the partition's `/aborted` records, and return the offset up to which they are complete."""
        resolved = self.resolved(partition)
        view = self._view()
        for segment_id in chain(partition.segments(), self._later(partition, keys.ABORTED)):
            for key, record in view.scan(keys.aborted_in(segment_id, partition.index)):
                last, producer_id = record.value
                if last >= partition.log_start_offset:
                    partition.transactions.add_aborted(producer_id, keys.parse_aborted(key)[2], last)
        self._loaded[partition] = resolved
        return resolved

    def on_txn_events(self, events: Iterable[Event]) -> None:
        """Handle watch events of `/txn/`."""
        for event in events:
            if isinstance(event, Snapshot):
                self.look()
            elif isinstance(event, Change) and event.new is None:
                key = keys.parse_txn(event.key)
                if key in self._undecided:
                    self._without_header(key, self.recovered_term())
                self._aborted.pop(key, None)
                self._settled(key)
            elif isinstance(event, Change) and event.new is not None:
                state = STATES[event.new.value["state"]]
                if state in (State.COMMITTED, State.ABORTED):
                    self.decide(keys.parse_txn(event.key), aborted=state is State.ABORTED)

    def on_resolved_events(self, _: Iterable[Event] = ()) -> None:
        """Retry the transactions without a header, after `/resolved/` or a log start has changed."""
        self._without &= self._undecided.keys()
        for key in list(self._without):
            if self._outcome(key) is None:
                self._without_header(key, self.recovered_term())

    def look(self) -> None:
        """Recheck all undecided transactions, which a new coordinator may have ended."""
        ended = self.recovered_term()
        for key in [
            one for one in self._aborted if keys.term_of(one[2]) < ended and not self.has_header(one)
        ]:
            del self._aborted[key]
        for key in list(self._undecided):
            outcome = self._outcome(key)
            if outcome in (State.COMMITTED, State.ABORTED):
                self.decide(key, aborted=outcome is State.ABORTED)
            elif outcome is None:
                self._without_header(key, ended)

    def _without_header(self, key: keys.TxnKey, ended: int) -> None:
        """Try to decide a transaction whose header was already deleted, or never written.

        Writes below the log start count as resolved, because their outcome records are deleted.
        """
        self._without.add(key)
        writes = self._undecided[key]
        if all(
            write.last < partition.log_start_offset or write.first < self.resolved(partition)
            for partition, segments in writes.items()
            for write in segments.values()
        ):
            for partition in writes:
                self._load(partition)
            self.decide(key, aborted=False)
        elif keys.term_of(key[2]) < ended:
            self.decide(key, aborted=True)

    def decide(self, key: keys.TxnKey, *, aborted: bool) -> None:
        """Apply the final outcome of a transaction. Idempotent."""
        writes = self._undecided.pop(key, {})
        if aborted and writes and (self.has_header(key) or keys.term_of(key[2]) >= self.recovered_term()):
            known = self._aborted.setdefault(key, {})
            for partition, segments in writes.items():
                known[partition] = joined(known.get(partition, {}), segments)
        for partition, segments in writes.items():
            for write in segments.values() if aborted else ():
                # Keep each write's own first offset: it becomes the key of the `/aborted` record, which must be
                # unique.
                partition.transactions.add_aborted(key[0], write.first, write.last)
            partition.transactions.closed(key)
            partition.wake()
        if writes:
            self._on_decided(key)

    def is_undecided(self, key: keys.TxnKey) -> bool:
        """Return whether the transaction has committed writes on this node and no known outcome."""
        return key in self._undecided

    # Queries of the coordinator.

    def writes(self, key: keys.TxnKey) -> dict[Partition, WritesBySegment]:
        """Return the committed writes on this node of a transaction that is not yet resolved."""
        found = dict(self._aborted.get(key, {}))
        for partition, segments in self._undecided.get(key, {}).items():
            found[partition] = joined(found.get(partition, {}), segments)
        return found


def spans_of(writes: WritesBySegment, index: int) -> list[WrittenSpan]:
    """Convert the writes to partition `index` for a peer message."""
    return [WrittenSpan(index, segment_id, write.first, write.last) for segment_id, write in writes.items()]
