"""Data classes for benchmark results: tables, targets and plots. bench/render.py turns them into reports."""

from __future__ import annotations

import dataclasses
import json
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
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
    detail: str = ""
    """The measurements from which `value` was computed."""
    is_headline: bool = False
    """Whether the chart of the targets shows it."""

    @classmethod
    def ratio(
        cls,
        text: str,
        ours: float,
        theirs: float,
        unit: str,
        *,
        at_least: float | None = None,
        at_most: float = math.inf,
        is_headline: bool = True,
    ) -> Target:
        """Return the target that `ours / theirs` is `at_least` or, without that, `at_most`."""
        detail = f"{shown(ours)} against {shown(theirs)} {unit}"
        limit = at_most if at_least is None else at_least
        value = ours / theirs if theirs else math.nan
        return cls(text, value, float(limit), at_least is not None, detail, is_headline)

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
    x_labels: list[str] = field(default_factory=list)
    """If given, the labels of the x values 0, 1, 2 and so on."""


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

    @classmethod
    def from_json(cls, saved: dict[str, Any]) -> Result:
        targets = [{name: one[name] for name in one if name != "reached"} for one in saved["targets"]]
        parts = {
            "tables": [Table(**one) for one in saved["tables"]],
            "targets": [Target(**one) for one in targets],
            "plots": [Plot(**one) for one in saved["plots"]],
        }
        return cls(**(saved | parts))


@dataclass(slots=True)
class Report:
    """One run of the comparison: where and how it ran, its results, and the workloads that failed."""

    machine: dict[str, str]
    command: str
    results: list[Result] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)

    def save(self, file: Path) -> None:
        """Write the report as JSON. An interruption leaves the previous version."""
        results = [result.as_json() for result in self.results]
        saved = {"machine": self.machine, "command": self.command, "results": results, "failed": self.failed}
        partial = file.with_suffix(".tmp")
        partial.write_text(json.dumps(saved, indent=1), encoding="utf-8")
        partial.replace(file)

    @classmethod
    def load(cls, file: Path) -> Report:
        saved = json.loads(file.read_text(encoding="utf-8"))
        return cls(**(saved | {"results": [Result.from_json(one) for one in saved["results"]]}))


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
