"""The state of a partition's idempotent producers, and the sequence checks based on it.

Invariants:

- A retry of one of a producer's last five batches is recognized and not appended again.
- Sequences within an epoch have no gaps, and an older epoch cannot write again.
- All partitions of a range share one budget. At its limit, long-idle producers are evicted, and if there are none,
  new producers are rejected.
- A producer with an open transaction is never evicted, because a retry of its first batch would be appended twice.
- After a producer expires, its epoch and next sequence are kept, so a new leader can tell that no batch is missing.

Source: Kafka's ProducerStateManager and ProducerAppendInfo (KIP-98, KIP-360); KIP-890 for transactions v2.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable
from typing import Any, Final, NamedTuple

from msgspec import Struct

from wire.errors import ErrorCode, KafkaError
from wire.records.batch import NO_SEQUENCE, BatchHeader

REMEMBERED_BATCHES: Final = 5
SEQUENCE_MASK: Final = 0x7FFFFFFF
"""Sequences run from 0 to 2^31 - 1 and then start again at 0."""
RECLAIM_PAUSE_MS: Final = 1_000
RECLAIM_TO: Final = 0.9
EXPIRED_PER_RANGE: Final = 1_000
"""How many expired producers a range remembers. Its partitions get equal shares, and drop their oldest first.
Each producer takes about 230 bytes of memory, and 10 bytes in every footer."""
MIN_EXPIRED_PER_PARTITION: Final = 16
_EXPIRED_ROW_LENGTH: Final = 3


class Duplicate(NamedTuple):
    """The offsets at which a retried batch was originally appended."""

    base_offset: int
    last_offset: int


class SequenceGap(KafkaError):
    """The producer's preceding batch is missing. Just after a leader change, it may still be in flight."""


class SequenceOverlap(KafkaError):
    """The batch's sequences are already used, but it matches no remembered batch.

    `last_base_offset` is the base offset of the producer's latest batch.
    """

    def __init__(self, code: ErrorCode, message: str, last_base_offset: int) -> None:
        super().__init__(code, message)
        self.last_base_offset = last_base_offset


class ProducerState(Struct, frozen=True, gc=False):
    """One producer in one partition. An update replaces it, so that the old one can serve as the undo record."""

    epoch: int
    batches: list[tuple[int, int, int, int]]
    """(base sequence, last sequence, base offset, last offset)"""
    active_ms: int


class ProducerBudget:
    """The number of producer states that the partitions of a range may hold together."""

    __slots__ = ("count", "idle_ms", "limit", "members", "next_reclaim_ms")

    def __init__(self, limit: int, idle_ms: int) -> None:
        self.limit = limit
        self.idle_ms = idle_ms
        self.count = 0
        self.members: list[ProducerStates] = []
        self.next_reclaim_ms = 0

    def make_room(self, now_ms: int) -> None:
        """Evict long-idle producers, oldest first. This scans all producers, so it runs at most once a second.

        Raises:
            KafkaError: THROTTLING_QUOTA_EXCEEDED, which clients retry, if there is still no room.
        """
        if now_ms >= self.next_reclaim_ms:
            self.next_reclaim_ms = now_ms + RECLAIM_PAUSE_MS
            latest = now_ms - self.idle_ms
            idle = sorted(
                (member.states[producer_id].active_ms, producer_id, number)
                for number, member in enumerate(self.members)
                for producer_id in member.idle_since(latest)
            )
            surplus = self.count - int(self.limit * RECLAIM_TO)
            for _, producer_id, number in idle[: max(1, surplus)]:
                self.members[number].evict(producer_id)
        if self.count >= self.limit:
            raise KafkaError(
                ErrorCode.throttling_quota_exceeded,
                f"the range has reached its limit of {self.limit} active producers",
            )


