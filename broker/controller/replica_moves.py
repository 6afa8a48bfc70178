"""Writes replica moves into the range records, and completes them when the leaders report them done.

It keeps no state of its own, so a new controller continues from the records.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import cache, partial
from typing import Final

from broker.metadata.moves import dropped, forgotten, ordered, settled
from broker.metadata.node_registry import is_removed
from broker.metadata.placement import Move
from broker.metadata.records import RangeRecord, put_range, stored_range
from broker.peers.ranges import LeaderStatus
from broker.replicas.topics import RangeTopics
from txn.store import MetaStore, MetaStoreError

log = logging.getLogger("sealog")

REPLICA_MOVES: Final = 4
"""The number of concurrent replica moves. Each copies a whole log, in competition with clients for the leader's disk
and network. A few at a time keep several leaders busy."""
DROPS_PER_PASS: Final = 500
"""How many replicas of removed nodes one pass records as dropped."""


class ReplicaMoves:
    """Starts and completes replica moves by updating the range records.

    `led` returns the latest status of a Raft group's leader, which may be this node.
    """

    def __init__(
        self,
        store: MetaStore,
        topics: RangeTopics,
        led: Callable[[int], LeaderStatus | None],
    ) -> None:
        self._store = store
        self._topics = topics
        self._led = led

    def room(self) -> int:
        """Return how many more moves may start."""
        return REPLICA_MOVES - sum(bool(self._topics.ranges[group].target) for group in self._topics.moving)

    def order(self, group: int, move: Move) -> None:
        self._change(group, lambda record: ordered(record, move))

    def reconcile(self) -> None:
        # A dead node stays a former replica of all its ranges, so those that only wait for it must cost little.
        is_gone, drops = cache(partial(is_removed, self._store)), 0
        for group in sorted(self._topics.moving):
            record = self._topics.ranges[group]
            undropped = set(record.left).difference(record.dropped)
            # A removed node may be dead and never report. Nobody votes for it, so its replica is harmless.
            for node in filter(is_gone, undropped) if drops < DROPS_PER_PASS else ():
                self.dropped(group, node)
                drops += 1
            if (record.target or not undropped) and (led := self._led(group)) is not None:
                self._settle(group, led)

    def _settle(self, group: int, led: LeaderStatus) -> None:
        self._change(group, lambda record: settled(record, led.step, led.voters))
        self._change(group, lambda record: forgotten(record, led.step, is_whole=led.all_have_membership))

    def dropped(self, group: int, node: int) -> None:
        """Record that `node` has deleted its replica of the range."""
        self._change(group, lambda record: dropped(record, node))

    def _change(self, group: int, change: Callable[[RangeRecord], RangeRecord | None]) -> None:
        """Apply `change` to the latest record, committed or not, so that it builds on earlier pending changes."""
        record = stored_range(self._store, group)
        changed = change(record) if record is not None else None
        try:
            if changed is not None:
                self._store.apply([put_range(group, changed)])
        except MetaStoreError as error:
            log.info("cannot update the replica move of range group %d now: %s", group, error)
