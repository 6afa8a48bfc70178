"""Generates docs/reference/metrics.md."""

from __future__ import annotations

from broker.http.catalog import MAX_LAG_SERIES, MAX_TOPIC_LABELS, OTHER, SECTIONS
from storage.io.histogram import BOUNDS_S

_INTRODUCTION = f"""\
<!-- Generated from broker/http/catalog.py by `python -m tools.docgen`. Do not edit. -->

# Metrics

Each node serves these metrics at `/metrics` on its admin listener, beside prometheus-client's standard `process_*`
metrics. [Monitoring](../operations/monitoring.md) explains how to scrape them.

Labels are bounded. At most {MAX_TOPIC_LABELS:,} topics get their own `topic` label, and consumer lag has at most
{MAX_LAG_SERIES:,} series; the rest is summed under the label value `{OTHER}`. No metric is labelled by partition,
client or transactional id. A series with an `api` or `error` label appears with its first event.

All histograms have these bucket bounds, in seconds: {", ".join(f"{bound:g}" for bound in BOUNDS_S)}.
"""


def metrics_page() -> str:
    """The page's Markdown."""
    lines = [_INTRODUCTION]
    for title, metrics in SECTIONS.items():
        lines += [f"## {title}", "", "| Metric | Type | Labels | Meaning |", "|---|---|---|---|"]
        for metric in metrics:
            labels = ", ".join(f"`{label}`" for label in metric.labels)
            lines.append(f"| `sealog_{metric.name}` | {metric.type} | {labels} | {metric.help} |")
        lines.append("")
    return "\n".join(lines)