class ProducerStates:
    """The producer states of one partition. Times are wall-clock milliseconds supplied by the caller."""

    __slots__ = ("budget", "expired", "open_producers", "states")

    def __init__(self, budget: ProducerBudget) -> None:
        self.states: dict[int, ProducerState] = {}
        self.expired: OrderedDict[int, tuple[int, int]] = OrderedDict()
        """By producer id, the epoch and the next sequence when its state was evicted. `states` takes precedence."""
        self.budget = budget
        self.open_producers: Callable[[], Collection[int]] = tuple
        """Returns the ids of the producers with an open transaction here. `PartitionLog` sets it."""
        budget.members.append(self)

    def __len__(self) -> int:
        return len(self.states)

    def check(
        self, header: BatchHeader, now_ms: int, require_known_producer: bool = False
    ) -> Duplicate | None:
        """Check a batch's epoch and sequence. Returns None if it may be appended, or the original's offsets for a
        retry.

        Args:
            require_known_producer: Whether a producer without state must start at sequence 0. Produce decides
                whether to forgive that gap, because the state may have expired, and then appends without this.

        Raises:
            KafkaError: INVALID_PRODUCER_EPOCH for an old epoch, OUT_OF_ORDER_SEQUENCE_NUMBER (`SequenceGap` or
                `SequenceOverlap`), or THROTTLING_QUOTA_EXCEEDED at the producer limit.
        """
        state = self.states.get(header.producer_id)
        sequence = header.base_sequence
        if state is None:
            if require_known_producer and sequence != 0:
                raise _out_of_order(header, "an unknown producer must start at sequence 0")
            if self.budget.count >= self.budget.limit:
                self.budget.make_room(now_ms)
            return None
        if header.producer_epoch == state.epoch:
            last_sequence = state.batches[-1][1]
            ahead = (sequence - last_sequence - 1) & SEQUENCE_MASK
            if not ahead:
                return None
            end = header.last_sequence
            for first, last, base_offset, last_offset in state.batches:
                if first == sequence and last == end:
                    return Duplicate(base_offset, last_offset)
            error = _out_of_order(header, f"the last one seen is {last_sequence}")
            if ahead > SEQUENCE_MASK // 2:
                raise SequenceOverlap(error.code, error.message or "", state.batches[-1][2])
            raise error
        if header.producer_epoch < state.epoch:
            raise KafkaError(
                ErrorCode.invalid_producer_epoch,
                f"producer {header.producer_id} has epoch {state.epoch}, this batch {header.producer_epoch}",
            )
        if sequence != 0:
            raise _out_of_order(header, "a new producer epoch must start at sequence 0")
        return None

    def update(self, header: BatchHeader, base_offset: int, now_ms: int) -> ProducerState | None:
        """Remember a batch that was appended at `base_offset`, and return the producer's state before it."""
        sequence, delta, epoch = header.base_sequence, header.last_offset_delta, header.producer_epoch
        last_sequence = (sequence + delta) & SEQUENCE_MASK if sequence >= 0 else NO_SEQUENCE
        batches = [(sequence, last_sequence, base_offset, base_offset + delta)]
        before = self.states.get(header.producer_id)
        if before is None:
            self.budget.count += 1
        elif before.epoch == epoch:
            batches = before.batches[1 - REMEMBERED_BATCHES :] + batches
        self.states[header.producer_id] = ProducerState(epoch, batches, now_ms)
        return before

    def revert(self, producer_id: int, before: ProducerState | None) -> None:
        """Undo the producer's latest `update`, which returned `before`."""
        if producer_id not in self.states:
            self.expired.pop(producer_id, None)  # Its next sequence follows the batch that is being undone.
        self.forget(producer_id)
        if before is not None:
            self.states[producer_id] = before
            self.budget.count += 1

    def forget(self, producer_id: int) -> None:
        if self.states.pop(producer_id, None) is None:
            return
        self.budget.count -= 1

    def evict(self, producer_id: int) -> None:
        """Replace an idle producer's state with an entry in `expired`."""
        state = self.states[producer_id]
        self.forget(producer_id)
        self.expired[producer_id] = state.epoch, (state.batches[-1][1] + 1) & SEQUENCE_MASK
        self.expired.move_to_end(producer_id)
        self._trim_expired()

    def _trim_expired(self) -> None:
        limit = max(EXPIRED_PER_RANGE // len(self.budget.members), MIN_EXPIRED_PER_PARTITION)
        while len(self.expired) > limit:
            self.expired.popitem(last=False)

    def resumes(self, header: BatchHeader) -> bool:
        """Return whether the batch directly follows the last one of a producer whose state has expired."""
        expected = None if header.producer_id in self.states else self.expired.get(header.producer_id)
        return expected == (header.producer_epoch, header.base_sequence)

    def expire(self, now_ms: int, ttl_ms: int) -> int:
        """Remove producers that have been idle for `ttl_ms` and return their number."""
        expired = self.idle_since(now_ms - ttl_ms)
        for producer_id in expired:
            self.evict(producer_id)
        return len(expired)

    def idle_since(self, time_ms: int) -> list[int]:
        """Return the producers that wrote nothing after `time_ms` and have no open transaction."""
        idle = [producer_id for producer_id, state in self.states.items() if state.active_ms <= time_ms]
        if not idle:
            return idle
        living = set(self.open_producers())
        return [producer_id for producer_id in idle if producer_id not in living]

    def snapshot(self) -> list[Any]:
        """Return the producers as plain data for msgpack; see `restore`.

        A row is [id, epoch, last use in ms, batches], or [id, epoch, next sequence] for an expired producer.
        """
        rows: list[Any] = [
            [producer_id, state.epoch, state.active_ms, [list(batch) for batch in state.batches]]
            for producer_id, state in self.states.items()
        ]
        return rows + [[producer_id, *expected] for producer_id, expected in self.expired.items()]

    def restore(self, snapshot: Collection[Any]) -> None:
        """Replace all states with a snapshot's. The limit is ignored, so that no accepted producer is lost."""
        self.budget.count -= len(self.states)
        self.states.clear()
        for producer_id, epoch, active_ms, batches in active_producers(snapshot):
            self.states[producer_id] = ProducerState(
                epoch, [(first, last, base, end) for first, last, base, end in batches], active_ms
            )
        self.budget.count += len(self.states)
        self.expired = OrderedDict(
            (row[0], (row[1], row[2])) for row in snapshot if len(row) == _EXPIRED_ROW_LENGTH
        )
        self._trim_expired()  # A merge makes the partition's share smaller.


def active_producers(snapshot: Iterable[Any]) -> list[Any]:
    """Return the rows of a `ProducerStates.snapshot` without those of expired producers."""
    return [row for row in snapshot if len(row) != _EXPIRED_ROW_LENGTH]


def _out_of_order(header: BatchHeader, reason: str) -> SequenceGap:
    return SequenceGap(
        ErrorCode.out_of_order_sequence_number,
        f"producer {header.producer_id} epoch {header.producer_epoch} sent sequence {header.base_sequence}: {reason}",
    )
