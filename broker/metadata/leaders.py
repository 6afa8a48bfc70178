"""The leader of each range, as the nodes report it.

Each node reports the ranges that it leads and also the leaders that it knows of, so that two nodes without a
working link still learn about each other. The report with the highest term wins. Only a node itself can withdraw
its leadership.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from broker.peers.ranges import LeaderStatus


class Leaders:
    """The latest `LeaderStatus` of each Raft group."""

    def __init__(self) -> None:
        self._status: dict[int, LeaderStatus] = {}
        self._terms: dict[int, int] = {}

    def apply_all(self, node: int, leaders: Mapping[int, LeaderStatus]) -> set[int]:
        """Apply an `AllLeaders` message from `node`. Return the groups whose status changed."""
        own = {group for group, status in leaders.items() if status.leader == node}
        resigned = [
            group for group, status in self._status.items() if status.leader == node and group not in own
        ]
        return self.apply_changes(node, leaders, resigned)

    def apply_changes(
        self, node: int, leaders: Mapping[int, LeaderStatus], resigned: Iterable[int]
    ) -> set[int]:
        """Apply a `LeaderChanges` message from `node`. Return the groups whose status changed."""
        changed: set[int] = set()
        for group, status in leaders.items():
            known = self._status.get(group)
            if (
                known is None
                or status.term > known.term
                or (status.leader == node and status.term == known.term and status != known)
            ):
                self._status[group] = status
                self.note_term(group, status.term)
                changed.add(group)
        for group in resigned:
            known = self._status.get(group)
            if known is not None and known.leader == node:
                del self._status[group]
                changed.add(group)
        return changed

    def note_term(self, group: int, term: int) -> None:
        """Remember that the range had a leader in `term`."""
        if term > self.last_term(group):
            self._terms[group] = term

    def get(self, group: int) -> LeaderStatus | None:
        return self._status.get(group)

    def last_term(self, group: int) -> int:
        """Return the highest term in which a leader was reported, even if it has resigned. 0 if there was none."""
        return self._terms.get(group, 0)

    def forget(self, group: int) -> None:
        """Drop a range that no longer exists."""
        self._status.pop(group, None)
        self._terms.pop(group, None)
