"""The `format("sealog")` data source for Apache Spark. See docs/guides/spark.md.

Spark registers the `DefaultSource` of every installed package whose name starts with `pyspark_`.

Each subpackage imports only the ones listed below it:

    tables/   the job that keeps topics as Delta Lake or Apache Iceberg tables
    source/   batch and streaming readers, and the reader of sealed segment files
    sink/     exactly-once writers
    formats/  decoding of Avro, Protobuf and Kafka Connect's JSON, and the merging of their schemas
    client/   a small blocking Kafka client that encodes and decodes Arrow columns
"""

from pyspark_sealog.data_source import DefaultSource

__all__ = ("DefaultSource",)
