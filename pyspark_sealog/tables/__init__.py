"""Keeps a topic as a Delta Lake or Apache Iceberg table. See docs/guides/tables.md."""

from pyspark_sealog.name_clashes import require_own

require_own("wire")
