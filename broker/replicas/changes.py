"""Tells a node's tasks what has changed, so that they need not poll and idle ranges cost them nothing.

See docs/raft.md, "Idle ranges".
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from raftish.tasks import Signal
from storage.io.clock import Paced, Scheduler

WAKE_INTERVAL_MS: Final = 10


class NodeChanges:
    """Wakes the tasks that wait for a change of the metadata, of a leader or of a local replica.

    A node with peers also wakes them with each of its heartbeats, because no event reports a peer's liveness.

    Args:
        reconcile: Runs before the tasks.

    Attributes:
        wake: Reports a change. Changes within `WAKE_INTERVAL_MS` are coalesced.
        wait: Returns a future that the next change completes.
    """

    def __init__(self, scheduler: Scheduler, reconcile: Callable[[], None]) -> None:
        self._reconcile = reconcile
        self._signal = Signal()
        self._paced = Paced(scheduler, WAKE_INTERVAL_MS, self._notify)
        self.wake = self._paced.wake
        self.wait = self._signal.wait

    async def wait_until(self, condition: Callable[[], object]) -> None:
        """Return when `condition` holds. Whatever can make it true must call `wake`."""
        while not condition():
            await self.wait()

    def _notify(self) -> None:
        self._reconcile()
        self._signal.notify()

    def close(self) -> None:
        self._paced.close()


class RangeChanges:
    """Collects the ids of changed Raft groups. Each reader gets every change once, whenever it asks.

    A change is any input to the local Raft group, a new record or leader report, a changed topic setting, or a change
    of the local replica's stage, segments or health. Readers must tolerate ids for which nothing has changed, ids of
    deleted ranges, and the id of the metadata group.

    Attributes:
        note: Records a change of the given group. It is on the path of every write, so it is a bare `set.add`.
    """

    def __init__(self) -> None:
        self._recent: set[int] = set()
        self._unread: list[set[int]] = []
        self.note: Callable[[int], None] = self._recent.add

    def reader(self) -> Callable[[], list[int]]:
        """Return a function that returns the groups changed since its last call, in ascending order.

        Create readers before the node starts, and call each regularly for as long as the node runs.
        """
        unread: set[int] = set()
        self._unread.append(unread)
        return partial(self._read, unread)

    def _read(self, unread: set[int]) -> list[int]:
        if self._recent:
            for one in self._unread:
                one.update(self._recent)
            self._recent.clear()
        groups = sorted(unread)
        unread.clear()
        return groups
