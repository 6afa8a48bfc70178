"""The reader of streaming queries. All methods except `read` run on the driver.

`StreamReader` plans the batches. Its two subclasses differ only in how they learn where a batch starts:
`AdmissionControlledReader` is told by Spark, and `RememberingReader` serves PySpark 4.1, which does not tell.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import Any, Final

import pyarrow as pa
from pyspark.sql.datasource import DataSourceStreamReader, InputPartition

from pyspark_sealog.errors import OptionError, UnknownTopicError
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
from wire.client.metadata import EARLIEST, LATEST

_INITIAL: Final[JsonOffsets] = {"$initial": {}}
_ERROR_PREFIX: Final = "$error:"
"""Marks the entry of an offset that says why the query's start could not be resolved."""


class StreamReader(DataSourceStreamReader):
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

    def _starting_offsets(self) -> Offsets:
        parts = find_partitions(self._log(), self._options, must_exist=True)
        return resolve(self._log(), self._options, parts, self._options.starting, "starting")

    def _first_offset(self, begin: Offsets, *, limited: bool) -> JsonOffsets:
        """Return the end of the query's first batch. `limited` applies the options that bound a batch's size."""
        if self._final_offsets is not None:
            self._final_offsets = self._end_offsets()  # Otherwise `latest` could lie after the final offsets.
        nonzero = {part: offset for part, offset in begin.items() if offset}
        return to_json(self._batch_end(begin, limited)) | to_json(nonzero, START_PREFIX)

    def _next_offset(self, start: JsonOffsets, *, limited: bool) -> JsonOffsets:
        """Return the end of the batch that follows the one that ended at `start`."""
        begin = from_json(start)
        end = self._batch_end(begin, limited)
        # Spark starts a batch whenever the JSON changes, so keep it as it is while there is nothing to read.
        return start if end == begin else to_json(end)

    def _batch_end(self, begin: Offsets, limited: bool) -> Offsets:
        options = self._options
        end = self._end_offsets() if self._final_offsets is None else self._final_offsets
        if limited and (options.min_offsets_per_trigger or options.max_offsets_per_trigger):
            new_parts = [part for part in end if part not in begin]
            first = begin | self._log().list_offsets(dict.fromkeys(new_parts, EARLIEST))
            if self._final_offsets is None and self._should_wait(first, end):
                return begin
            if options.max_offsets_per_trigger:
                end = rate_limited(first, end, options.max_offsets_per_trigger)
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

    def partitions(self, start: dict[str, Any], end: dict[str, Any]) -> Sequence[InputPartition]:
        for key in end:
            if start == _INITIAL and key.startswith(_ERROR_PREFIX):
                raise OptionError(
                    f"{key.removeprefix(_ERROR_PREFIX)}. The query has read nothing; "
                    "correct this and start it with a new checkpoint"
                )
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


class RememberingReader(StreamReader):
    """The reader for PySpark 4.1, whose `latestOffset` has no arguments. A batch starts where the previous one ended.

    The first call of a run cannot tell a new query from one that resumes from a checkpoint. It returns the topics' end
    offsets, which are valid for both, with the start of a new query. `partitions` then learns which of the two it is.

    Raises:
        OptionError: `maxOffsetsPerTrigger` is set. It could not bound the first batch, which holds the whole backlog.
    """

    def __init__(self, options: SourceOptions, builder: BatchBuilder) -> None:
        if options.max_offsets_per_trigger:
            raise OptionError(
                "option maxOffsetsPerTrigger needs PySpark 4.2 or newer, because 4.1 does not tell a Python source "
                "where a batch starts. Use maxRecordsPerPartition to bound the size of each task"
            )
        super().__init__(options, builder)
        self._previous: JsonOffsets | None = None

    def latestOffset(self) -> JsonOffsets:  # type: ignore[override]
        if self._previous is not None:
            self._previous = self._next_offset(self._previous, limited=True)
            return self._previous
        try:
            self._previous = self._first_offset(self._starting_offsets(), limited=False)
        except (OptionError, UnknownTopicError) as error:
            # A query that resumes needs no start, and its options may describe partitions that have changed since.
            self._previous = to_json(self._end_offsets()) | {f"{_ERROR_PREFIX}{error}": {}}
        return self._previous
