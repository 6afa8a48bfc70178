"""Appends to a range. This is the only place that assigns offsets, on a single broker and on a Raft leader.

A partition's offsets follow the append order without gaps, even across segments, and a producer's retried batch is
not appended again (`storage.segment.producers`). The appends of one event-loop iteration are queued and written
together.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable
from functools import partial

from typing_extensions import Buffer

from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.io.flusher import Outcome
from storage.log.entries import Queued
from storage.log.partition import PartitionLog
from storage.log.range_chain import RangeChain
from storage.segment.cache import SegmentCache
from storage.segment.format import ENTRY_HEADER_BYTES
from storage.segment.layout import MAX_SEGMENT_BYTES, Appended, LogConfig, RangeHooks, RangeIdentity
from storage.segment.segment_file import Segment
from wire.errors import ErrorCode, KafkaError
from wire.records.batch import BatchHeader, assign


class SequencedRange(RangeChain):
    """A range that accepts appends. `_write_out` runs after each event-loop iteration that appended something."""

    def __init__(
        self,
        disk: Disk,
        scheduler: Scheduler,
        identity: RangeIdentity,
        hooks: RangeHooks,
        config: LogConfig,
        cache: SegmentCache,
        segments: list[Segment],
        partitions: list[PartitionLog],
        predecessors: Iterable[RangeChain] = (),
    ) -> None:
        super().__init__(disk, scheduler, identity, hooks, config, cache, segments, partitions, predecessors)
        self._term = identity.term
        """Written into every batch as its leader epoch."""
        self._appended_lsn = 0
        self._queue: dict[PartitionLog, list[Queued]] = {}
        self._queued_bytes = 0
        """The size of the entries that were appended but are not in the segment yet."""
        self._queued_at_ms = 0
        """The wall-clock time, read once for all batches that are queued together."""

    @property
    def term(self) -> int:
        return self._term

    @property
    def appended_lsn(self) -> int:
        """The position after everything appended so far."""
        return self._appended_lsn

    @property
    @abstractmethod
    def durable_lsn(self) -> int:
        """The position up to which data is durable or, in a replicated range, committed."""

    @property
    def has_queued(self) -> bool:
        return bool(self._queue)

    def append(
        self,
        partition: int,
        header: BatchHeader,
        batch: Buffer,
        *,
        txn_seq: int = 0,
        require_known_producer: bool = False,
    ) -> Appended:
        """Assign offsets to a validated batch (`wire.records.batch.validate_produced`) and queue it for writing.

        Args:
            batch: Must not be modified until it is written, after the current event-loop iteration.
            txn_seq: Identifies the batch's transaction; 0 outside transactions.
            require_known_producer: See `ProducerStates.check`.

        Raises:
            KafkaError: KAFKA_STORAGE_ERROR if the log is failed or closed or the disk is full, MESSAGE_TOO_LARGE,
                UNKNOWN_TOPIC_OR_PARTITION, or an error from `ProducerStates.check`. Nothing was appended.
        """
        if self._state != "OPEN":
            raise self._refusal()
        log = self.partition(partition)
        size = header.size_bytes
        if size > self.config.max_batch_bytes:
            raise KafkaError(
                ErrorCode.message_too_large,
                f"a batch of {size} bytes is above the limit of {self.config.max_batch_bytes}",
            )
        queue = self._queue
        if not queue:
            self._queued_at_ms = self._scheduler.now_ms()
        now_ms = self._queued_at_ms
        has_producer = header.producer_id >= 0
        if has_producer:
            duplicate = log.producers.check(header, now_ms, require_known_producer=require_known_producer)
            if duplicate is not None:
                known = (
                    log.indexes[log.chain_position(duplicate.base_offset)].segment if log.indexes else None
                )
                return Appended(
                    duplicate.base_offset,
                    duplicate.last_offset,
                    known.segment_id if known is not None else self._active.segment_id,
                    self.durable_lsn if duplicate.last_offset < log.high_watermark else self._appended_lsn,
                    True,
                )
        segment = self._active
        entry_size = ENTRY_HEADER_BYTES + size
        if segment.end + self._queued_bytes + entry_size > segment.allocated:
            self._reserve(segment.end + self._queued_bytes + entry_size)
        base_offset = log.end_offset
        end_offset = base_offset + header.last_offset_delta + 1
        prefix, rest = assign(batch, base_offset, self._term)
        if has_producer:
            log.producers.update(header, base_offset, now_ms)
        log.end_offset = end_offset
        self._queued_bytes += entry_size
        self._appended_lsn += entry_size
        entry = (prefix, rest, size, base_offset, end_offset, txn_seq, header.max_timestamp)
        entries = queue.get(log)
        if entries is not None:
            entries.append(entry)
        else:
            if not queue:
                self._scheduler.call_soon(self._write_out)
            queue[log] = [entry]
        return Appended(base_offset, end_offset - 1, segment.segment_id, self._appended_lsn, False)

    def _reserve(self, needed: int) -> None:
        if needed > MAX_SEGMENT_BYTES:
            raise KafkaError(
                ErrorCode.kafka_storage_error, f"{self._active.path} is full and cannot be rolled"
            )
        try:
            self._grow(needed)
        except OSError as error:
            raise KafkaError(
                ErrorCode.kafka_storage_error, f"{self._active.path} cannot grow: {error}"
            ) from error

    def _grow(self, needed: int, *, replicating: bool = False) -> None:
        """Reserve `needed` bytes in the active segment, if the disk guard allows it. Raises OSError."""
        reserve = partial(self._active.reserve, needed, self.config)
        guard = self._hooks.disk_guard
        if guard is None:
            reserve()
        else:
            size_bytes = self._active.growth(needed, self.config)
            guard.grow(size_bytes, reserve, replicating=replicating, is_internal=self.config.is_internal)

    @abstractmethod
    def _write_out(self) -> None:
        """Write or propose all queued batches together."""

    def write_queued(self) -> None:
        self._write_out()
        if self.is_behind:
            try:
                self._active.file().drain()
            except OSError as error:
                self.fail(error)

    # Waiting for writes.

    @abstractmethod
    def when_written(self, callback: Outcome) -> None:
        """Call back when all appends so far are in the page cache (D2)."""

    def was_rolled_back(self, lsn: int) -> bool:
        """Whether the append at this position was removed again, because Raft refused or truncated it."""
        return False

    @abstractmethod
    def when_replicated(self, callback: Outcome) -> None:
        """Call back when everything appended so far survives the failure of any one process. No flush is awaited."""

    @abstractmethod
    def when_durable(self, lsn: int, callback: Outcome) -> None:
        """Call back when `durable_lsn` reaches `lsn`, or with the error that prevents it."""

    @abstractmethod
    def request_flush(self) -> None:
        """Flush all appends so far without waiting for the linger time."""
