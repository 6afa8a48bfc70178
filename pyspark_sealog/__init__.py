"""The `format("sealog")` data source for Apache Spark. See docs/guides/spark.md.

Spark registers the `DefaultSource` of every installed package whose name starts with `pyspark_`.

Each subpackage imports only the ones listed below it:

    source/   batch and streaming readers
    sink/     exactly-once writers
    tables/   sealed segment files and the Parquet archive
    client/   a small blocking Kafka client that encodes and decodes Arrow columns
"""

from pyspark_sealog.data_source import DefaultSource

__all__ = ("DefaultSource",)
