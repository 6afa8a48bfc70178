"""The optional Python packages that the Spark connector's tests need."""

import importlib.util


def missing_spark_packages() -> list[str]:
    """Return the packages of the `spark` extra that are not installed."""
    return [
        name for name in ("pyspark", "pyarrow", "pandas", "xxhash") if importlib.util.find_spec(name) is None
    ]
