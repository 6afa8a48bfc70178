"""Leadership that is handed over: to whom, and how long the next leader is waited for."""

from __future__ import annotations

from typing import Final

from raftish.host.host import Group

LOOK_MS: Final = 20
PATIENCE_MS: Final = 1000


def best_target(group: Group) -> int | None:
    """The other voter that has most of what this leader has; None where there is none, or this node does not lead."""
    leadership, voters = group.raft.leadership, group.raft.membership.voters
    if leadership is None:
        return None
    others = [(progress.match, node) for node, progress in leadership.progress.items() if node in voters]
    return max(others)[1] if others else None
