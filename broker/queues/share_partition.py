"""The delivery state of one partition's records in one share group. No I/O.

Adjacent offsets with the same status form a run, so the cost of an operation does not depend on the number of records.
Q1 to Q7 are the rules in docs/internals/queues.md, "Rules". Source: KIP-932, "In-flight records".
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from broker.config.group_settings import ShareSettings
from broker.metadata.truncations import Truncation
from broker.peers.queues import Acknowledgement, AcknowledgeType, Acquired, Span
from txn.keys import TxnKey

END: Final = 1 << 63
"""Above every offset."""
EVERYTHING: Final = (0, END)


class State(IntEnum):
    """The values are stored."""

    OPEN = 0
    """Kafka's Available, or Acquired if the record has a lock."""
    DONE = 1
    """Kafka's Acknowledged or Archived."""
    REJECTED = 2
    EXHAUSTED = 3
    """These two are Kafka's Archiving: the record waits for its dead letter."""


class Lock(NamedTuple):
    """An acquisition lock. It is not stored."""

    member_id: str
    request: int
    deadline_ms: int


class Status(NamedTuple):
    state: State
    deliveries: int = 0
    lock: Lock | None = None
    transaction: TxnKey | None = None
    """The undecided transaction that has acknowledged the record, which is then *pending*."""

    @property
    def is_available(self) -> bool:
        return self.state is State.OPEN and self.lock is None and self.transaction is None

    @property
    def is_archiving(self) -> bool:
        return self.state > State.DONE


FRESH: Final = Status(State.OPEN)
DONE: Final = Status(State.DONE)

Run = tuple[int, int, Status]
StoredRuns = list[list[int]]
"""[first offset, state, delivery count] of each run from the start offset on, followed by a pending one's `TxnKey`."""


