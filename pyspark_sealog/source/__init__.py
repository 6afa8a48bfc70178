"""Batch and streaming readers."""

from pyspark_sealog.name_clashes import require_own

require_own("wire", "storage")
