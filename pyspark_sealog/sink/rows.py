"""Checks the sink's input columns, and groups rows by topic and partition."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray
from pyspark.sql.types import ArrayType, BinaryType, IntegerType, ShortType, StringType, StructType

from pyspark_sealog.client.cluster import Cluster, TopicInfo
from pyspark_sealog.client.encode import Rows, encode_headers
from pyspark_sealog.errors import OptionError, SealogError, UnknownTopicError
from pyspark_sealog.sink.options import SinkOptions
from pyspark_sealog.sink.partitioner import partition_of_keys
from wire.client.metadata import TopicPartition

UNASSIGNED: Final = -1
"""The partition of a row that leaves the choice to the sink."""

_HEADERS_SQL: Final = "array<struct<key:string,value:binary>>"
_COLUMN_TYPES: Final = {
    "key": ((BinaryType, StringType), "binary or string"),
    "value": ((BinaryType, StringType), "binary or string"),
    "topic": ((StringType,), "string"),
    "partition": ((IntegerType, ShortType), "int"),
    "headers": ((ArrayType,), _HEADERS_SQL),
}


def check_schema(schema: StructType, options: SinkOptions) -> None:
    """Check the columns that the sink reads. Like the Kafka connector, the sink ignores all other columns.

    Raises:
        OptionError: A required column is missing, or a column is ambiguous or has the wrong type.
    """
    for name, (types, expected) in _COLUMN_TYPES.items():
        if name not in schema.names or (name == "topic" and options.topic is not None):
            continue
        if schema.names.count(name) > 1:
            raise OptionError(f"the DataFrame has more than one column named {name!r}")
        found = schema[name].dataType
        if not isinstance(found, types) or (name == "headers" and found.simpleString() != _HEADERS_SQL):
            raise OptionError(f"column {name!r} must be {expected}, not {found.simpleString()}")
    if "value" not in schema.names:
        raise OptionError(
            "the sink needs a column named value; to_json(struct('*')).alias('value') builds one from all columns"
        )
    if options.topic is None and "topic" not in schema.names:
        raise OptionError("the sink needs the option topic or a column named topic")


class TopicRows(NamedTuple):
    """The rows of one Arrow batch that go to one topic, in order."""

    topic: str
    info: TopicInfo
    rows: Rows
    partitions: NDArray[np.int32]
    """Each row's `partition` column, or UNASSIGNED."""


class Router:
    """Chooses each row's partition: its `partition` column, else the hash of its key, else round robin.

    Args:
        cluster: Looks up topics, and creates them if the broker allows automatic creation.
        topic: The `topic` option, which overrides the `topic` column.
        first_partition: Where round robin starts. Vary it, so that small tasks do not all write to partition 0.
    """

    def __init__(self, cluster: Cluster, topic: str | None, first_partition: int) -> None:
        self._cluster = cluster
        self._topic = topic
        self._next_partition = first_partition
        self._topics: dict[str, TopicInfo] = {}

    def by_topic(self, batch: pa.RecordBatch) -> Iterator[TopicRows]:
        """Split a batch by topic.

        Raises:
            SealogError: A row has a null topic, a null header key, or a partition that does not exist.
            UnknownTopicError: A topic does not exist and the broker did not create it.
        """
        if self._topic is not None:
            yield self._topic_rows(self._topic, batch)
            return
        topics = batch.column("topic").dictionary_encode()
        if topics.null_count:
            raise SealogError("a row's topic column is null")
        for code, topic in enumerate(topics.dictionary.to_pylist()):
            yield self._topic_rows(topic, batch.filter(pc.equal(topics.indices, code)))

    def _topic_rows(self, topic: str, batch: pa.RecordBatch) -> TopicRows:
        info, names = self._describe(topic), batch.schema.names
        partitions = np.full(batch.num_rows, UNASSIGNED, dtype=np.int32)
        if "partition" in names:
            column = batch.column("partition").cast(pa.int32())
            for extreme in pc.min_max(column).as_py().values():
                if extreme is not None and not 0 <= extreme < info.partitions:
                    raise SealogError(
                        f"a row names partition {extreme}, but topic {topic!r} has {info.partitions} partitions"
                    )
            partitions = pc.fill_null(column, UNASSIGNED).to_numpy()
        rows = Rows(
            batch.column("key").cast(pa.binary()) if "key" in names else None,
            batch.column("value").cast(pa.binary()),
            encode_headers(batch.column("headers")) if "headers" in names else None,
        )
        return TopicRows(topic, info, rows, partitions)

    def _describe(self, topic: str) -> TopicInfo:
        if topic not in self._topics:
            self._topics |= self._cluster.describe_topics([topic], create=True)
        if topic not in self._topics:
            raise UnknownTopicError(
                f"topic {topic!r} does not exist at {self._cluster.settings.servers_text}: create it first"
            )
        return self._topics[topic]

    def by_partition(self, group: TopicRows) -> Iterator[tuple[TopicPartition, Rows]]:
        """Split one topic's rows by partition, keeping their order within each partition."""
        count, keys = group.info.partitions, group.rows.keys
        chosen = group.partitions.copy()
        if keys is not None:
            keyed = np.flatnonzero((chosen == UNASSIGNED) & pc.is_valid(keys).to_numpy(zero_copy_only=False))
            if len(keyed):
                chosen[keyed] = partition_of_keys(keys.take(pa.array(keyed)), count)
        remaining = np.flatnonzero(chosen == UNASSIGNED)
        chosen[remaining] = (self._next_partition + np.arange(len(remaining))) % count
        self._next_partition += len(remaining)
        order = np.argsort(chosen, kind="stable")
        partitions, starts = np.unique(chosen[order], return_index=True)
        for partition, indices in zip(partitions, np.split(order, starts[1:]), strict=True):
            yield TopicPartition(group.topic, int(partition)), group.rows.take(pa.array(indices))
