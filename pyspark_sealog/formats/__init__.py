"""Decodes Avro, Protobuf and Kafka Connect's JSON into Arrow columns, each record with its writer's schema."""

from pyspark_sealog.name_clashes import require_own

require_own("wire")
