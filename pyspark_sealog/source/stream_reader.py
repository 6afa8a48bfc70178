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
from pyspark_sealog.source.cuts import Cut
from pyspark_sealog.source.logs import Log, open_log
from pyspark_sealog.source.offsets import (
    START_PREFIX,
    JsonOffsets,
    Offsets,
)
from pyspark_sealog.source.options import SourceOptions
from pyspark_sealog.source.planning import find_partitions, resolve, take_snapshot
from pyspark_sealog.source.task import plan_tasks, read_partition
from wire.client.metadata import EARLIEST, LATEST

_INITIAL: Final[JsonOffsets] = {"$initial": {}}
_ERROR_PREFIX: Final = "$error:"
"""Marks the entry of an offset that says why the query's start could not be resolved."""
_PARTIAL: Final = "$partial"
"""Marks an offset at which `maxOffsetsPerTrigger` has ended a batch before its snapshot."""
_OPEN_TRANSACTION_POLL_S: Final = 1.0
"""A transaction can end without moving any offset. While one is open, only a new snapshot shows whether it has."""


class StreamReader(DataSourceStreamReader):
    """Reads micro-batches. An offset holds each partition's next offset to read: {"topic": {"0": 12}}.

    With `wholeTransactions` it also lists the transactions that were skipped below those offsets; see `Cut`.

    Spark does not store the initial offset. It calls `initialOffset` again whenever it needs it, also after a restart,
    and `latest` would resolve differently each time. `initialOffset` therefore returns a constant, and the first
    batch's end offset, which Spark does store, also carries the start offsets that are not 0 (`START_PREFIX`).
    """

    def __init__(self, options: SourceOptions, builder: BatchBuilder) -> None:
        self._options = options
        self._builder = builder
        self._final: Cut | None = None
        """Where the query ends under `Trigger.AvailableNow`."""
        self._last_batch_at = time.monotonic()
        self._snapshot: Cut | None = None
        self._snapshot_at = 0.0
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

    def _start(self) -> Cut:
        parts = find_partitions(self._log(), self._options, must_exist=True)
        if self._options.starting.offset == LATEST:
            return self._latest()
        return Cut(resolve(self._log(), self._options, parts, self._options.starting, "starting"))

    def _first_offset(self, begin: Cut, *, limited: bool) -> JsonOffsets:
        """Return the end of the query's first batch. `limited` applies the options that bound a batch's size."""
        if self._final is not None:
            self._final = self._latest()  # Otherwise `latest` could lie after the final offsets.
        nonzero = begin.up_to({part: offset for part, offset in begin.ends.items() if offset})
        return self._next_offset(begin.to_json(), limited=limited) | nonzero.to_json(START_PREFIX)

    def _next_offset(self, start: JsonOffsets, *, limited: bool) -> JsonOffsets:
        """Return the end of the batch that follows the one that ended at `start`."""
        options, begin = self._options, self._parse(start)
        first, limit = begin.ends, options.max_offsets_per_trigger if limited else 0
        may_wait = (
            limited and options.min_offsets_per_trigger and self._final is None and _PARTIAL not in start
        )
        if may_wait or limit:
            ends = self._final.ends if self._final else self._end_offsets()
            first = first | self._log().list_offsets({part: EARLIEST for part in ends if part not in first})
            if may_wait and self._should_wait(first, ends):
                return start
        self._last_batch_at = time.monotonic()
        # A query that is behind finishes its snapshot first. If it took a new one for each batch, it might reach none.
        target = self._final or (self._snapshot if _PARTIAL in start else None) or self._latest()
        end = target.step_from(first, limit)
        if end == begin:
            return start  # Spark starts a batch whenever the JSON changes.
        return end.to_json() | ({_PARTIAL: {}} if options.whole_transactions and end != target else {})

    def _parse(self, offset: JsonOffsets, prefix: str = "") -> Cut:
        cut = Cut.from_json(offset, prefix)
        if cut.excluded and not self._options.whole_transactions:
            raise OptionError(
                "the checkpoint has skipped open transactions, which only wholeTransactions=true reads later; "
                "keep that option"
            )
        return cut

    def _latest(self) -> Cut:
        """Return what the topics hold now. A snapshot is taken only if they may have changed since the last one."""
        ends, known = self._end_offsets(), self._snapshot
        if not self._options.whole_transactions:
            return Cut(ends)
        is_due = time.monotonic() - self._snapshot_at >= _OPEN_TRANSACTION_POLL_S
        if known is None or known.ends != ends or (known.excluded and is_due):
            known = self._snapshot = take_snapshot(self._log(), self._options, ends)
            self._snapshot_at = time.monotonic()
        return known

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
        stop, begin = self._parse(end), self._parse(start)
        if start == _INITIAL:
            begin = self._parse(end, START_PREFIX)
            begin = Cut(dict.fromkeys(stop.ends, 0) | begin.ends, begin.excluded)
        return plan_tasks(self._log(), self._options, begin, stop)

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
            self._previous = self._first_offset(self._start(), limited=False)
        except (OptionError, UnknownTopicError) as error:
            # A query that resumes needs no start, and its options may describe partitions that have changed since.
            self._previous = self._latest().to_json() | {f"{_ERROR_PREFIX}{error}": {}}
        return self._previous
