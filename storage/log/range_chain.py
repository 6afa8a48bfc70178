"""The segment chain of a range: flushing, sealing and the range's lifecycle.

One flush round runs at a time and completes only when all of its files are durable. A failed write or flush is
final (T4): the log rejects appends, but reads below the high watermarks still work. Everything runs on one thread.
Callbacks are never run synchronously by the call that registers them, and must not raise.

Subclasses decide what is written and when high watermarks move: `storage.log.range_log` for a single broker and
`storage.log.replicated.replica` for a Raft replica.
"""

from __future__ import annotations

import contextlib
import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, Literal

import msgpack

from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.io.flusher import GroupFlusher, Outcome, notify_all_callbacks
from storage.log import checkpoint
from storage.log.flush_round import FlushRound
from storage.log.partition import PartitionLog
from storage.log.range_reader import RangeReader
from storage.log.roller import Roller
from storage.segment.cache import SegmentCache
from storage.segment.files import delete_files
from storage.segment.format import HEADER_BLOCK_BYTES
from storage.segment.layout import LogConfig, RangeHooks, RangeIdentity
from storage.segment.segment_file import Segment
from wire.errors import ErrorCode, KafkaError

State = Literal["OPEN", "RETIRED", "FAILED", "CLOSED", "DELETED"]
"""RETIRED: other ranges have taken over the partitions. The log rejects appends but finishes flushing and sealing."""

TRANSITIONS: Final[Mapping[State, frozenset[State]]] = {
    "OPEN": frozenset({"RETIRED", "FAILED", "CLOSED", "DELETED"}),
    "RETIRED": frozenset({"FAILED", "CLOSED", "DELETED"}),
    "FAILED": frozenset({"CLOSED", "DELETED"}),
    "CLOSED": frozenset({"DELETED"}),
    "DELETED": frozenset(),
}

LINGERING_BYTES: Final = 192 << 10
"""A large transaction is flushed in pieces of this size while it is written, so its commit has little left to
flush.
"""
QUICK_FLUSH_MS: Final = 2
SLOW_FLUSHES: Final = 8
"""Early flushing stops after this many consecutive slow flushes.

A commit must wait for an early flush in flight before it starts its own, which on a slow device costs more than it
saves.
"""


