"""Renders results as Markdown, or as HTML with SVG plots. Plots need matplotlib, from the `bench` extra."""

from __future__ import annotations

import io
import math
import textwrap
from collections.abc import Sequence
from html import escape
from pathlib import Path

from bench.report import Plot, Report, Result, Table, Target, shown

TITLE = "sealog compared with Apache Kafka"
SCORECARD_IMAGE = "targets.png"

_STYLE = """
body { font: 15px/1.5 system-ui, sans-serif; max-width: 62em; margin: 2em auto; padding: 0 1em; color: #222 }
table { border-collapse: collapse; margin: 1em 0 } th, td { padding: .25em .8em; border-bottom: 1px solid #ddd }
td { text-align: right; font-variant-numeric: tabular-nums } td:first-child, th:first-child { text-align: left }
figure { margin: 1em 0 } svg { max-width: 100%; height: auto }
"""


def markdown_table(table: Table) -> str:
    lines = [f"**{table.title}**", ""] if table.title else []
    lines.append("| " + " | ".join(table.columns) + " |")
    lines.append("|" + "---|" * len(table.columns))
    lines += ["| " + " | ".join(shown(cell) for cell in row) + " |" for row in table.rows]
    return "\n".join(lines)


def markdown(result: Result, level: int = 2, *, images: str = "", with_targets: bool = True) -> str:
    """Render one result as a Markdown section. `images` is the prefix of the links to its plots."""
    parts = [f"{'#' * level} {result.title}", result.text]
    parts += [markdown_table(table) for table in result.tables]
    if result.targets and with_targets:
        parts.append(markdown_table(_targets(result.targets)))
    parts += [f"![{plot.title}]({images}{file})" for file, plot in pictures(result).items()]
    parts += result.notes
    return "\n\n".join(part for part in parts if part) + "\n"


def pictures(result: Result) -> dict[str, Plot]:
    """Return the result's plots, keyed by the file names that its Markdown links to."""
    return {f"{result.name}-{number}.png": plot for number, plot in enumerate(result.plots, 1)}


def scorecard(report: Report) -> Table:
    """Return the targets of all workloads in one table."""
    return _targets([one for result in report.results for one in result.targets])


def _targets(targets: Sequence[Target]) -> Table:
    table = Table("", ["Measurement", "Measured", "Result", "Target", "Reached"])
    for one in targets:
        bound = f"{'at least' if one.at_least else 'at most'} {one.limit:g}"
        table.rows.append([one.text, one.detail or None, one.value, bound, "yes" if one.reached else "NO"])
    return table


def _description(report: Report) -> dict[str, str]:
    return report.machine | ({"FAILED": ", ".join(report.failed)} if report.failed else {})


def markdown_report(report: Report, level: int = 2, *, images: str = "") -> str:
    """Render a report without a title. Its sections have the heading level `level`."""
    parts = [f"One run of `{report.command}`:"]
    parts.append("\n".join(f"- {name}: {value}" for name, value in _description(report).items()))
    parts += [f"{'#' * level} Targets", markdown_table(scorecard(report))]
    if _headlines(report):
        parts.append(f"![The distance of each ratio from its target]({images}{SCORECARD_IMAGE})")
    parts += [markdown(result, level, images=images, with_targets=False).strip() for result in report.results]
    return "\n\n".join(parts) + "\n"


def write_pictures(report: Report, folder: Path) -> None:
    """Write the images to which `markdown_report` links."""
    if headlines := _headlines(report):
        _draw_targets(headlines, folder / SCORECARD_IMAGE)
    for result in report.results:
        for file, plot in pictures(result).items():
            png(plot, folder / file)


def _headlines(report: Report) -> list[Target]:
    targets = (one for result in report.results for one in result.targets)
    return [one for one in targets if one.is_headline and 0 < one.value < math.inf]


