"""The source's schema, and the conversion of decoded records to Arrow batches of that schema."""

from __future__ import annotations

import inspect
import math
from collections.abc import Iterator
from functools import cached_property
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
from pyspark_sealog.errors import OptionError
from pyspark_sealog.formats.decoder import Failures, RegisteredSchemas, assemble, decode_as_written
from pyspark_sealog.formats.shapes import Shape, spark_type
from pyspark_sealog.source.options import ColumnOptions
from wire.client.metadata import TopicPartition
from wire.schemas.errors import DecodeError

_MAX_ROWS_PER_BATCH: Final = 16_384
"""Spark reads Arrow batches fastest at about this size."""
_TARGET_BATCH_BYTES: Final = 3 << 20
"""The JVM takes buffers of up to 4 MiB from a pool. It maps and clears new memory for each larger one."""


class BatchBuilder:
    """Knows the source's schema, which by default is the Kafka connector's, and builds Arrow batches of it.

    The driver creates the builder and sends it to the tasks.

    Raises:
        OptionError: The `columns` option names an unknown column.
        RegistryError: The schema registry is unreachable or refuses a request.
        SchemaError: A subject does not exist, or its schema has no Spark type.
    """

    def __init__(self, options: ColumnOptions) -> None:
        self._permissive = options.permissive
        self._decoders: dict[str, tuple[RegisteredSchemas, Shape]] = {}
        types: dict[str, DataType] = {}
        for side, format_ in (("key", options.key), ("value", options.value)):
            if format_.subject is None:
                types[side] = StringType() if format_.name == "string" else BinaryType()
                continue
            assert options.registry is not None
            schemas = RegisteredSchemas(options.registry, format_.name)
            shape = schemas.read_as(format_.subject, format_.version, format_.message)
            types[side] = spark_type(shape)
            if not options.columns or {side, "error"} & set(options.columns):
                self._decoders[side] = schemas, shape
        types |= {
            "topic": StringType(),
            "partition": IntegerType(),
            "offset": LongType(),
            "timestamp": TimestampType(),
            "timestampType": IntegerType(),
        }
        if options.include_headers:
            header = StructType([StructField("key", StringType()), StructField("value", BinaryType())])
            types["headers"] = ArrayType(header)
        if options.permissive:
            types |= {"error": StringType(), "rawKey": BinaryType(), "rawValue": BinaryType()}
        for name in options.columns:
            if name not in types:
                hint = "; set includeHeaders=true" if name == "headers" else ""
                raise OptionError(f"option columns: {name!r} is not one of {', '.join(types)}{hint}")
        self.schema = StructType(
            [StructField(name, types[name]) for name in dict.fromkeys(options.columns or types)]
        )
        self.needs_headers = "headers" in self.schema.names

    @cached_property
    def _arrow_schema(self) -> pa.Schema:
        # PySpark 4.1 has no `timezone` argument, and always uses UTC.
        if "timezone" in inspect.signature(to_arrow_schema).parameters:
            return to_arrow_schema(self.schema, timezone="UTC")
        return to_arrow_schema(self.schema)

    def build(self, part: TopicPartition, records: Records) -> Iterator[pa.RecordBatch]:
        """Yield the records as one or more batches.

        Raises:
            DecodeError: A record cannot be decoded, and `decodeMode` is `failfast`.
            SchemaError: The schema of a record has another format, is invalid, or has no Spark type.
            RegistryError: The schema registry is unreachable or refuses a request.
        """
        decoded = self._decode(part, records)
        columns = [
            decoded[field.name] if field.name in decoded else _column(field, part, records)
            for field in self._arrow_schema
        ]
        batch = pa.RecordBatch.from_arrays(columns, schema=self._arrow_schema)
        pieces = max(math.ceil(batch.get_total_buffer_size() / _TARGET_BATCH_BYTES), 1)
        rows = min(math.ceil(batch.num_rows / pieces) or 1, _MAX_ROWS_PER_BATCH)
        for start in range(0, batch.num_rows, rows):
            yield batch.slice(start, rows)

    def _decode(self, part: TopicPartition, records: Records) -> dict[str, pa.Array]:
        """Return the columns that have a registered schema, and the column `error` if it exists."""
        columns: dict[str, pa.Array] = {}
        errors: dict[int, str] = {}
        for side, (schemas, shape) in self._decoders.items():
            failures: Failures = {}
            data = (records.keys if side == "key" else records.values).to_pylist()
            columns[side] = assemble(
                decode_as_written(data, schemas.split, failures), shape, len(data), failures
            )
            errors = {row: f"{side}: {message}" for row, message in failures.items()} | errors
        if self._permissive:
            columns["error"] = pa.array(map(errors.get, range(len(records))), pa.string())
        elif errors:
            row = min(errors)
            raise DecodeError(
                f"{part}, offset {records.offsets[row]}: {errors[row]}. "
                "Set decodeMode=permissive to get such records with the column error"
            )
        return columns


def _column(field: pa.Field, part: TopicPartition, records: Records) -> pa.Array:
    match field.name:
        # `view` does not validate UTF-8. Like Spark's CAST(value AS STRING), it keeps invalid bytes unchanged.
        case "key" | "rawKey":
            return records.keys.view(field.type)
        case "value" | "rawValue":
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
