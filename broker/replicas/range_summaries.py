"""Caches what this node knows about each range, so that periodic work depends only on the ranges that changed."""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

import msgspec

from broker.metadata.cluster_view import NO_NODE, RangeStatus
from broker.metadata.placement import RangeView, Usage
from broker.metadata.records import RangeRecord
from broker.peers.ranges import LeaderStatus
from storage.io.clock import Scheduler

REFRESH_STEP: Final = 500
"""How many summaries `when_refreshed` recomputes per event-loop iteration."""


class RangeSummary(NamedTuple):
    """What this node knows about one range."""

    record: RangeRecord
    status: RangeStatus
    leader: LeaderStatus | None
    """What this node tells others about the range's leader."""
    report: LeaderStatus | None
    """`RangesView.leader_status`: unlike `leader`, it owes nothing to a follower on this node."""


class RangeSummaries:
    """The summaries of all ranges, and totals over them. Every query first recomputes the changed ones.

    A follower that falls silent shows as out of sync at its leader's next heartbeat.

    Args:
        summarize: Computes the summary of a Raft group, or returns None if it is not a range.
        changed: A reader of `RangeChanges`.
    """

    def __init__(
        self, summarize: Callable[[int], RangeSummary | None], changed: Callable[[], list[int]]
    ) -> None:
        self._summarize = summarize
        self._changed = changed
        self._summaries: dict[int, RangeSummary] = {}
        self._stale: deque[int] = deque()
        self._usage = Usage()
        self._digest = 0
        self._statuses: list[RangeStatus] | None = None
        self._degraded: dict[int, RangeStatus] = {}
        self._views: dict[int, RangeView] = {}
        self.version = 0
        """Rises when a query finds that a record or a leader's report has changed."""

    def statuses(self) -> list[RangeStatus]:
        """Return the ranges that are not retired, in the order of their ids. Do not modify the list."""
        self._refresh()
        if self._statuses is None:
            summaries = self._summaries
            self._statuses = [
                summaries[group].status for group in sorted(summaries) if not summaries[group].record.retired
            ]
        return self._statuses

    def degraded(self) -> list[RangeStatus]:
        """Return those of `statuses` that have no leader, or fewer replicas in sync than they should."""
        self._refresh()
        return [self._degraded[group] for group in sorted(self._degraded)]

    def for_placement(self) -> Mapping[int, RangeView]:
        """Return the ranges that are neither retired nor lost, by id. Later queries change the mapping."""
        self._refresh()
        return self._views

    def usage(self) -> Usage:
        """Return how many ranges of topics each node holds and leads. A leaderless one counts for its first replica."""
        self._refresh()
        return self._usage

    def leaders(self) -> dict[int, LeaderStatus]:
        """Return the status of every range whose leader this node knows, for `AllLeaders`."""
        self._refresh()
        return {group: one.leader for group, one in self._summaries.items() if one.leader is not None}

    def leaders_digest(self) -> int:
        """Return a 63-bit hash of `leaders`. Nodes with equal digests have nothing to tell each other."""
        self._refresh()
        return self._digest

    def when_refreshed(self, scheduler: Scheduler, then: Callable[[], None]) -> None:
        """Recompute the changed summaries in steps, and call `then`, whose queries find little left to do.

        The failure of a node changes all its ranges at once, and recomputing them in one go would delay heartbeats.
        """

        def step() -> None:
            self._recompute(min(len(self._stale), REFRESH_STEP))
            if self._stale:
                scheduler.call_soon(step)
            else:
                then()

        self._stale += self._changed()
        step()

    def _refresh(self) -> None:
        self._stale += self._changed()
        self._recompute(len(self._stale))

    def _recompute(self, count: int) -> None:
        for _ in range(count):
            group = self._stale.popleft()
            old, new = self._summaries.get(group), self._summarize(group)
            if old != new:
                self._replace(group, old, new)

    def _replace(self, group: int, old: RangeSummary | None, new: RangeSummary | None) -> None:
        self._statuses = None
        for one, count in ((old, -1), (new, 1)):
            if one is not None:
                replicas, leader = one.record.replicas, one.status.leader
                if not one.record.holds_shards:
                    self._usage.add(replicas, replicas[0] if leader == NO_NODE else leader, count)
                if one.leader is not None:
                    self._digest ^= _hash(group, one.leader)
        if new is None:
            del self._summaries[group]
        else:
            self._summaries[group] = new
        self._degraded.pop(group, None)
        if new is not None and not new.record.retired and _is_degraded(new.status):
            self._degraded[group] = new.status
        if old is None or new is None or (old.record, old.report) != (new.record, new.report):
            self.version += 1
            if new is None or new.record.retired or new.record.lost:
                self._views.pop(group, None)
            else:
                self._views[group] = RangeView.of(new.record, new.report)


def _is_degraded(status: RangeStatus) -> bool:
    return status.leader == NO_NODE or bool(status.out_of_sync) or len(status.replicas) < (status.wanted or 0)


def _hash(group: int, status: LeaderStatus) -> int:
    digest = hashlib.blake2b(msgspec.msgpack.encode((group, status)), digest_size=8).digest()
    return int.from_bytes(digest) >> 1