class SharePartition:
    """The status of every offset.

    Attributes:
        redeliveries: How often a record was acquired that had been delivered before.
        discarded: The records that were rejected or reached the delivery limit without a dead-letter topic.
        dead_letters: Those whose dead letters are committed.
        truncations: The truncations of the partition that this state already reflects.
    """

    def __init__(
        self,
        stored: StoredRuns,
        counters: Sequence[int] = (0, 0, 0),
        truncations: Iterable[Sequence[int]] = (),
    ) -> None:
        self.truncations: list[Truncation] = [(term, end) for term, end in truncations]
        self.redeliveries, self.discarded, self.dead_letters = counters
        self._firsts = [-1]
        self._statuses = [DONE]
        """Neighbours differ. The first run is always DONE, and the last one FRESH."""
        for first, state, deliveries, *key in stored:
            status = Status(State(state), deliveries, None, (key[0], key[1], key[2]) if key else None)
            if status != self._statuses[-1]:
                self._firsts.append(first)
                self._statuses.append(status)

    @classmethod
    def starting_at(cls, offset: int) -> SharePartition:
        return cls([[offset, State.OPEN, 0]])

    def stored(self) -> StoredRuns:
        return [
            [first, int(status.state), status.deliveries, *(status.transaction or ())]
            for first, status in zip(self._firsts[1:], self._statuses[1:], strict=True)
        ]

    # Reads.

    @property
    def start_offset(self) -> int:
        """The first offset that is not done."""
        return self._firsts[1]

    @property
    def run_count(self) -> int:
        return len(self._firsts)

    def runs(self, span: Span = EVERYTHING) -> list[Run]:
        """Return the runs within `span`, cut to it."""
        first, end = span
        if first >= end:
            return []
        low, high = bisect_right(self._firsts, first), bisect_left(self._firsts, end)
        inner = self._firsts[low:high]
        return list(zip([first, *inner], [*inner, end], self._statuses[low - 1 : high], strict=True))

    def count(self, matches: Callable[[Status], object], span: Span = EVERYTHING) -> int:
        return sum(end - first for first, end, status in self.runs(span) if matches(status))

    def backlog(self, log: Span) -> int:
        """Return how many of a log's offsets are not done. This is Kafka's share-partition lag (KIP-1226)."""
        return self.count(DONE.__ne__, log)

    def in_flight(self) -> int:
        """Return how many records were delivered and are not done."""
        return self.count(lambda status: status not in (DONE, FRESH))

    def next_offset(self, max_in_flight: int) -> int | None:
        """Return the first offset that `acquire` would take, or None if there is none."""
        has_room = self.in_flight() < max_in_flight
        for first, status in zip(self._firsts, self._statuses, strict=True):
            if status.is_available and (has_room or status.deliveries):
                return first
        return None

    def next_deadline_ms(self) -> int | None:
        return min((status.lock.deadline_ms for status in self._statuses if status.lock), default=None)

    def transactions(self) -> set[TxnKey]:
        return {status.transaction for status in self._statuses if status.transaction}

    def archiving(self) -> Iterator[tuple[int, Status]]:
        """Yield each offset that waits for its dead letter, including the pending ones."""
        for first, end, status in self.runs():
            if status.is_archiving:
                yield from ((offset, status) for offset in range(first, end))

    def acquired_by(self, request: int) -> list[Acquired]:
        return [
            (first, end, status.deliveries)
            for first, end, status in self.runs()
            if status.lock and status.lock.request == request
        ]

    # Delivery.

    def skip(self, span: Span) -> bool:
        """Pass over offsets that are aborted, compacted or deleted. Returns whether any was available."""
        available = [(first, end) for first, end, status in self.runs(span) if status.is_available]
        for first, end in available:
            self._set(first, end, DONE)
        return bool(available)

    def acquire(
        self,
        batches: Iterable[Span],
        lock: Lock,
        max_records: int,
        settings: ShareSettings,
        *,
        whole_batches: bool,
    ) -> None:
        """Lock available records of `batches`, lowest offsets first."""
        room, taken = settings.max_record_locks - self.in_flight(), 0
        for batch in batches:
            if taken >= max_records:
                return
            for first, end, status in self.runs(batch):
                if not status.is_available:
                    continue
                count = end - first if whole_batches else min(end - first, max_records - taken)
                isolated = _isolated_count(end - first, status.deliveries, settings.delivery_count_limit)
                if isolated:
                    count = 0 if taken else min(count, isolated)
                if status.deliveries:
                    self.redeliveries += count
                else:
                    count = min(count, max(room, 0))
                    room -= count
                if count:
                    self._set(first, first + count, Status(State.OPEN, status.deliveries + 1, lock))
                    taken += count
                if isolated:
                    return

    def acknowledge(
        self,
        member_id: str,
        acknowledgements: Iterable[Acknowledgement],
        now_ms: int,
        settings: ShareSettings,
        request: int = END,
    ) -> bool:
        """Apply a member's own acknowledgements. Returns False, and applies none, if it lacks a lock that it needs.

        They may be a repetition, so they leave alone the member's locks that are later than `request`.
        """
        held: list[tuple[Run, Lock, AcknowledgeType]] = []
        for first, end, sent in acknowledgements:
            is_demoted = settings.exactly_once and sent is AcknowledgeType.ACCEPT  # Q7
            kind = AcknowledgeType.RELEASE if is_demoted else sent
            if kind is AcknowledgeType.RENEW and not settings.may_renew:
                return False
            # An abort voids locks, and the consumer's library then still has to acknowledge those records.
            needs_lock = not (settings.exactly_once and kind is AcknowledgeType.RELEASE)
            for run in self.runs((first, end)):
                status = run[2]
                if status.lock and status.lock.member_id == member_id:
                    if status.lock.request < request:
                        held.append((run, status.lock, kind))
                elif needs_lock and status.state is State.OPEN and status.transaction is None:  # Q2, Q3
                    return False
        for run, lock, kind in held:
            first, end, status = run
            if kind is AcknowledgeType.RELEASE:
                self._release(run, settings)
            elif kind is AcknowledgeType.REJECT:
                self._archive(run, State.REJECTED, settings)
            elif kind is AcknowledgeType.RENEW:
                renewed = lock._replace(deadline_ms=now_ms + settings.lock_duration_ms)
                self._set(first, end, status._replace(lock=renewed))
            else:
                self._set(first, end, DONE)
        return True

    def release(self, matches: Callable[[Lock], bool], settings: ShareSettings) -> bool:
        """End the matching locks as failed deliveries. Returns whether there were any."""
        locked = [run for run in self.runs() if run[2].lock and matches(run[2].lock)]
        for run in locked:
            self._release(run, settings)
        return bool(locked)

    def drop_locks(self, span: Span = EVERYTHING) -> None:
        """End locks without archiving anything, because their holders may still finish the records."""
        for first, end, status in self.runs(span):
            if status.lock:
                self._set(first, end, status._replace(lock=None))

    def truncate(self, truncations: list[Truncation]) -> None:
        """Forget the records that new truncations have removed, even pending ones. Other records get their offsets."""
        for term, end in truncations:
            if (term, end) not in self.truncations:
                kept = bisect_left(self._firsts, end)
                del self._firsts[kept:], self._statuses[kept:]
                if self._statuses[-1] != FRESH:
                    self._firsts.append(end)
                    self._statuses.append(FRESH)
        self.truncations = truncations

    def discard_archiving(self) -> None:
        """Give up the dead letters that are not pending, because the group no longer has a topic for them."""
        for first, end, status in self.runs():
            if status.is_archiving and status.transaction is None:
                self.discarded += end - first
                self._set(first, end, DONE)

    # Transactions.

    def conflict(self, transaction: TxnKey, spans: Iterable[Span]) -> str | None:
        """Return why a client's transaction may not acknowledge these records, if so (Q1). Locks do not matter (Q5)."""
        for span in spans:
            for first, _, status in self.runs(span):
                if status.state is not State.OPEN:
                    return f"offset {first} is already acknowledged or archived"
                if status.transaction and status.transaction != transaction:
                    return f"offset {first} is pending in a transaction of producer {status.transaction[0]}"
        return None

    def hold(self, transaction: TxnKey, spans: Iterable[Span]) -> None:
        """Make records pending. They lose their locks, so that only the outcome can change them (Q2)."""
        for span in spans:
            for first, end, status in self.runs(span):
                self._set(first, end, Status(status.state, status.deliveries, None, transaction))

    def commit(self, transaction: TxnKey) -> None:
        """Acknowledge the transaction's pending records (Q3)."""
        for first, end, status in self.runs():
            if status.transaction == transaction:
                if status.is_archiving:
                    self.dead_letters += end - first
                self._set(first, end, DONE)

    def abort(self, transaction: TxnKey, settings: ShareSettings) -> None:
        """Release the transaction's pending records (Q4)."""
        for run in self.runs():
            if run[2].transaction == transaction:
                self._release(run, settings)

    # Internals.

    def _release(self, run: Run, settings: ShareSettings) -> None:
        first, end, status = run
        if status.state is State.OPEN and status.deliveries >= settings.delivery_count_limit:
            self._archive(run, State.EXHAUSTED, settings)
        else:
            self._set(first, end, Status(status.state, status.deliveries))

    def _archive(self, run: Run, cause: State, settings: ShareSettings) -> None:
        first, end, status = run
        if settings.dead_letter_topic:
            self._set(first, end, Status(cause, status.deliveries))
        else:
            self.discarded += end - first
            self._set(first, end, DONE)

    def _set(self, first: int, end: int, status: Status) -> None:
        firsts, statuses = self._firsts, self._statuses
        low, high = bisect_left(firsts, first), bisect_right(firsts, end)
        begun = [] if statuses[low - 1] == status else [(first, status)]
        if statuses[high - 1] != status:
            begun.append((end, statuses[high - 1]))
        firsts[low:high] = [offset for offset, _ in begun]
        statuses[low:high] = [one for _, one in begun]


def _isolated_count(records: int, deliveries: int, limit: int) -> int:
    """Return how many records of a run that keeps failing are delivered, without any others; 0 for any other run.

    As in Kafka, deliveries shrink from half the limit on, and the last one has a single record. A record that crashes
    its consumer therefore does not take its neighbours with it.
    """
    threshold = max(2, (limit + 1) // 2)
    if deliveries < threshold:
        return 0
    return 1 if deliveries >= limit - 1 else max(1, records >> (deliveries - threshold + 1))
