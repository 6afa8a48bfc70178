"""Writes a saved report into the documentation: all of it into the performance page, six rows into the README."""

from __future__ import annotations

from pathlib import Path

from bench import render
from bench.report import Report, Table

PAGE = Path("docs/internals/performance.md")
IMAGES = Path("docs/images/benchmarks")
SECTION = "benchmark results"
README_ROWS = (
    "One producer, 50 partitions: transaction p50",
    "64 producers, 4 partitions: transactions per second",
    "Produce, 1 KB, 1 partition: MB/s against Kafka",
    "Consume cold, 1 KB, 12 partitions",
    "Three nodes, 16 producers, three leaders: CPU",
    "Start to the first acknowledged record",
)
"""The README shows the first target that starts with each of these. They are fixed, so no run picks its best rows."""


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
    render.put_section(
        checkout / "README.md", SECTION, f"{render.markdown_table(_summary(report))}\n\n{source}"
    )


def _summary(report: Report) -> Table:
    targets = [one for result in report.results for one in result.targets]
    table = Table("", ["Measurement", "Measured", "Ratio", "Better is"])
    for start in README_ROWS:
        if one := next((one for one in targets if one.text.startswith(start)), None):
            table.rows.append(
                [one.text.partition(" (")[0], one.detail, one.value, "higher" if one.at_least else "lower"]
            )
    return table
