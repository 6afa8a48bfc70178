"""Passes records through the source's decoding, without a broker or a JVM."""

import pickle
from typing import Any

import numpy as np
import pyarrow as pa

from pyspark_sealog.client.decode import Records
from pyspark_sealog.source.columns import BatchBuilder
from pyspark_sealog.source.options import source_options
from wire.client.metadata import TopicPartition


def new_builder(url: str, topic: str, **options: str) -> BatchBuilder:
    """Return a builder as a task receives it."""
    given = {"kafka.bootstrap.servers": "h:1", "subscribe": topic, "schema.registry.url": url} | options
    builder: BatchBuilder = pickle.loads(
        pickle.dumps(BatchBuilder(source_options(given, streaming=False).columns))
    )
    return builder


def column(builder: BatchBuilder, name: str, *data: bytes | None) -> list[Any]:
    """Return one column of the records that have `data` as their keys and as their values."""
    offsets, array = np.arange(len(data)), pa.array(data, pa.binary())
    records = Records(offsets, offsets, np.zeros(len(data), np.int32), array, array, None)
    (batch,) = builder.build(TopicPartition("t", 0), records)
    values: list[Any] = batch.column(name).to_pylist()
    return values
