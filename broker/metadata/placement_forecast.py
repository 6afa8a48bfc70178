"""Describes what placement is doing and will do, for `sealog cluster status --plan` and `--dry-run`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from broker.metadata.placement import NodeView, Policy, RangeView, decide

MAX_MOVES: Final = 50
MAX_RANGE_VISITS: Final = 2_000
"""Each forecast move examines every range on the event loop, so large clusters list fewer moves."""


def forecast(
    nodes: Sequence[NodeView], ranges: Sequence[RangeView], policy: Policy, now_ms: int
) -> list[str]:
    """Return one line for each running move, each coming move in order, and each change that has to wait.

    The controller runs only a few moves at a time and decides again after each, so the later ones may turn out
    differently.
    """
    running = [one for one in ranges if one.learners and not one.is_fixed]
    limit = max(1, min(MAX_MOVES, MAX_RANGE_VISITS // max(1, len(ranges))))
    policy = replace(policy, max_replica_moves=len(running) + limit, max_leader_moves=limit)
    plan = decide(nodes, ranges, policy, now_ms)
    lines = [f"{one.name}: copying to node {', '.join(map(str, one.learners))}" for one in running]
    if plan.moves or plan.waiting or not running:
        lines += plan.lines()
    if len(plan.moves) >= limit:
        lines.append("more moves may follow")
    return lines
