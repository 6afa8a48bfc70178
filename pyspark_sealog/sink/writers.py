"""The writer classes that Spark calls. Each batch is one multi-producer transaction.

See docs/guides/spark.md, "Guarantees", for the behaviour under failures.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Iterator, Sequence
from typing import Final

import pyarrow as pa
from pyspark import TaskContext
from pyspark.sql.datasource import DataSourceArrowWriter, DataSourceStreamArrowWriter, WriterCommitMessage
from pyspark.sql.types import StructType
from xxhash import xxh3_128_hexdigest

from pyspark_sealog.errors import SealogError
from pyspark_sealog.sink.commit import abort_batch, commit_batch
from pyspark_sealog.sink.options import SinkOptions
from pyspark_sealog.sink.rows import check_schema
from pyspark_sealog.sink.task import Attempt, write_task

# Local properties that Spark sets on the tasks of a streaming query, also inside foreachBatch.
QUERY_ID_PROPERTY: Final = "sql.streaming.queryId"
BATCH_ID_PROPERTY: Final = "streaming.sql.batchId"
RUN_ID_PROPERTY: Final = "spark.jobGroup.id"

_MAX_SINK_NAME_LENGTH: Final = 249


def sink_name(sink_id: str, topic: str | None) -> str:
    """Return the name under which the broker tracks batch ids: `SINK_ID@TOPIC`, or `SINK_ID` without a topic option.

    Including the topic lets one `foreachBatch` function write the same batch id to several topics.
    """
    if topic is None:
        return sink_id
    name = f"{sink_id}@{topic}"
    return name if len(name) <= _MAX_SINK_NAME_LENGTH else f"{sink_id}@{xxh3_128_hexdigest(topic.encode())}"


def _local_property(name: str) -> str | None:
    context = TaskContext.get()
    return None if context is None else context.getLocalProperty(name)


class StreamWriter(DataSourceStreamArrowWriter):
    """Writes micro-batches exactly once.

    For each batch Spark creates one instance for the tasks and another one for the commit. The two share no state, so
    everything that the commit needs travels in the task results.
    """

    def __init__(self, options: SinkOptions, schema: StructType) -> None:
        check_schema(schema, options)
        self._options = options
        self._generation = time.time_ns() // 1_000_000

    def write(self, iterator: Iterator[pa.RecordBatch]) -> WriterCommitMessage:
        query, batch = _local_property(QUERY_ID_PROPERTY), _local_property(BATCH_ID_PROPERTY)
        if query is None or batch is None:
            raise SealogError(f"Spark did not set {QUERY_ID_PROPERTY} and {BATCH_ID_PROPERTY} on this task")
        sink = sink_name(self._options.sink_id or f"spark-{query}", self._options.topic)
        attempt = Attempt(
            sink, int(batch), query, _local_property(RUN_ID_PROPERTY) or query, self._generation
        )
        return write_task(self._options, attempt, iterator)

    def commit(self, messages: Sequence[WriterCommitMessage | None], batchId: int) -> None:
        commit_batch(self._options, messages)

    def abort(self, messages: Sequence[WriterCommitMessage | None], batchId: int) -> None:
        abort_batch(self._options, messages)


class BatchWriter(DataSourceArrowWriter):
    """Writes one DataFrame atomically. With `sinkId` and `batchId`, running the same write again has no effect."""

    def __init__(self, options: SinkOptions, schema: StructType) -> None:
        check_schema(schema, options)
        self._options = options
        self._generation = time.time_ns() // 1_000_000
        self._run = uuid.uuid4().hex

    def write(self, iterator: Iterator[pa.RecordBatch]) -> WriterCommitMessage:
        options = self._options
        sink = sink_name(options.sink_id or f"spark-{self._run}", options.topic)
        query = _local_property(QUERY_ID_PROPERTY) or "batch"
        attempt = Attempt(sink, options.batch_id or 0, query, self._run, self._generation)
        return write_task(options, attempt, iterator)

    def commit(self, messages: Sequence[WriterCommitMessage | None]) -> None:
        commit_batch(self._options, messages)

    def abort(self, messages: Sequence[WriterCommitMessage | None]) -> None:
        abort_batch(self._options, messages)
