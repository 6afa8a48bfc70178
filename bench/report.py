"""Data classes for benchmark results: tables, targets and plots. bench/render.py turns them into reports."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

Cell = str | float | int | None


@dataclass(slots=True)
class Table:
    """A table of results. Numbers are rounded only for display."""

    title: str
    columns: list[str]
    rows: list[list[Cell]] = field(default_factory=list)


@dataclass(slots=True)
class Target:
    """A measured value and its limit, which is a lower bound if `at_least` is set and an upper bound otherwise."""

    text: str
    value: float
    limit: float
    at_least: bool

    @property
    def reached(self) -> bool:
        if math.isnan(self.value):
            return False
        return self.value >= self.limit if self.at_least else self.value <= self.limit


@dataclass(slots=True)
class Plot:
    """Series of (x, y) points under one pair of axes."""

    title: str
    x: str
    y: str
    series: dict[str, list[tuple[float, float]]]
    log_x: bool = False
    log_y: bool = False
    points: bool = False
    """Whether to draw unconnected points instead of lines."""


@dataclass(slots=True)
class Result:
    """The result of one workload or figure. `raw` holds data that appears only in the JSON report."""

    name: str
    title: str
    text: str
    tables: list[Table] = field(default_factory=list)
    targets: list[Target] = field(default_factory=list)
    plots: list[Plot] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    raw: dict[str, Any] = field(default_factory=dict)

    def as_json(self) -> dict[str, Any]:
        return dataclasses.asdict(self) | {
            "targets": [{**dataclasses.asdict(target), "reached": target.reached} for target in self.targets]
        }


def percentile(values: Sequence[float], percent: float) -> float:
    """Return the nearest-rank percentile, or NaN if there are no values."""
    if not values:
        return math.nan
    ordered = sorted(values)
    return ordered[max(0, math.ceil(len(ordered) * percent / 100) - 1)]


def shown(cell: Cell) -> str:
    """Format a cell for display, with about three significant digits for floats."""
    if cell is None:
        return "-"
    if isinstance(cell, float):
        if math.isnan(cell):
            return "-"
        if abs(cell) >= 100:
            return f"{cell:,.0f}"
        return f"{cell:.2f}" if abs(cell) < 10 else f"{cell:.1f}"
    if isinstance(cell, int):
        return f"{cell:,}"
    return cell
