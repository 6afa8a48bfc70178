"""The reader of streaming queries. All methods except `read` run on the driver."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import Any, Final

import pyarrow as pa
from pyspark.sql.datasource import DataSourceStreamReader, InputPartition
from pyspark.sql.streaming.datasource import (
    ReadAllAvailable,
    ReadLimit,
    ReadMaxRows,
    ReadMinRows,
    SupportsTriggerAvailableNow,
)

from pyspark_sealog.client.partitions import EARLIEST, LATEST
from pyspark_sealog.source.columns import BatchBuilder
from pyspark_sealog.source.logs import Log, find_uploaded, open_log
from pyspark_sealog.source.offsets import (
    START_PREFIX,
    JsonOffsets,
    Offsets,
    from_json,
    rate_limited,
    split_ranges,
    to_json,
)
from pyspark_sealog.source.options import SourceOptions
from pyspark_sealog.source.planning import find_partitions, readable_ranges, resolve
from pyspark_sealog.source.task import RangePartition, read_partition

_INITIAL: Final[JsonOffsets] = {"$initial": {}}


class StreamReader(DataSourceStreamReader, SupportsTriggerAvailableNow):
    """Reads micro-batches. An offset holds each partition's next offset to read: {"topic": {"0": 12}}.

    Spark does not store the initial offset. It calls `initialOffset` again whenever it needs it, also after a restart,
    and `latest` would resolve differently each time. `initialOffset` therefore returns a constant, and the first
    batch's end offset, which Spark does store, also carries the start offsets that are not 0 (`START_PREFIX`).
    """

    def __init__(self, options: SourceOptions, builder: BatchBuilder) -> None:
        self._options = options
        self._builder = builder
        self._final_offsets: Offsets | None = None
        """Where the query ends under `Trigger.AvailableNow`."""
        self._last_batch_at = time.monotonic()
        self._client: Log | None = None
        """Stays open, because Spark polls `latestOffset` many times per second."""

    def __getstate__(self) -> dict[str, Any]:
        return self.__dict__ | {"_client": None}

    def _log(self) -> Log:
        if self._client is None:
            self._client = open_log(self._options)
        return self._client

    def stop(self) -> None:
        if self._client is not None:
            self._client.close()

    def initialOffset(self) -> JsonOffsets:
        return _INITIAL

    def getDefaultReadLimit(self) -> ReadLimit:
        if self._options.max_offsets_per_trigger:
            return ReadMaxRows(self._options.max_offsets_per_trigger)
        if self._options.min_offsets_per_trigger:
            return ReadMinRows(self._options.min_offsets_per_trigger)
        return ReadAllAvailable()

    def prepareForTriggerAvailableNow(self) -> None:
        self._final_offsets = self._end_offsets()

    def latestOffset(self, start: dict[str, Any], limit: ReadLimit) -> JsonOffsets:
        if start != _INITIAL:
            begin = from_json(start)
            end = self._batch_end(begin, limit)
            # Spark starts a batch whenever the JSON changes, so keep it as it is while there is nothing to read.
            return start if end == begin else to_json(end)
        options, log = self._options, self._log()
        parts = find_partitions(log, options, must_exist=True)
        begin = resolve(log, options, parts, options.starting, "starting")
        if self._final_offsets is not None:
            self.prepareForTriggerAvailableNow()  # Otherwise `latest` could lie after the final offsets.
        nonzero = {part: offset for part, offset in begin.items() if offset}
        return to_json(self._batch_end(begin, limit)) | to_json(nonzero, START_PREFIX)

    def _batch_end(self, begin: Offsets, limit: ReadLimit) -> Offsets:
        end = self._end_offsets() if self._final_offsets is None else self._final_offsets
        if not isinstance(limit, ReadAllAvailable):
            new_parts = [part for part in end if part not in begin]
            first = begin | self._log().list_offsets(dict.fromkeys(new_parts, EARLIEST))
            if self._final_offsets is None and self._should_wait(first, end):
                return begin
            if isinstance(limit, ReadMaxRows):
                end = rate_limited(first, end, limit.max_rows)
        self._last_batch_at = time.monotonic()
        return end

    def _should_wait(self, begin: Offsets, end: Offsets) -> bool:
        """Return whether the lag is below `minOffsetsPerTrigger` and `maxTriggerDelay` has not passed yet."""
        lag = sum(max(end[part] - begin[part], 0) for part in end)
        overdue = time.monotonic() - self._last_batch_at > self._options.max_trigger_delay_s
        return lag < self._options.min_offsets_per_trigger and not overdue

    def _end_offsets(self) -> Offsets:
        # A deleted topic is left out here. `partitions` then reports it as `failOnDataLoss` asks.
        parts = find_partitions(self._log(), self._options, must_exist=False)
        return self._log().list_offsets(dict.fromkeys(parts, LATEST))

    def reportLatestOffset(self) -> JsonOffsets | None:
        """Return the topics' end offsets, which Spark shows as `latestOffset` in the query's progress."""
        return to_json(self._end_offsets())

    def partitions(self, start: dict[str, Any], end: dict[str, Any]) -> Sequence[InputPartition]:
        stop = from_json(end)
        begin = (
            dict.fromkeys(stop, 0) | from_json(end, START_PREFIX) if start == _INITIAL else from_json(start)
        )
        ranges = readable_ranges(self._log(), self._options, begin, stop)
        pieces = split_ranges(ranges, self._options.min_partitions, self._options.max_records_per_partition)
        uploaded = find_uploaded(self._log(), self._options, pieces)
        return [RangePartition(piece, uploaded.get(piece)) for piece in pieces]

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        return read_partition(self._options, self._builder, partition)