class RangeChain(RangeReader, ABC):
    """The base class of range logs, which owns the chain of segments."""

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
        super().__init__(identity.first, identity.last, config, partitions)
        self.identity = identity
        self._disk = disk
        self._scheduler = scheduler
        self._hooks = hooks
        self._cache = cache
        self._segments = segments
        self._active = segments[-1]
        self._predecessors = [log for log in predecessors if log.state != "CLOSED"]
        self._successors: list[RangeChain] = []
        theirs = set(self._flushed_before())
        self._unsealed: list[Segment] = [
            segment for segment in segments if segment.state != "SEALED" and segment not in theirs
        ]
        self.flush_ms = 0.0
        """The exponentially smoothed flush duration."""
        self._flush_began_ms = 0.0
        self._slow_flushes = 0
        self._state: State = "OPEN"
        self._failure: KafkaError | None = None
        self._on_written: list[Outcome] = []
        self._written_ends: dict[PartitionLog, int] = {}
        """For each partition, the end offset that becomes the high watermark after the next flush (single broker
        only).
        """
        self._round: FlushRound | None = None
        self._flusher = GroupFlusher(scheduler, self, config.flush_linger_ms)
        self._flusher.lingering_bytes = LINGERING_BYTES
        self._roller = Roller(disk, scheduler, self, hooks.publish)
        self._checkpointer = checkpoint.Checkpointer(disk, identity.directory)
        self._checkpointer.follow(self._active)
        self._roll_at = HEADER_BLOCK_BYTES + config.segment_bytes
        for log in self._predecessors:
            log._successors.append(self)

    @property
    def unsealed(self) -> Sequence[Segment]:
        """The segments that this log flushes: the active one and those being sealed."""
        return self._unsealed

    def _flushed_before(self) -> Iterator[Segment]:
        """Yield the segments that predecessors flush. Recurses, because splits and merges can follow each other
        quickly.
        """
        for log in self._predecessors:
            yield from log._unsealed
            yield from log._flushed_before()

    # Properties.

    @property
    def state(self) -> State:
        return self._state

    @property
    def directory(self) -> str:
        return self.identity.directory

    @property
    def term(self) -> int:
        return self.identity.term

    @property
    def failure(self) -> KafkaError | None:
        """The error that failed the log, or None."""
        return self._failure

    @property
    def active(self) -> Segment:
        return self._active

    @property
    def segments(self) -> tuple[Segment, ...]:
        """The segments in log order, ending with the active one."""
        return tuple(self._segments)

    # Implemented by subclasses.

    @property
    @abstractmethod
    def has_queued(self) -> bool:
        """Whether any appended batch has not been written yet."""

    @abstractmethod
    def write_queued(self) -> None:
        """Write the queued batches, and block until no write is left in a thread. An error fails the log.

        This must precede the switch to another segment, which must never have entries while its parent lacks some.
        """

    @abstractmethod
    def when_all_durable(self, callback: Outcome) -> None:
        """Call back when everything written so far is durable, or with the error that prevents it."""

    @abstractmethod
    def roll_ended(self) -> None: ...

    @abstractmethod
    def _drop_queued(self, error: KafkaError) -> None:
        """Discard the queued batches, because the log is stopping."""

    # Only for a log that calls `Roller.start`. A replica does not: it rolls when it writes a roll entry.

    def create_child(self) -> Segment:
        raise NotImplementedError

    def switch_to(self, child: Segment) -> bytes:
        raise NotImplementedError

    def retry_roll_later(self) -> None:
        raise NotImplementedError

    # Writes that a slow device has moved to a thread.

    @property
    def is_behind(self) -> bool:
        """Whether written entries have yet to reach the page cache. Only the active segment can have any."""
        return self._state == "OPEN" and self._active.file().is_behind

    def when_caught_up(self, callbacks: list[Outcome]) -> None:
        """Call back when the entries written so far are in the page cache. Requires `is_behind`."""

        def written(error: OSError | None) -> None:
            if error is not None:
                self.fail(error)
            notify_all_callbacks(self._scheduler, callbacks, None if error is None else self._refusal())

        self._active.file().when_written(written)

    # Flushing.

    def start_round(self) -> None:
        """Flush all files with unflushed bytes in parallel. Called by the `GroupFlusher`."""
        if self._checkpoint_is_due() and not self.has_queued:
            self._checkpointer.capture(self._active, self._partitions)
        ends, self._written_ends = self._written_ends, {}
        self._flush_began_ms = self._scheduler.monotonic_ms()
        self._round = FlushRound(self._unsealed, ends, self._flushed)
        self._round.start(self._disk, [log.when_all_durable for log in self._predecessors])

    def _checkpoint_is_due(self) -> bool:
        grown = self._active.end - self._checkpointer.position
        entries = self._active.entries - self._checkpointer.entries
        many = entries >= self.config.checkpoint_entries and entries >= self._active.runs >> 3
        return (
            (grown >= self.config.checkpoint_bytes or many)
            and self._checkpointer.state == "IDLE"
            and self._state == "OPEN"
        )

    def _flushed(self, error: OSError | None) -> None:
        round_, self._round = self._round, None
        assert round_ is not None
        if error is not None:
            self.fail(error)
            return
        self._predecessors = []
        self._note_flush(self._scheduler.monotonic_ms() - self._flush_began_ms)
        callbacks = self._flusher.round_done()
        if self._checkpointer.state != "IDLE":
            self._write_checkpoint()
        self._roller.proceed()
        self._flusher.proceed()
        try:
            self._notify_progress(round_.ends)
        finally:
            notify_all_callbacks(self._scheduler, callbacks, None)

    def _note_flush(self, took_ms: float) -> None:
        self.flush_ms += (took_ms - self.flush_ms) / 8
        self._slow_flushes = 0 if took_ms <= QUICK_FLUSH_MS else self._slow_flushes + 1
        self._flusher.lingering_bytes = LINGERING_BYTES if self._slow_flushes < SLOW_FLUSHES else math.inf

    def _write_checkpoint(self) -> None:
        """Write the captured checkpoint, if any, after a flush."""
        self._checkpointer.flushed()

    def _transactions_at_end(self) -> checkpoint.Transactions | None:
        """Return the state of transactions after all written entries, for a checkpoint."""
        return None

    def _may_checkpoint(self) -> bool:
        """Return whether a checkpoint is allowed, meaning that no written entry can still be truncated."""
        return True

    def _notify_progress(self, ends: dict[PartitionLog, int]) -> None:
        if ends and self._hooks.on_progress is not None:
            self._hooks.on_progress([log.partition for log in ends])

    def reconfigure(self, config: LogConfig) -> None:
        """Apply new limits to subsequent appends and rolls."""
        self.config = config
        self._roll_at = HEADER_BLOCK_BYTES + config.segment_bytes

    # Sealing.

    def _mark_full(self) -> bytes:
        """Mark the active segment as FULL and return an encoded snapshot of the producer states."""
        parent = self._active
        parent.change_state("FULL")
        for log in self._partitions:
            # The footer records every partition's end offset, even if it wrote nothing to this segment.
            if log.end_offset:
                parent.index_of(log.partition, log.end_offset)
        self.expire_producers()
        packed: bytes = msgpack.packb(checkpoint.producers_snapshot(self._partitions))
        return packed

    def segment_sealed(self, segment: Segment) -> None:
        self._unsealed.remove(segment)
        if self._hooks.on_sealed is not None:
            self._hooks.on_sealed(segment.segment_id, segment.end_offsets())

    # Compaction and retention.

    def replace_segments(self, olds: Sequence[Segment], new: Segment) -> None:
        """Replace consecutive sealed segments with their compacted file. The caller closes the old ones."""
        self._segments[self._segments.index(olds[-1])] = new
        for old in olds[:-1]:
            self._segments.remove(old)
        for log in self._partitions:
            log.replace_segments(olds, new)

    def drop_segment(self, segment: Segment) -> None:
        """Remove a sealed segment that lies below the log starts. The caller closes it."""
        self._segments.remove(segment)
        for log in self._partitions:
            log.drop_segment(segment)

    def expire_producers(self) -> int:
        """Remove producers idle for `producer_ttl_ms` and return their number. Also runs at every roll."""
        now_ms = self._scheduler.now_ms()
        return sum(log.producers.expire(now_ms, self.config.producer_ttl_ms) for log in self._partitions)

    # Failure and shutdown.

    def _change_state(self, state: State) -> None:
        if state not in TRANSITIONS[self._state]:
            raise ValueError(f"a range log that is {self._state} cannot become {state}")
        self._state = state

    def _is_running(self) -> bool:
        return self._state == "OPEN" or self._state == "RETIRED"

    def check_readable(self) -> None:
        if self._state == "CLOSED" or self._state == "DELETED":
            raise self._refusal()

    def _refusal(self) -> KafkaError:
        if self._failure is not None:
            return self._failure
        return KafkaError(
            ErrorCode.kafka_storage_error, f"the log in {self.directory} is {self._state.lower()}"
        )

    def _stop(self, failure: KafkaError | None) -> list[Outcome]:
        if self._round is not None:
            self._round.abandon()
        self._roller.stop()
        self._checkpointer.stop()
        callbacks, self._on_written = self._on_written, []
        self._drop_queued(self._refusal())
        return callbacks + self._flusher.stop(failure)

    def fail(self, error: OSError) -> None:
        """Fail the log permanently after a write or flush error.

        The data may be lost, and a repeated flush could falsely report success.
        """
        if not self._is_running():
            return
        self._failure = KafkaError(
            ErrorCode.kafka_storage_error, f"the log in {self.directory} failed: {error}"
        )
        self._failure.__cause__ = error
        self._change_state("FAILED")
        if self._hooks.disk_guard is not None:
            self._hooks.disk_guard.note_error(error)
        callbacks = self._stop(self._failure)
        if self._hooks.on_failed is not None:
            self._hooks.on_failed(self._failure)
        for successor in self._successors:
            successor.fail(error)
        notify_all_callbacks(self._scheduler, callbacks, self._failure)

    def close(self) -> None:
        """Write and flush synchronously, notify the waiters and close the files.

        Raises:
            OSError: A write or flush failed. The files are closed regardless.
        """
        if self._state == "CLOSED" or self._state == "DELETED":
            return
        failure: OSError | None = None
        if self._is_running():
            try:
                self.write_queued()
                if self._is_running():
                    self._flush_now()
            except OSError as error:
                self.fail(error)
                failure = error
        if self._is_running():
            self._close_cleanly()
        else:
            self._change_state("CLOSED")
            if failure is None and self._failure is not None and isinstance(self._failure.__cause__, OSError):
                failure = self._failure.__cause__
        for segment in self._segments:
            segment.close()
        if failure is not None:
            raise failure

    def _flush_now(self) -> None:
        for segment in self._unsealed:
            if segment.durable_end < segment.end:
                segment.file().flush()
        if not all(segment.durable_end for segment in self._unsealed):
            self._disk.flush_dir(
                self.directory
            )  # The name of a new segment becomes durable with its first bytes.
        for segment in self._unsealed:
            segment.durable_end = segment.end

    def _wants_close_checkpoint(self) -> bool:
        unchecked = self._active.end - self._checkpointer.position
        return self._state == "OPEN" and unchecked >= self.config.close_checkpoint_bytes

    def _close_cleanly(self) -> None:
        ends = {**(self._round.ends if self._round is not None else {}), **self._written_ends}
        for log, end_offset in ends.items():
            log.high_watermark = end_offset
        if self._wants_close_checkpoint() and self._may_checkpoint():
            packed = checkpoint.capture(self._active, self._partitions, self._transactions_at_end())
            with contextlib.suppress(OSError):
                checkpoint.write_now(self._disk, self.directory, self._active, packed)
        self._change_state("CLOSED")
        closed = KafkaError(ErrorCode.kafka_storage_error, f"the log in {self.directory} is closed")
        callbacks = self._stop(closed)
        self._notify_progress(ends)
        notify_all_callbacks(self._scheduler, callbacks, None)

    def delete(self) -> None:
        """Remove the range's directory, including the files of other ranges in it, because the topic is deleted.

        Waiters get UNKNOWN_TOPIC_OR_PARTITION. Raises OSError if a file cannot be removed.
        """
        if self._state == "DELETED":
            return
        was = self._state
        self._change_state("DELETED")
        gone = KafkaError(ErrorCode.unknown_topic_or_partition, "the topic is being deleted")
        callbacks = self._stop(gone) if was in ("OPEN", "RETIRED") else []
        for segment in self._segments:
            segment.close()
        delete_files(self._disk, self.directory)
        notify_all_callbacks(self._scheduler, callbacks, gone)
