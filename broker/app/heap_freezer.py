"""Keeps the pauses of Python's garbage collector short on a node with thousands of replicas.

A full collection visits every object, which takes about 70 microseconds per replica. With 15,000 replicas the pause
would exceed the election timeout. Replicas live long, so `gc.freeze` hides them from the collector.
"""

from __future__ import annotations

import gc
from typing import Final

from raftish.host.host import Host

GROUPS_PER_FREEZE: Final = 250
CHECK_INTERVAL_MS: Final = 500


class HeapFreezer:
    """Calls `gc.freeze` as replicas are added, so that the garbage collector does not scan them again.

    Call `check` every `CHECK_INTERVAL_MS`. It affects the whole process.

    A frozen object that becomes part of a garbage cycle is not freed. When more replicas have been removed than
    remain, one full collection therefore includes the frozen objects, which bounds the waste.
    """

    def __init__(self, host: Host) -> None:
        self._host = host
        self._added_at_freeze = 0
        self._removed_at_thaw = 0

    def check(self) -> None:
        added, live = self._host.groups_added, len(self._host.groups)
        if added - live - self._removed_at_thaw >= max(live, GROUPS_PER_FREEZE):
            self._removed_at_thaw = added - live
            gc.unfreeze()
        elif added - self._added_at_freeze < GROUPS_PER_FREEZE:
            return
        self._added_at_freeze = added
        gc.collect()
        gc.freeze()
