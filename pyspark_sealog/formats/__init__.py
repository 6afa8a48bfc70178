"""Decodes Avro and Protobuf records whose schemas are in a Confluent-compatible schema registry."""

from pyspark_sealog.name_clashes import require_own

require_own("wire")
