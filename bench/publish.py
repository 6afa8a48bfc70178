"""Writes a saved report into the documentation: all of it into the performance page, its targets into the README."""

from __future__ import annotations

from pathlib import Path

from bench import render
from bench.report import Report

PAGE = Path("docs/internals/performance.md")
IMAGES = Path("docs/images/benchmarks")
SECTION = "benchmark results"


def publish(report: Report, checkout: Path) -> None:
    """Replace the generated sections of the page and the README, and the page's images."""
    images = checkout / IMAGES
    images.mkdir(parents=True, exist_ok=True)
    for old in images.glob("*.png"):
        old.unlink()
    render.write_pictures(report, images)
    page = render.markdown_report(report, level=3, images=f"../{IMAGES.relative_to('docs')}/")
    render.put_section(checkout / PAGE, SECTION, page)
    machine = report.machine
    source = f"From one run of `{report.command}` on commit {machine['sealog']} ({machine['CPU']})."
    if report.failed:
        source += f" These workloads failed and are missing: {', '.join(report.failed)}."
    headlines = render.markdown_table(render.scorecard(report, only_headlines=True))
    render.put_section(checkout / "README.md", SECTION, f"{headlines}\n\n{source}")
