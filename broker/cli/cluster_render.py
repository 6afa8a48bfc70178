"""Formats a cluster overview for `sealog cluster status`."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from datetime import UTC, datetime
from itertools import groupby

from broker.admin.overview import NodeOverview, Overview
from broker.cli.admin.common import counted
from wire.admin.cluster import Range

LEADER, FOLLOWER, OUT_OF_SYNC, LEARNER, NO_REPLICA = "●", "○", "◐", "◌", " "
MAX_RANGES = 30
MAX_CHANGES = 15
MAX_PROBLEMS_PER_KIND = 5


def draw(cluster: Overview, *, every_range: bool = False) -> list[str]:
    """Return a headline, a table of nodes, a table of ranges by node, the unfinished changes and the problems."""
    controller = (
        f"the controller is node {cluster.controller}" if cluster.controller >= 0 else "no controller"
    )
    headline = (
        f"cluster {cluster.cluster_id or '(not formed yet)'} is {cluster.health}: "
        f"{counted(len(cluster.nodes), 'node')}, {counted(len(cluster.ranges), 'range')}, {controller}"
    )
    return [
        headline,
        "",
        *_nodes(cluster),
        *_ranges(cluster, every_range),
        *_changes(cluster, every_range),
        *_problems(cluster),
    ]


def _nodes(cluster: Overview) -> list[str]:
    rows = [("node", "address", "rack", "state", "since", "leads", "holds", "behind")]
    for node in cluster.nodes:
        since = datetime.fromtimestamp(node.state_since_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%SZ")
        rows.append(
            (
                str(node.id),
                node.address or "-",
                node.rack or "-",
                _state(node),
                since if node.state_since_ms and node.status != "unreachable" else "-",
                str(node.leads),
                str(node.replicas),
                f"{sum(one.lag.get(node.id, 0) for one in cluster.ranges):,}",
            )
        )
    return _table(rows, right=(0, 5, 6, 7))


def _state(node: NodeOverview) -> str:
    """The membership state "up" only means an ordinary member, so it is left out if the node is not ready."""
    if node.status == "ready":
        return node.state
    return node.status if node.state == "up" else f"{node.state}, {node.status}"


def _ranges(cluster: Overview, every_range: bool) -> list[str]:
    if not cluster.ranges:
        return []
    node_ids = sorted(
        {node.id for node in cluster.nodes} | {n for one in cluster.ranges for n in one.replicas}
    )
    # Those that need attention come first, so that the limit does not hide them.
    ordered = sorted(
        cluster.ranges, key=lambda one: (one.leader >= 0, not (one.out_of_sync or one.learners), one.name)
    )
    shown = ordered if every_range else ordered[:MAX_RANGES]
    rows = [("range", "epoch", *map(str, node_ids), "")]
    rows += [
        (one.name, str(one.epoch), *(_mark(one, node) for node in node_ids), _notes(one)) for one in shown
    ]
    lines = _table(rows, right=(1,))
    if len(shown) < len(ordered):
        lines.append(f"... and {len(ordered) - len(shown)} more (--all)")
    legend = f"{LEADER} leader   {FOLLOWER} follower   {OUT_OF_SYNC} out of sync   {LEARNER} learner"
    return ["", *lines, "", legend]


def _mark(one: Range, node: int) -> str:
    if node in one.learners:
        return LEARNER
    if node not in one.replicas:
        return NO_REPLICA
    if node == one.leader:
        return LEADER
    return OUT_OF_SYNC if node in one.out_of_sync else FOLLOWER


def _notes(one: Range) -> str:
    if one.leader < 0:
        return "no leader"
    return ", ".join(f"node {node} is {lag:,} behind" for node, lag in sorted(one.lag.items()) if lag)


def _changes(cluster: Overview, every_range: bool) -> list[str]:
    if not cluster.changes:
        return []
    shown = cluster.changes if every_range else cluster.changes[:MAX_CHANGES]
    rows = [("changing", "goal", "status"), *((one.subject, one.goal, one.status) for one in shown)]
    return ["", *_table(rows, right=()), *(["... and more (--all)"] if shown != cluster.changes else [])]


def _problems(cluster: Overview) -> list[str]:
    lines = []
    for kind, group in groupby(cluster.problems, key=lambda one: one.kind):
        problems = list(group)
        lines += [f"{one.severity}: {one.message} [{kind}]" for one in problems[:MAX_PROBLEMS_PER_KIND]]
        if len(problems) > MAX_PROBLEMS_PER_KIND:
            lines.append(f"... and {len(problems) - MAX_PROBLEMS_PER_KIND} more [{kind}]")
    return ["", *lines, "The names in brackets are sections of docs/operations/runbook.md."] if lines else []


def _table(rows: Sequence[Sequence[str]], right: Collection[int]) -> list[str]:
    widths = [max(len(row[column]) for row in rows) for column in range(len(rows[0]))]
    lines = []
    for row in rows:
        cells = [
            cell.rjust(width) if column in right else cell.ljust(width)
            for column, (cell, width) in enumerate(zip(row, widths, strict=True))
        ]
        lines.append("  ".join(cells).rstrip())
    return lines
