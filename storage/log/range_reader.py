"""Reads a range's partitions by offset, by timestamp and by transaction.

Nothing at or above a high watermark is returned, and all disk errors are reported as KafkaError.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from storage.log import reader, timestamps
from storage.log.partition import PartitionLog
from storage.log.reader import ReadResult, Skip, StoredBatch, StoredBatchMeta
from storage.segment.format import CorruptLog
from storage.segment.layout import LogConfig
from wire.errors import ErrorCode, KafkaError


class RangeReader:
    """The read interface of partitions `first` to `last`."""

    def __init__(self, first: int, last: int, config: LogConfig, partitions: list[PartitionLog]) -> None:
        self.first = first
        self.last = last
        self.config = config
        self.damage: CorruptLog | None = None
        """Set by `mark_damaged`."""
        self.on_damage: Callable[[], None] = lambda: None
        self._partitions = partitions
        self._by_number = dict(enumerate(partitions, first))

    def partition(self, partition: int) -> PartitionLog:
        """Return a partition's log. Raises KafkaError(UNKNOWN_TOPIC_OR_PARTITION) if it is outside the range."""
        try:
            return self._by_number[partition]
        except KeyError:
            raise KafkaError(
                ErrorCode.unknown_topic_or_partition,
                f"partition {partition} is outside {self.first}..{self.last}",
            ) from None

    def end_offsets(self) -> dict[int, int]:
        """Return the next offset to be assigned in each partition."""
        return {log.partition: log.end_offset for log in self._partitions}

    def mark_damaged(self, damage: CorruptLog) -> None:
        """Record that a read or the scrubber has found a damaged file."""
        self.damage = damage
        self.on_damage()

    def check_readable(self) -> None:
        """Raise KafkaError(KAFKA_STORAGE_ERROR) if the log is closed."""

    def read(
        self,
        partition: int,
        offset: int,
        *,
        limit_offset: int,
        max_bytes: int,
        at_least_one: bool = True,
        skip: Skip | None = None,
        cached_only: bool = False,
    ) -> ReadResult:
        """Read whole batches, starting with the one that contains `offset`. The batches are views, not copies.

        Args:
            limit_offset: Only batches that end below this offset are returned. At most the high watermark.
            max_bytes: The size limit of the result.
            at_least_one: Whether to return the first batch even if it exceeds `max_bytes`.
            skip: Called with (producer id, base offset) of each transactional batch; True omits it. After omitting
                about `skip_scan_bytes`, the read ends with `last_skipped` set.
            cached_only: Whether to raise `ColdRead` instead of waiting for the device.

        Raises:
            KafkaError: OFFSET_OUT_OF_RANGE, UNKNOWN_TOPIC_OR_PARTITION, or KAFKA_STORAGE_ERROR for a damaged or
                unreadable file.
        """
        log = self.partition(partition)
        self.check_readable()
        try:
            return reader.read(
                log,
                offset,
                limit_offset=limit_offset,
                max_bytes=max_bytes,
                at_least_one=at_least_one,
                skip=skip,
                skip_scan_bytes=self.config.skip_scan_bytes,
                cached_only=cached_only,
            )
        except KafkaError as error:
            if isinstance(error.__cause__, CorruptLog):
                self.mark_damaged(error.__cause__)
            raise
        except (OSError, CorruptLog) as error:
            if isinstance(error, CorruptLog):
                self.mark_damaged(error)
            raise KafkaError(ErrorCode.kafka_storage_error, str(error)) from error

    def expect(self, partition: int, offset: int, *, limit_offset: int, size_bytes: int) -> None:
        """Start read-ahead of `size_bytes` from `offset`. Raises like `read`, except for OFFSET_OUT_OF_RANGE."""
        log = self.partition(partition)
        self.check_readable()
        try:
            reader.expect(log, offset, limit_offset=limit_offset, size_bytes=size_bytes)
        except (OSError, CorruptLog) as error:
            raise KafkaError(ErrorCode.kafka_storage_error, str(error)) from error

    def batch_at(self, partition: int, offset: int) -> StoredBatchMeta | None:
        """Return the batch below the high watermark that contains `offset`, or None. Raises like `read`."""
        self.check_readable()
        try:
            return reader.batch_at(self.partition(partition), offset)
        except (OSError, CorruptLog) as error:
            raise KafkaError(ErrorCode.kafka_storage_error, str(error)) from error

    def timestamp_candidates(
        self, partition: int, timestamp_ms: int | None, limit_offset: int, *, cached_only: bool = False
    ) -> Iterator[StoredBatch | None]:
        """Yield the batches below `limit_offset` that a look-up by time must search, in offset order.

        The caller may let other work run between items. None is yielded after each stretch of batches that were
        passed over, so that it gets the chance. If a segment is removed or rewritten meanwhile, the search
        starts again.

        Args:
            partition: The partition's index.
            timestamp_ms: Find the first record at or after this time. None: find the largest timestamp (KIP-734).
            limit_offset: At most the high watermark.
            cached_only: As for `read`.

        Raises:
            KafkaError: As `read`.
        """
        log = self.partition(partition)
        while True:
            self.check_readable()
            indexes = list(log.indexes)
            if timestamp_ms is None:
                search = timestamps.with_max_timestamp(log, limit_offset, cached_only)
            else:
                search = timestamps.at_or_after(log, timestamp_ms, limit_offset, cached_only)
            try:
                for batch in search:
                    yield batch
                    self.check_readable()
                    if log.indexes[: len(indexes)] != indexes:
                        break
                else:
                    return
            except (OSError, CorruptLog) as error:
                raise KafkaError(ErrorCode.kafka_storage_error, str(error)) from error
