"""Exactly-once batch and streaming writers, built on multi-producer transactions."""

from pyspark_sealog.name_clashes import require_own

require_own("wire")
