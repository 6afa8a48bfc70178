"""The workloads of the comparison with Apache Kafka, in report order.

Each module defines `run(setting, **size)` and the sizes TINY (smoke tests), QUICK and FULL.
"""

from __future__ import annotations

from types import ModuleType

from bench.workloads import (
    bulk,
    cluster,
    concurrent,
    end_to_end,
    footprint,
    growth,
    latency,
    link,
    security,
    spark,
)

WORKLOADS: dict[str, ModuleType] = {
    "latency": latency,
    "concurrent": concurrent,
    "end-to-end": end_to_end,
    "bulk": bulk,
    "footprint": footprint,
    "growth": growth,
    "link": link,
    "cluster": cluster,
    "security": security,
    "spark": spark,
}
