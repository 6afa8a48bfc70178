"""Planned leadership transfers of Raft groups: for a drain, a clean stop, or to balance the leaders.

Open transactions need nothing special here. They survive any leader change that starts no new loss term.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from typing import Final

from raftish.core.membership import ChangeRefused
from raftish.core.raft import NotLeader, NotNow
from raftish.host.group import Group, GroupFailed
from storage.io.clock import Scheduler

log = logging.getLogger("sealog")

POLL_MS: Final = 20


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


def transfer_leadership(
    group: Group, target: int | None, scheduler: Scheduler, done: Callable[[], None]
) -> None:
    """Try once to make another node the leader.

    Args:
        target: The new leader, or None for the voter with the longest log.
        done: Called once, when this node no longer leads or the attempt has been abandoned.
    """
    target = best_target(group) if target is None else target
    if target is None:
        done()
        return
    try:
        group.transfer(target)
    except (NotLeader, NotNow, GroupFailed, ChangeRefused) as error:
        log.info(
            "cannot transfer the leadership of Raft group %d to node %d: %s", group.number, target, error
        )
        done()
        return
    leadership = group.raft.leadership

    def poll() -> None:
        leads = leadership is not None and group.failure is None and group.raft.leadership is leadership
        if leads and leadership is not None and leadership.transfer_target is not None:
            scheduler.call_later(POLL_MS, poll)
        else:
            done()

    poll()
