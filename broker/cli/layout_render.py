"""Draws a topic's segments for a terminal: partitions from left to right, time from top to bottom.

Each segment is a bar over its partitions, below its parents. A roll shows as a bar below one of the same width, a
split as several bars below one, and a merge as one bar below several.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime

from broker.cli.admin.common import counted
from wire.admin.layouts import Response, Segment

SEALED, ACTIVE, FULL = "░", "█", "▒"
MIN_BAR, MAX_BAR = 24, 64


def draw(topic: str, response: Response, width: int = 100) -> list[str]:
    """Return the lines of the diagram, for a terminal of `width` columns."""
    segments = response.segments
    partitions = max(last for _, last in response.ranges) + 1
    continued = {parent for segment in segments for parent in segment.parents}
    bar = max(MIN_BAR, min(MAX_BAR, width - 56))
    head = (
        f"{topic}: {counted(partitions, 'partition')} in {counted(len(response.ranges), 'range')}, "
        f"{counted(len(segments), 'segment')}"
    )
    title = f"{'segment':>8}  {_scale(partitions, bar)}  {'state':<7} {'size':>9} {'records':>10} {'open':>5}  since"
    lines = [head, "", title]
    lines += [_line(segment, segment.id in continued, partitions, bar) for segment in segments]
    lines += ["", f"{ACTIVE} active   {FULL} full, not sealed yet   {SEALED} sealed"]
    lines.append("open: undecided transactions that have records in the segment")
    if response.progress:
        lines += ["", *response.progress]
    return lines


def _line(segment: Segment, continued: bool, partitions: int, bar: int) -> str:
    left, right = segment.first * bar // partitions, (segment.last + 1) * bar // partitions
    if segment.state == "SEALED":
        fill, state = SEALED, "sealed"
    elif continued:
        fill, state = FULL, "full"
    else:
        fill, state = ACTIVE, "active"
    label = f"{segment.first}" if segment.first == segment.last else f"{segment.first}-{segment.last}"
    width = max(right - left, 1)
    inner = f" {label} ".center(width, fill) if width >= len(label) + 2 else fill * width
    drawn = (" " * left + inner).ljust(bar)
    since = datetime.fromtimestamp(segment.created_ms / 1000, UTC).isoformat(sep=" ", timespec="seconds")
    return (
        f"{segment.id:>8}  {drawn}  {state:<7} {_size(segment.size_bytes):>9} {segment.records:>10,} "
        f"{segment.open or '':>5}  {since.removesuffix('+00:00')}Z"
    )


def _scale(partitions: int, bar: int) -> str:
    last = f"{partitions - 1}"
    return "0".ljust(bar - len(last)) + last if partitions > 1 else "0".ljust(bar)


def _size(size_bytes: int) -> str:
    size = float(size_bytes)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if size < 1024 or unit == "GiB":
            return f"{size:.0f} {unit}" if unit == "B" else f"{size:.1f} {unit}"
        size /= 1024
    raise AssertionError


def plan(response: Response) -> Sequence[str]:
    """Return the policy's recommendations, one line per range or change."""
    lines = []
    for one in response.advice:
        where = f"{one.first}" if one.first == one.last else f"{one.first}-{one.last}"
        lines.append(f"{one.action:<6} {where:<9} {one.reason}")
    return lines
