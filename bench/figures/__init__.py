"""Benchmarks of sealog without a comparison to Kafka.

Each module defines `run(folder, **size)`, a one-line description SHORT, and the sizes TINY (smoke tests), QUICK and
FULL.
"""

from __future__ import annotations

from types import ModuleType

from bench.figures import (
    bystander,
    cluster_topics,
    commits,
    failover,
    fetch_sealed,
    floor,
    many_topics,
    profile,
    ranges,
    restart,
    splits,
    tiered,
)

FIGURES: dict[str, ModuleType] = {
    "many-topics": many_topics,
    "cluster-topics": cluster_topics,
    "splits": splits,
    "ranges": ranges,
    "fetch-sealed": fetch_sealed,
    "commits": commits,
    "failover": failover,
    "profile": profile,
    "floor": floor,
    "restart": restart,
    "bystander": bystander,
    "tiered": tiered,
}
