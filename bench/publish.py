"""Writes a saved report into the documentation: all of it into one page, and a summary into two others."""

from __future__ import annotations

from pathlib import Path

from bench import render
from bench.report import Report, Table

PAGE = Path("docs/internals/benchmark-results.md")
SUMMARY_PAGES = (Path("README.md"), Path("docs/internals/performance.md"))
IMAGES = Path("docs/images/benchmarks")
SECTION = "benchmark results"
README_ROWS = (
    "One producer, 50 partitions: transaction p50",
    "64 producers, 4 partitions: transactions per second against Kafka",
    "64 producers, 4 partitions: transactions per second against Kafka with flush",
    "64 producers, 4 partitions: broker CPU",
    "Produce, 1 KB, 1 partition: MB/s against Kafka",
    "Produce, 1 KB, 1 partition: MB/s against Kafka with flush",
    "Consume cold, 1 KB, 12 partitions",
    "Three nodes, 16 producers, three leaders: transactions per second",
    "Start to the first acknowledged record",
)
"""A summary shows the first target that starts with each of these. They are fixed, so no run picks its best rows."""


def publish(report: Report, checkout: Path) -> None:
    """Replace the generated sections of the pages, and the images."""
    images = checkout / IMAGES
    images.mkdir(parents=True, exist_ok=True)
    for old in images.glob("*.png"):
        old.unlink()
    render.write_pictures(report, images)
    page = render.markdown_report(report, level=3, images=f"../{IMAGES.relative_to('docs')}/")
    render.put_section(checkout / PAGE, SECTION, page)
    machine = report.machine
    source = f"From one run of `{report.command}` on commit {machine['sealog']} ({machine['CPU']})"
    kafka = machine.get("Apache Kafka", "").partition(",")[0]
    source += f", against Kafka {kafka}." if kafka else "."
    if report.failed:
        source += f" These workloads failed and are missing: {', '.join(report.failed)}."
    for file in SUMMARY_PAGES:
        render.put_section(checkout / file, SECTION, f"{render.markdown_table(_summary(report))}\n\n{source}")


def _summary(report: Report) -> Table:
    targets = [one for result in report.results for one in result.targets]
    table = Table("", ["Measurement", "Measured", "Ratio", "Better is"])
    for start in README_ROWS:
        if one := next((one for one in targets if one.text.startswith(start)), None):
            table.rows.append(
                [one.text.partition(" (")[0], one.detail, one.value, "higher" if one.at_least else "lower"]
            )
    return table
