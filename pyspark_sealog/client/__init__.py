"""A small blocking Kafka client that encodes and decodes records as Arrow columns."""

from pyspark_sealog.name_clashes import require_own

require_own("wire")
