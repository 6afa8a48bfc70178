"""Calls the connector's readers and writers in the order in which Spark does, without a JVM."""

import pickle
import uuid
from collections.abc import Iterable, Sequence
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pyarrow as pa
from pyspark.sql.types import BinaryType, StringType, StructType

from pyspark_sealog.data_source import DefaultSource
from pyspark_sealog.sink import writers

SCHEMA = StructType().add("value", BinaryType()).add("topic", StringType())


def rows(numbers: Iterable[int], *, width: int = 0, **constants: Any) -> pa.RecordBatch:
    """Return one row per number, with the number as its value, padded to `width` bytes."""
    values = [(b"%d" % number).rjust(width) for number in numbers]
    columns = {name: [constant] * len(values) for name, constant in constants.items()}
    return pa.record_batch({"value": pa.array(values, pa.binary()), **columns})


def save(options: dict[str, str], *tasks: pa.RecordBatch) -> None:
    """Do what `DataFrame.write.save()` does, with one task per Arrow batch."""
    writer = DefaultSource(options).writer(SCHEMA, overwrite=False)
    writer.commit([_pickled(_pickled(writer).write(iter([task]))) for task in tasks])


class QueryRun:
    """One run of a streaming query. Runs with the same `query_id` share a checkpoint."""

    def __init__(self, options: dict[str, str], query_id: str) -> None:
        self._source = DefaultSource(options)
        self._properties = {writers.QUERY_ID_PROPERTY: query_id, writers.RUN_ID_PROPERTY: uuid.uuid4().hex}

    def run_tasks(self, batch_id: int, *tasks: Iterable[pa.RecordBatch]) -> list[Any]:
        """Run the tasks of a micro-batch, and return their commit messages."""
        writer = self._source.streamWriter(SCHEMA, overwrite=False)
        properties = self._properties | {writers.BATCH_ID_PROPERTY: str(batch_id)}
        context = SimpleNamespace(getLocalProperty=properties.get)
        with patch.object(writers, "TaskContext", SimpleNamespace(get=lambda: context)):
            return [_pickled(_pickled(writer).write(iter(task))) for task in tasks]

    def commit(self, messages: Sequence[Any]) -> None:
        self._source.streamWriter(SCHEMA, overwrite=False).commit(messages, messages[0].attempt.batch)

    def abort(self, messages: Sequence[Any]) -> None:
        self._source.streamWriter(SCHEMA, overwrite=False).abort(messages, messages[0].attempt.batch)

    def write(self, batch_id: int, *tasks: pa.RecordBatch) -> None:
        """Run and commit a micro-batch, with one task per Arrow batch."""
        self.commit(self.run_tasks(batch_id, *([task] for task in tasks)))


def batch_reader(options: dict[str, str]) -> Any:
    source = DefaultSource(options)
    return source.reader(source.schema())


def stream_reader(options: dict[str, str]) -> Any:
    source = DefaultSource(options)
    return source.streamReader(source.schema())


def read_numbers(reader: Any, partitions: Iterable[Any]) -> list[int]:
    """Run the tasks of a reader, and return their values as sorted numbers."""
    batches = (batch for partition in partitions for batch in _pickled(reader).read(_pickled(partition)))
    return sorted(int(value) for batch in batches for value in batch.column("value").to_pylist())


def _pickled(value: Any) -> Any:
    return pickle.loads(pickle.dumps(value))
