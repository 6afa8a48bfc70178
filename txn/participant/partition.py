"""A partition as readers and transactions see it: its range log combined with transaction outcomes.

It provides the last stable offset and serves fetches at both isolation levels without stored transaction markers.
See docs/design.md, "Reading without markers".
"""

from __future__ import annotations

from collections.abc import Callable
from uuid import UUID

from msgspec import Struct
from typing_extensions import Buffer

from storage.log.replicated.replica import RangeReplica
from storage.segment.producers import ProducerStates
from wire.records.batch import control_batch

Waiter = Callable[[], None]


class Slice(Struct, frozen=True):
    """The result of fetching from one partition.

    `next_offset` is where the next fetch should start, or -1 if `records` is empty.
    """

    records: list[Buffer]
    size_bytes: int
    next_offset: int = -1
    skipped_bytes: int = 0
    """The size of the aborted batches that were left out."""


_NOTHING = Slice([], 0)
_NOT_TIERED = (1 << 63) - 1


class Partition:
    """One partition's log and transaction state. `topic` is the topic's name."""

    __slots__ = (
        "_state",
        "acknowledged_end",
        "bytes_in",
        "bytes_out",
        "index",
        "log",
        "records_in",
        "remote_start",
        "topic",
        "topic_id",
        "transactions",
        "waiters",
    )

    def __init__(self, topic: str, topic_id: UUID, index: int, log: RangeReplica) -> None:
        self.topic = topic
        self.topic_id = topic_id
        self.index = index
        self.log = log
        self.acknowledged_end = 0
        """The end offset of the last write that is acknowledged without waiting for the high watermark."""
        self.remote_start = _NOT_TIERED
        """The first offset of the remote log (`broker.tiering`); above every offset if there is none."""
        self._state = log.partition(index)
        self.transactions = self._state.transactions
        self.waiters: dict[Waiter, None] = {}
        self.bytes_in = self.bytes_out = self.records_in = 0
        """Client traffic on this node since the process started, for metrics."""

    def serve_from(self, log: RangeReplica) -> None:
        """Switch to another log after a replica was opened or restored. The caller must call `wake`."""
        self.log = log
        self._state = log.partition(self.index)
        self.transactions = self._state.transactions

    def __repr__(self) -> str:
        return f"{self.topic}-{self.index}"

    @property
    def log_start_offset(self) -> int:
        """The first offset of the local log. Clients are told `earliest_offset`."""
        return self._state.log_start_offset

    @property
    def earliest_offset(self) -> int:
        """The first offset that a client may read, from the local log or from the remote one."""
        local = self._state.log_start_offset
        return local if local < self.remote_start else self.remote_start

    @property
    def has_remote_log(self) -> bool:
        return self.remote_start != _NOT_TIERED

    def set_remote_start(self, offset: int) -> None:
        """Record that the partition has a remote log, which starts at `offset` or later. The offset never decreases."""
        self.remote_start = max(self.remote_start, offset) if self.has_remote_log else offset

    @property
    def end_offset(self) -> int:
        """The next offset to be assigned. Offsets below it may not be durable yet."""
        return self._state.end_offset

    @property
    def high_watermark(self) -> int:
        return self._state.high_watermark

    @property
    def last_stable_offset(self) -> int:
        """The lower of the oldest open transaction's first offset and the high watermark (D4); at least the log
        start.
        """
        first_open = self.transactions.first_open_offset
        state = self._state
        if first_open is None or first_open >= state.high_watermark:
            return state.high_watermark
        return max(first_open, state.log_start_offset)

    @property
    def epochs(self) -> list[tuple[int, int]]:
        """(leader epoch, first offset) for each epoch that wrote to the partition, in order."""
        return self._state.epochs

    def epoch_at(self, offset: int) -> int:
        """Return the leader epoch in which `offset` was written, or the current epoch if it is not written yet."""
        if offset >= self.end_offset:
            return self.log.term
        if offset < self.log_start_offset:
            return -1  # the remote log has no index of epochs
        return max((term for term, first in self._state.epochs if first <= offset), default=self.log.term)

    @property
    def producers(self) -> ProducerStates:
        """The sequence state of the partition's idempotent producers."""
        return self._state.producers

    @property
    def size_bytes(self) -> int:
        """The size of the partition's entries in the retained segments."""
        return self._state.size_bytes

    def readable_end(self, *, read_committed: bool) -> int:
        return self.last_stable_offset if read_committed else self._state.high_watermark

    def fetch(
        self,
        offset: int,
        *,
        read_committed: bool,
        max_bytes: int,
        at_least_one: bool,
        cached_only: bool = False,
    ) -> Slice:
        """Read batches, starting with the one that contains `offset`.

        Under read_committed, aborted batches are omitted. If no visible batch follows them, a synthesized control
        batch takes their place so that the client's position can reach the last stable offset.

        Raises:
            KafkaError: OFFSET_OUT_OF_RANGE if `offset` is outside the log, or KAFKA_STORAGE_ERROR.
            ColdRead: `cached_only` is set, and the read would wait for the device.
        """
        limit = self.readable_end(read_committed=read_committed)
        if offset == limit:
            return _NOTHING
        skip = self.transactions.is_aborted if read_committed and self.transactions.aborted_count else None
        found = self.log.read(
            self.index,
            offset,
            limit_offset=limit,
            max_bytes=max_bytes,
            at_least_one=at_least_one,
            skip=skip,
            cached_only=cached_only,
        )
        records: list[Buffer] = [batch.data for batch in found.batches]
        size = found.bytes
        next_offset = found.batches[-1].last_offset + 1 if records else -1
        skipped = found.last_skipped
        if skipped is not None:
            control = control_batch(
                skipped.last_offset,
                skipped.term,
                skipped.producer_id,
                skipped.producer_epoch,
                skipped.max_timestamp,
            )
            records.append(control)
            size += len(control)
            next_offset = skipped.last_offset + 1
        return Slice(records, size, next_offset, found.skipped_bytes)

    def expect(self, offset: int, *, read_committed: bool, size_bytes: int) -> None:
        """Start read-ahead for an upcoming fetch of `size_bytes` from `offset`.

        Raises:
            KafkaError: KAFKA_STORAGE_ERROR.
        """
        limit = self.readable_end(read_committed=read_committed)
        self.log.expect(self.index, offset, limit_offset=limit, size_bytes=size_bytes)

    def advance_log_start(self, offset: int) -> None:
        """Advance the log start to `offset`, which the caller has made durable. A lower offset has no effect.

        Raises:
            KafkaError: OFFSET_OUT_OF_RANGE if `offset` is above the high watermark.
        """
        self._state.advance_log_start(offset)
        self.wake()

    def add_waiter(self, waiter: Waiter) -> None:
        """Call `waiter` whenever the high watermark or the last stable offset moves."""
        self.waiters[waiter] = None

    def remove_waiter(self, waiter: Waiter) -> None:
        self.waiters.pop(waiter, None)

    def wake(self) -> None:
        if self.waiters:
            for waiter in list(self.waiters):
                waiter()
