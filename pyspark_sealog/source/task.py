"""The executor side of the source: one task reads one offset range and yields Arrow batches.

A task yields every record of its range that the isolation level or its `Selection` allows, once and in offset order,
or it raises.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from dataclasses import replace

import pyarrow as pa
from pyspark.sql.datasource import InputPartition

from pyspark_sealog.client.cluster import Cluster
from pyspark_sealog.client.decode import Batch, Records, decode, split_batches
from pyspark_sealog.client.frames import FETCH_VERSION, decode_fetch_response
from pyspark_sealog.client.partitions import OffsetRange
from pyspark_sealog.client.settings import READ_COMMITTED, READ_UNCOMMITTED
from pyspark_sealog.errors import SealogError, UnknownTopicError
from pyspark_sealog.source.columns import BatchBuilder
from pyspark_sealog.source.cuts import Cut, Selection, late_ranges, selection
from pyspark_sealog.source.logs import Log, Uploaded, find_uploaded, open_log
from pyspark_sealog.source.offsets import split_ranges
from pyspark_sealog.source.options import SourceOptions
from pyspark_sealog.source.planning import readable_ranges, report_data_loss
from pyspark_sealog.worker_memory import tune_worker_memory
from wire.apis import ApiKey
from wire.client import Connection
from wire.client.metadata import EARLIEST, LATEST, TopicPartition
from wire.errors import ErrorCode, KafkaError


class RangePartition(InputPartition):
    """The input of one task.

    Args:
        range_: The offsets to read, or None if the query has no input.
        uploaded: Set if the range starts with records that are in the object store.
        selected: Set if the query reads whole transactions.
        from_log_start: The query starts at `earliest`, so records deleted before the task starts are not data loss.
        to_log_end: Read to the partition's end as of the task's start, instead of `range_.end`.
    """

    def __init__(
        self,
        range_: OffsetRange | None,
        uploaded: Uploaded | None = None,
        selected: Selection | None = None,
        *,
        from_log_start: bool = False,
        to_log_end: bool = False,
    ) -> None:
        super().__init__(range_)
        self.range = range_
        self.uploaded = uploaded
        self.selected = selected
        self.from_log_start = from_log_start
        self.to_log_end = to_log_end


def plan_tasks(log: Log, options: SourceOptions, before: Cut, after: Cut) -> list[RangePartition]:
    """Return the tasks that read what `after` has and `before` lacks.

    A partition that `before` lacks is read from its log start, wherever that is when the task runs.

    Raises:
        DataLossError: Records or partitions are gone, and `failOnDataLoss` is true.
    """
    ranges = readable_ranges(log, options, before.ends, after.ends)
    if late := late_ranges(before, after):
        starts, ends = {one.part: one.start for one in late}, {one.part: one.end for one in late}
        ranges = readable_ranges(log, options, starts, ends) + ranges
    pieces = split_ranges(ranges, options.min_partitions, options.max_records_per_partition)
    uploaded = find_uploaded(log, options, pieces)
    return [
        RangePartition(
            piece,
            uploaded.get(piece),
            selection(before, after, piece) if options.whole_transactions else None,
            from_log_start=options.whole_transactions and piece.part not in before.ends,
        )
        for piece in pieces
    ]


def read_partition(
    options: SourceOptions, builder: BatchBuilder, partition: InputPartition
) -> Generator[pa.RecordBatch, None, None]:
    """Read a `RangePartition`.

    Raises:
        DataLossError: Records were deleted before the task read them, and `failOnDataLoss` is true.
        SealogError: Retries timed out, an object in the store is damaged, or a record cannot be decoded.
        KafkaError: The broker refused a request, or a batch is corrupt.
    """
    tune_worker_memory()
    assert isinstance(partition, RangePartition)
    if partition.range is None:
        return
    with closing(open_log(options)) as log:
        reader = _RangeReader(log, options, partition, with_headers=builder.needs_headers)
        try:
            for records in reader.read(reader.resolve(partition)):
                yield from builder.build(partition.range.part, records)
        except UnknownTopicError as error:
            report_data_loss(options, str(error))


class _RangeReader:
    """Reads a range from the object store as far as that has it, and the rest from the partition's leader."""

    def __init__(
        self, log: Log, options: SourceOptions, partition: RangePartition, *, with_headers: bool
    ) -> None:
        self._log = log
        self._options = options
        self._uploaded = partition.uploaded
        self._selected = partition.selected
        self._with_headers = with_headers

    def resolve(self, partition: RangePartition) -> OffsetRange:
        """Return the partition's range with its open ends set to the log's current offsets."""
        wanted = partition.range
        assert wanted is not None
        if partition.from_log_start:
            start = max(wanted.start, self._offset(wanted.part, EARLIEST))
        else:
            start = wanted.start
        end = max(wanted.end, self._offset(wanted.part, LATEST)) if partition.to_log_end else wanted.end
        return OffsetRange(wanted.part, min(start, end), end)

    def _offset(self, part: TopicPartition, sentinel: int) -> int:
        return self._log.list_offsets({part: sentinel})[part]

    def read(self, wanted: OffsetRange) -> Iterator[Records]:
        position = yield from self._read_history(wanted)
        if isinstance(self._log, Cluster):
            for isolation_level, end in self._stretches(wanted.end):
                fetcher = _Fetcher(self._log, isolation_level, self._decode)
                position = yield from fetcher.read(OffsetRange(wanted.part, position, max(position, end)))
                if position < end:
                    break
        if position < wanted.end:
            self._log.close()  # Discards what it has cached.
            yield from self._recover_out_of_range(replace(wanted, start=position))

    def _stretches(self, end: int) -> list[tuple[int, int]]:
        """Return the isolation levels to fetch with, each with the offset up to which it applies."""
        if self._selected is None:
            return [(self._options.client.isolation_level, end)]
        return [(READ_COMMITTED, min(self._selected.stable, end)), (READ_UNCOMMITTED, end)]

    def _decode(self, batches: list[Batch], first: int, stop: int) -> Iterator[Records]:
        if self._selected is not None:
            batches = [batch for batch in batches if self._selected.includes(batch.header)]
        return decode(batches, first, stop, with_headers=self._with_headers)

    def _read_history(self, wanted: OffsetRange) -> Generator[Records, None, int]:
        """Yield the records that the object store has, and return the offset that follows them."""
        position = wanted.start
        # The store learns of DeleteRecords later than the brokers do.
        if self._uploaded is None or not len(wanted) or position < self._offset(wanted.part, EARLIEST):
            return position
        from pyspark_sealog.source.bucket import Bucket

        assert self._options.bucket is not None
        committed = self._selected is not None or self._options.client.isolation_level == READ_COMMITTED
        directory, end = self._uploaded
        history = wanted if end is None else replace(wanted, end=max(position, min(wanted.end, end)))
        for chunk in Bucket(self._options.bucket).read(directory, history, committed=committed):
            yield from self._decode(chunk.batches, chunk.start, chunk.end)
            position = chunk.end
        return position

    def _recover_out_of_range(self, remaining: OffsetRange) -> Iterator[Records]:
        part, position = remaining.part, remaining.start
        log_start = self._offset(part, EARLIEST)
        if position >= log_start:
            report_data_loss(
                self._options, f"{part} ends before offset {position}; it may have been recreated"
            )
            return
        report_data_loss(self._options, f"{part}: offsets {position} to {log_start - 1} were deleted")
        yield from self.read(replace(remaining, start=min(log_start, remaining.end)))


