"""The optional Python packages that the Spark connector's tests need."""

import importlib.util


def missing_spark_packages() -> list[str]:
    """Return the packages of the `pipeline` extra that are not installed."""
    return [
        name
        for name in (
            "pyspark",
            "pyarrow",
            "pandas",
            "xxhash",
            "fastavro",
            "grpc_tools",
            "deltalake",
            "duckdb",
        )
        if importlib.util.find_spec(name) is None
    ]
