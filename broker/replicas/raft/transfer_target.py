"""Leadership that is handed over: to whom, and how long the next leader is waited for."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from raftish.host.host import Group

LOOK_MS: Final = 20
PATIENCE_MS: Final = 1000


def best_target(group: Group, excluded: Collection[int] = ()) -> int | None:
    """Return the voter outside `excluded` with the longest log, or None if there is none or this node does not lead."""
    leadership, voters = group.raft.leadership, group.raft.membership.voters
    if leadership is None:
        return None
    others = [
        (progress.match, node)
        for node, progress in leadership.progress.items()
        if node in voters and node not in excluded
    ]
    return max(others)[1] if others else None
