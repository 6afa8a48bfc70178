"""The stream reader for PySpark 4.2 and newer. This module cannot be imported on 4.1."""

from __future__ import annotations

from typing import Any

from pyspark.sql.streaming.datasource import (
    ReadAllAvailable,
    ReadLimit,
    ReadMaxRows,
    ReadMinRows,
    SupportsTriggerAvailableNow,
)

from pyspark_sealog.source.offsets import JsonOffsets, to_json
from pyspark_sealog.source.stream_reader import StreamReader


class AdmissionControlledReader(StreamReader, SupportsTriggerAvailableNow):
    """Spark says where each batch starts, and whether the limits on its size apply."""

    def getDefaultReadLimit(self) -> ReadLimit:
        if self._options.max_offsets_per_trigger:
            return ReadMaxRows(self._options.max_offsets_per_trigger)
        if self._options.min_offsets_per_trigger:
            return ReadMinRows(self._options.min_offsets_per_trigger)
        return ReadAllAvailable()

    def prepareForTriggerAvailableNow(self) -> None:
        self._final = self._latest()

    def latestOffset(self, start: dict[str, Any], limit: ReadLimit) -> JsonOffsets:
        limited = not isinstance(limit, ReadAllAvailable)
        if start == self.initialOffset():
            return self._first_offset(self._start(), limited=limited)
        return self._next_offset(start, limited=limited)

    def reportLatestOffset(self) -> JsonOffsets | None:
        """Return the topics' end offsets, which Spark shows as `latestOffset` in the query's progress."""
        return to_json(self._end_offsets())