def html_page(report: Report) -> str:
    """Render a self-contained HTML report."""
    body = [f"<h1>{TITLE}</h1><p><code>{escape(report.command)}</code></p><ul>"]
    body += [f"<li>{escape(name)}: {escape(value)}</li>" for name, value in _description(report).items()]
    body += ["</ul>", _html_table(scorecard(report))]
    for result in report.results:
        body.append(f"<h2>{escape(result.title)}</h2><p>{escape(result.text)}</p>")
        body += [_html_table(table) for table in result.tables]
        body += [f"<figure>{svg(plot)}</figure>" for plot in result.plots]
        body += [f"<p>{escape(note)}</p>" for note in result.notes]
    head = f'<meta charset="utf-8"><title>{TITLE}</title><style>{_STYLE}</style>'
    return f'<!doctype html><html lang="en"><head>{head}</head><body>{"".join(body)}</body></html>\n'


def _html_table(table: Table) -> str:
    head = "".join(f"<th>{escape(name)}</th>" for name in table.columns)
    rows = "".join(
        "<tr>" + "".join(f"<td>{escape(shown(cell))}</td>" for cell in row) + "</tr>" for row in table.rows
    )
    return f"<h3>{escape(table.title)}</h3><table><tr>{head}</tr>{rows}</table>"


def svg(plot: Plot) -> str:
    """Render the plot as an <svg> element."""
    drawn = _draw(plot, "svg").decode()
    return drawn[drawn.index("<svg") :]


def png(plot: Plot, file: Path) -> None:
    file.write_bytes(_draw(plot, "png"))


def _draw(plot: Plot, kind: str) -> bytes:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 4), layout="constrained")
    axes = figure.subplots()
    for name, points in plot.series.items():
        xs, ys = zip(*points, strict=True) if points else ((), ())
        axes.plot(xs, ys, "." if plot.points else "o-", label=name, markersize=3 if plot.points else 4)
    axes.set(title=plot.title, xlabel=plot.x, ylabel=plot.y)
    axes.set_xscale("symlog" if plot.log_x else "linear")
    axes.set_yscale("log" if plot.log_y else "linear")
    if not plot.log_y:
        axes.set_ylim(bottom=0)
    if plot.log_x:
        axes.set_xlim(left=0)
    if plot.x_labels:
        axes.set_xticks(range(len(plot.x_labels)), plot.x_labels)
    axes.grid(alpha=0.3)
    axes.legend()
    out = io.BytesIO()
    figure.savefig(out, format=kind, metadata={"Date": None} if kind == "svg" else None)
    return out.getvalue()


def _draw_targets(targets: Sequence[Target], file: Path) -> None:
    """Draw one bar per target: by which factor the result is better or worse than the target."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(10, 1 + 0.42 * len(targets)), layout="constrained")
    axes = figure.subplots()
    factors = [one.value / one.limit if one.at_least else one.limit / one.value for one in targets]
    colors = ["tab:green" if one.reached else "tab:red" for one in targets]
    bars = axes.barh(range(len(targets)), [factor - 1 for factor in factors], left=1, color=colors)
    axes.bar_label(
        bars, [f"{shown(one.value)} (target {one.limit:g})" for one in targets], padding=3, fontsize=8
    )
    axes.set_yticks(range(len(targets)), [textwrap.fill(one.text, 60) for one in targets], fontsize=8)
    axes.set_xscale("log", base=2)
    axes.set_xlim(min(*factors, 1) / 3, max(*factors, 1) * 3)
    axes.xaxis.set_major_formatter("{x:g}")
    axes.axvline(1, color="black", linewidth=1)
    axes.invert_yaxis()
    axes.set_xlabel("times better than the target")
    figure.savefig(file)


def put_section(file: Path, name: str, text: str) -> None:
    """Replace the text between a section's markers in a Markdown file, or append the section if it is missing."""
    begin, end = f"<!-- begin {name} -->", f"<!-- end {name} -->"
    section = f"{begin}\n{text.strip()}\n{end}"
    old = file.read_text(encoding="utf-8") if file.exists() else ""
    if begin in old:
        before, rest = old.split(begin, 1)
        new = before + section + rest.split(end, 1)[1]
    else:
        new = f"{old.rstrip()}\n\n{section}\n".lstrip()
    file.write_text(new, encoding="utf-8")
