"""Skips this package if PySpark is not installed. tests/system/spark/test_dependencies.py reports that."""

from tests.support.jvm.spark_packages import missing_spark_packages

collect_ignore_glob = ["*"] if missing_spark_packages() else []
