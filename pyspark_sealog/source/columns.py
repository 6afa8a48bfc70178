"""The source's schema, and the conversion of decoded records to Arrow batches of that schema."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import numpy as np
import pyarrow as pa
from pyspark.sql.pandas.types import to_arrow_schema
from pyspark.sql.types import (
    ArrayType,
    BinaryType,
    DataType,
    IntegerType,
    LongType,
    StringType,
    StructField,
    StructType,
    TimestampType,
)

from pyspark_sealog.client.decode import Records
from pyspark_sealog.client.partitions import TopicPartition
from pyspark_sealog.errors import OptionError
from pyspark_sealog.source.options import ColumnOptions

_MAX_ROWS_PER_BATCH: Final = 16_384
"""Spark reads Arrow batches fastest at about this size."""


def source_schema(options: ColumnOptions) -> StructType:
    """Return the schema, which by default is that of the Kafka connector.

    Raises:
        OptionError: The `columns` option names an unknown column.
    """
    types: dict[str, DataType] = {
        "key": StringType() if options.key_is_string else BinaryType(),
        "value": StringType() if options.value_is_string else BinaryType(),
        "topic": StringType(),
        "partition": IntegerType(),
        "offset": LongType(),
        "timestamp": TimestampType(),
        "timestampType": IntegerType(),
    }
    if options.include_headers:
        header = StructType([StructField("key", StringType()), StructField("value", BinaryType())])
        types["headers"] = ArrayType(header)
    for name in options.columns:
        if name not in types:
            hint = "; set includeHeaders=true" if name == "headers" else ""
            raise OptionError(f"option columns: {name!r} is not one of {', '.join(types)}{hint}")
    return StructType([StructField(name, types[name]) for name in dict.fromkeys(options.columns or types)])


class BatchBuilder:
    """Builds Arrow batches of a schema that `source_schema` returned."""

    def __init__(self, schema: StructType) -> None:
        self._schema: pa.Schema = to_arrow_schema(schema, timezone="UTC")
        self.needs_headers = "headers" in schema.names

    def build(self, part: TopicPartition, records: Records) -> Iterator[pa.RecordBatch]:
        """Yield the records as one or more batches."""
        columns = [_column(field, part, records) for field in self._schema]
        batch = pa.RecordBatch.from_arrays(columns, schema=self._schema)
        for start in range(0, batch.num_rows, _MAX_ROWS_PER_BATCH):
            yield batch.slice(start, _MAX_ROWS_PER_BATCH)


def _column(field: pa.Field, part: TopicPartition, records: Records) -> pa.Array:
    match field.name:
        # `view` does not validate UTF-8. Like Spark's CAST(value AS STRING), it keeps invalid bytes unchanged.
        case "key":
            return records.keys.view(field.type)
        case "value":
            return records.values.view(field.type)
        case "topic":
            return pa.repeat(pa.scalar(part.topic, pa.string()), len(records))
        case "partition":
            return pa.array(np.full(len(records), part.partition, dtype=np.int32))
        case "offset":
            return pa.array(records.offsets)
        case "timestamp":
            return pa.array(records.timestamps * 1000).cast(field.type)
        case "timestampType":
            return pa.array(records.timestamp_types)
        case _:
            assert records.headers is not None
            return records.headers.cast(field.type)