class _Fetcher:
    """Fetches a range from the partition's leader."""

    def __init__(
        self,
        cluster: Cluster,
        isolation_level: int,
        decode_: Callable[[list[Batch], int, int], Iterator[Records]],
    ) -> None:
        self._cluster = cluster
        self._isolation_level = isolation_level
        self._decode = decode_
        self._prefetched: tuple[Connection, int] | None = None
        """The connection and correlation id of a Fetch for the next position."""

    def read(self, wanted: OffsetRange) -> Generator[Records, None, int]:
        """Yield the records, and return the next offset. That lies within the range if it was out of range."""
        settings, part, position = self._cluster.settings, wanted.part, wanted.start
        progress_at = time.monotonic()
        while position < wanted.end:
            try:
                data = self._receive(part, position)
            except KafkaError as error:
                if error.code is not ErrorCode.offset_out_of_range:
                    raise
                break
            batches = split_batches(data, check_crcs=settings.check_crcs)
            if not batches or batches[-1].header.last_offset < position:
                if time.monotonic() - progress_at > settings.api_timeout_s:
                    raise SealogError(
                        f"{part}: the broker returned no data for offset {position} within "
                        f"{settings.api_timeout_s:g} s (kafka.default.api.timeout.ms)"
                    )
                continue
            first, position = position, batches[-1].header.last_offset + 1
            if position < wanted.end:
                # The broker works on the next request while this task decodes.
                self._prefetched = self._cluster.try_once(self._send(part, position))
            yield from self._decode(batches, first, wanted.end)
            progress_at = time.monotonic()
        return min(position, wanted.end)

    def _receive(self, part: TopicPartition, position: int) -> memoryview:
        async def exchange() -> memoryview:
            (connection, correlation_id), self._prefetched = (
                self._prefetched or await self._send(part, position),
                None,
            )
            result = decode_fetch_response(connection.receive_frame(correlation_id))
            if result.error is not ErrorCode.none:
                raise KafkaError(result.error, f"reading {part}")
            return result.records

        return self._cluster.retry(f"reading {part}", exchange)

    async def _send(self, part: TopicPartition, position: int) -> tuple[Connection, int]:
        settings = self._cluster.settings
        entry = {
            "partition": part.partition,
            "fetch_offset": position,
            "partition_max_bytes": settings.fetch_bytes,
        }
        connection = self._cluster.transport.connection(await self._cluster.client.leader(part))
        return connection, connection.send(
            ApiKey.FETCH,
            FETCH_VERSION,
            replica_id=-1,
            max_wait=settings.fetch_max_wait_ms,
            min_bytes=1,
            max_bytes=settings.fetch_bytes,
            isolation_level=self._isolation_level,
            topics=[{"topic": part.topic, "partitions": [entry]}],
        )
