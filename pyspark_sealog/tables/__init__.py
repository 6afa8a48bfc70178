"""Keeps topics as Delta Lake or Apache Iceberg tables. See docs/guides/tables.md."""

from pyspark_sealog.name_clashes import require_own

require_own("wire")
