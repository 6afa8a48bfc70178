"""From an Avro topic to a Delta Lake table: the table job, and Spark's Kafka connector with `from_avro`."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession

TOPIC = "in-avro"
_HEADER = b"\0\0\0\0\1"
_FIELDS = {
    "id": ("long", "bigint(key)"),
    "customer": ("string", "left(value, 12)"),
    "quantity": ("int", "int(key) % 10"),
    "price": ("double", "double(key) / 100"),
    "at": ({"type": "long", "logicalType": "timestamp-millis"}, "timestamp_seconds(bigint(key))"),
    "note": (["null", "string"], "value"),
}
"""Each field's Avro type, and its value as SQL over the benchmark's input."""
_SCHEMA = json.dumps(
    {
        "type": "record",
        "name": "Order",
        "fields": [{"name": name, "type": one[0]} for name, one in _FIELDS.items()],
    }
)


class _RegistryHandler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"schema": _SCHEMA}).encode())

    def log_message(self, *_: object) -> None:
        """Log nothing."""


@contextmanager
def _registry() -> Iterator[str]:
    """Yield the URL of a schema registry that has only the benchmark's schema."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _RegistryHandler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def encode(rows: DataFrame) -> DataFrame:
    """Return the benchmark's input with values in Confluent's wire format."""
    from pyspark.sql import functions as F
    from pyspark.sql.avro.functions import to_avro

    order = F.struct(*(F.expr(sql).alias(name) for name, (_, sql) in _FIELDS.items()))
    return rows.select("key", F.concat(F.lit(_HEADER), to_avro(order, _SCHEMA)).alias("value"))


def with_table_job(spark: SparkSession, options: Mapping[str, str], path: Path) -> None:
    from pyspark_sealog.tables.delta import DeltaTable
    from pyspark_sealog.tables.job import TableJob
    from pyspark_sealog.tables.settings import Format, TableSettings
    from pyspark_sealog.tables.writer import TableWriter

    with _registry() as url:
        settings = TableSettings(
            TOPIC, {**options, "schema.registry.url": url}, value=Format("avro"), max_dead_letter_percent=0
        )
        list(TableJob(TableWriter(settings, DeltaTable(spark, str(path)))).catch_up())


def with_from_avro(spark: SparkSession, options: Mapping[str, str], path: Path) -> None:
    """Write the same columns with one fixed schema, without dead letters and without a position."""
    from pyspark.sql import functions as F
    from pyspark.sql.avro.functions import from_avro

    reader = spark.read.format("kafka").options(**options, subscribe=TOPIC)
    records = reader.option("kafka.isolation.level", "read_committed").load()
    decoded = records.withColumn("value", from_avro(F.expr(f"substring(value, {len(_HEADER) + 1})"), _SCHEMA))
    decoded.select("value.*", "key", "partition", "offset", "timestamp").write.format("delta").save(str(path))
