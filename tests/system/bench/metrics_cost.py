"""Measures which share of the broker's bytecode instructions exists only for metrics.

    python -m tests.system.bench.metrics_cost

Metrics cannot be turned off, so the instructions are attributed by source line. The result does not depend on the
machine or its load. See docs/internals/performance.md, "Cost of metrics".
"""

from __future__ import annotations

import dis
import re
from collections.abc import Container
from functools import cache
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from storage.io.real_disk import RealDisk
from tests.support.sim.disk import SimDisk
from tests.system.bench.counts import OPERATIONS, ROOT, WARM_UP, count

TIMES = 20
METRICS_FILES = tuple(str(ROOT / one) for one in ("broker/monitoring/", "txn/core/stats.py"))
METRICS_LINE = re.compile(r"stopwatch\(\)|\.observe\(|stats\b|\.(bytes_in|bytes_out|records_in)\b")
"""Matches the lines elsewhere that read the stopwatch or update a counter. The whole line counts."""


class Cost(NamedTuple):
    """Instructions per operation."""

    without_metrics: float
    metrics: float

    @property
    def overhead(self) -> float:
        return self.metrics / self.without_metrics


@cache
def metrics_lines(file: str) -> Container[int]:
    """Return the numbers of a source file's lines that serve only metrics."""
    if not file.startswith(str(ROOT)):
        return ()
    lines = enumerate(Path(file).read_text(encoding="utf-8").splitlines(), 1)
    return {number for number, line in lines if file.startswith(METRICS_FILES) or METRICS_LINE.search(line)}


def per_flush() -> int:
    """Return the instructions that time one flush of a real disk. The simulated disk does not execute them."""
    start = RealDisk._flush_pinned.__code__
    (end,) = [one for one in start.co_consts if getattr(one, "co_name", "") == "ended"]
    return sum(
        instruction.positions.lineno in metrics_lines(code.co_filename)
        for code in (start, end)
        for instruction in dis.get_instructions(code)
    )


def measure(name: str) -> Cost:
    """Count one of `OPERATIONS` twice: all instructions, and those of the metrics."""
    total = count(OPERATIONS[name](), TIMES).total() / TIMES
    operation = OPERATIONS[name]()
    with patch.object(SimDisk, "start_flush", autospec=True, side_effect=SimDisk.start_flush) as flushes:
        metrics = count(operation, TIMES, metrics_lines).total() / TIMES
    return Cost(total - metrics, metrics + per_flush() * flushes.call_count / (TIMES + WARM_UP))


def main() -> None:
    print("| Operation | Instructions without metrics | Added by metrics | Overhead |\n|---|---:|---:|---:|")
    for name in OPERATIONS:
        cost = measure(name)
        print(f"| {name} | {cost.without_metrics:,.0f} | {cost.metrics:,.0f} | {cost.overhead * 100:.1f} % |")


if __name__ == "__main__":
    main()
