"""The `format("sealog")` data source for Apache Spark. See docs/guides/spark.md.

Spark registers the `DefaultSource` of every installed package whose name starts with `pyspark_`.

Each subpackage imports only the ones listed below it:

    tables/   the job that keeps a topic as a Delta Lake or Apache Iceberg table
    source/   batch and streaming readers, and the reader of sealed segment files
    sink/     exactly-once writers
    formats/  Avro and Protobuf decoding with a schema registry
    client/   a small blocking Kafka client that encodes and decodes Arrow columns
"""

from pyspark_sealog.data_source import DefaultSource

__all__ = ("DefaultSource",)
