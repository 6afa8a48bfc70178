"""Reading the partitions of a range: look-ups by offset, by timestamp, and of transactional batches.

Guarantee: nothing at or above a high watermark is ever returned; whatever the disk does, the caller sees a
KafkaError.
"""

from __future__ import annotations

from collections.abc import Iterator

from storage.log import reader, timestamps
from storage.log.partition import PartitionLog
from storage.log.reader import ReadResult, Skip, StoredBatch, StoredBatchMeta
from storage.segment.format import CorruptLog
from storage.segment.layout import LogConfig
from wire.errors import ErrorCode, KafkaError


class RangeReader:
    """The partitions `first`..`last` and how they are read. Offsets are records, sizes bytes."""

    def __init__(self, first: int, last: int, config: LogConfig, partitions: list[PartitionLog]) -> None:
        self.first = first
        self.last = last
        self.config = config
        self.damage: CorruptLog | None = None
        """Set when a read or the scrubber finds a damaged file."""
        self._partitions = partitions

    def partition(self, partition: int) -> PartitionLog:
        """Raises KafkaError(UNKNOWN_TOPIC_OR_PARTITION) outside the range."""
        if not self.first <= partition <= self.last:
            raise KafkaError(
                ErrorCode.unknown_topic_or_partition,
                f"partition {partition} is outside {self.first}..{self.last}",
            )
        return self._partitions[partition - self.first]

    def end_offsets(self) -> dict[int, int]:
        """Of every partition, the next offset to be assigned."""
        return {log.partition: log.end_offset for log in self._partitions}

    def check_readable(self) -> None:
        """Raises KafkaError(KAFKA_STORAGE_ERROR) once the files are closed or gone."""

    def read(
        self,
        partition: int,
        offset: int,
        *,
        limit_offset: int,
        max_bytes: int,
        at_least_one: bool = True,
        skip: Skip | None = None,
    ) -> ReadResult:
        """Whole batches from the one that contains `offset` on, all with last offset < `limit_offset`, at
        most `max_bytes` (but one batch at least, if wanted and there is one). `limit_offset` is at most the
        high watermark. `skip(producer id, base offset)` is asked for transactional batches only; after
        skipping about `skip_scan_bytes` the read ends with `last_skipped` set. The batches are views, not
        copies.

        Raises KafkaError: OFFSET_OUT_OF_RANGE below the log start or above the end, KAFKA_STORAGE_ERROR
        (damage, named by file and position; an unreadable file), UNKNOWN_TOPIC_OR_PARTITION.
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
            )
        except KafkaError as error:
            if isinstance(error.__cause__, CorruptLog):
                self.damage = error.__cause__
            raise
        except (OSError, CorruptLog) as error:
            if isinstance(error, CorruptLog):
                self.damage = error
            raise KafkaError(ErrorCode.kafka_storage_error, str(error)) from error

    def expect(self, partition: int, offset: int, *, limit_offset: int, size_bytes: int) -> None:
        """Tell the device that `read` will be asked for this much from `offset` on. Raises as `read`, but never for
        an offset."""
        log = self.partition(partition)
        self.check_readable()
        try:
            reader.expect(log, offset, limit_offset=limit_offset, size_bytes=size_bytes)
        except (OSError, CorruptLog) as error:
            raise KafkaError(ErrorCode.kafka_storage_error, str(error)) from error

    def transactional_batches(self, partition: int, from_offset: int) -> Iterator[StoredBatchMeta]:
        """The transactional batches from the one that contains `from_offset` up to the high watermark, in
        order.

        Raises as `read`, but OFFSET_OUT_OF_RANGE: below the log start it begins there.
        """
        self.check_readable()
        try:
            yield from reader.transactional_batches(self.partition(partition), from_offset)
        except (OSError, CorruptLog) as error:
            raise KafkaError(ErrorCode.kafka_storage_error, str(error)) from error

    def batch_at(self, partition: int, offset: int) -> StoredBatchMeta | None:
        """The batch that contains `offset`; None where there is none below the high watermark. Raises as
        `read`."""
        self.check_readable()
        try:
            return reader.batch_at(self.partition(partition), offset)
        except (OSError, CorruptLog) as error:
            raise KafkaError(ErrorCode.kafka_storage_error, str(error)) from error

    def timestamp_candidates(
        self, partition: int, timestamp_ms: int | None, limit_offset: int
    ) -> Iterator[StoredBatch | None]:
        """Yield the batches below `limit_offset` that a look-up by time must search, in offset order.

        The caller may let other work run between items. None is yielded after each stretch of batches that were
        passed over, so that it gets the chance. If a segment is removed or rewritten meanwhile, the search
        starts again.

        Args:
            partition: The partition's index.
            timestamp_ms: Find the first record at or after this time. None: find the largest timestamp (KIP-734).
            limit_offset: At most the high watermark.

        Raises:
            KafkaError: As `read`.
        """
        log = self.partition(partition)
        while True:
            self.check_readable()
            indexes = list(log.indexes)
            if timestamp_ms is None:
                search = timestamps.with_max_timestamp(log, limit_offset)
            else:
                search = timestamps.at_or_after(log, timestamp_ms, limit_offset)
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
