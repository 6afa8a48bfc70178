"""The workloads of the comparison with Apache Kafka, in report order.

Each module defines `run(setting, **size)` and the sizes TINY (smoke tests), QUICK and FULL. It may define WARM for
`--quick --warm`, which otherwise uses QUICK.
"""

from __future__ import annotations

from types import ModuleType

from bench.workloads import (
    bulk,
    cluster,
    concurrent,
    end_to_end,
    fixed_rate,
    footprint,
    growth,
    idle_partitions,
    isolation,
    latency,
    link,
    pipeline,
    queue,
    security,
    snapshots,
    spark,
)

ON_SHARED_BROKERS: dict[str, ModuleType] = {
    "concurrent": concurrent,  # First, because the warm-up runs the same transactions.
    "fixed-rate": fixed_rate,
    "latency": latency,
    "end-to-end": end_to_end,
    "pipeline": pipeline,
    "bulk": bulk,
    "queue": queue,
    "spark": spark,
    "idle-partitions": idle_partitions,  # Last, because its partitions would slow down the others.
}
"""These use `Setting.warm`."""

WORKLOADS: dict[str, ModuleType] = ON_SHARED_BROKERS | {
    "cluster": cluster,
    "snapshots": snapshots,
    "isolation": isolation,
    "footprint": footprint,
    "growth": growth,
    "link": link,
    "security": security,
}

IN_QUICK_RUN = (
    *(name for name in ON_SHARED_BROKERS if name not in ("end-to-end", "queue")),
    *("cluster", "isolation", "footprint", "growth"),
)
"""What `--quick` runs unless `--only` names others."""
