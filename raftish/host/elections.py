"""Limits how many Raft groups of one node campaign at a time.

When a node fails, the timers of all its followers expire within one election timeout. Thousands of elections at
once delay each other's messages beyond that timeout, so they would be repeated for ever. With a limit, a new election
begins when an earlier one has ended, and the node works through them as fast as it can.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from raftish.core.raft import Role
from raftish.host.group import Group

MAX_CONCURRENT_ELECTIONS: Final = 64


class ElectionQueue:
    """The campaigns in progress, and the groups whose election timers have expired but that have to wait.

    Args:
        slot_ms: A campaign counts for at most this long, so that groups without a majority do not block the others.
    """

    def __init__(self, slot_ms: float) -> None:
        self._slot_ms = slot_ms
        self._running: dict[Group, float] = {}
        self._waiting: OrderedDict[Group, None] = OrderedDict()

    def __len__(self) -> int:
        """The number of waiting groups."""
        return len(self._waiting)

    def admit(self, group: Group, now_ms: float) -> bool:
        """Return whether the group may campaign now. If not, `take_admitted` returns it when its turn has come."""
        if self._waiting or len(self._running) >= MAX_CONCURRENT_ELECTIONS:
            self._waiting[group] = None
            return False
        self._running[group] = now_ms + self._slot_ms
        return True

    def take_admitted(self, now_ms: float) -> list[Group]:
        """Free the slots of ended campaigns. Return the groups that now have one, and those that no longer need one."""
        self._running = {
            group: until_ms
            for group, until_ms in self._running.items()
            if now_ms < until_ms and group.raft.role in (Role.PRE_CANDIDATE, Role.CANDIDATE)
        }
        admitted = []
        while self._waiting and len(self._running) < MAX_CONCURRENT_ELECTIONS:
            group, _ = self._waiting.popitem(last=False)
            if group.failure is None:
                admitted.append(group)
                if group.raft.is_election_due(now_ms):
                    self._running[group] = now_ms + self._slot_ms
        return admitted
