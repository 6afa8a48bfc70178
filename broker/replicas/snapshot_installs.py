"""Queues and runs the snapshot installations of this node's range replicas, and serves segments to other nodes."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from broker.peers.transfer import FetchFailed
from broker.replicas.raft.range_fetch import SegmentSource
from broker.replicas.raft.range_group import RangeGroup
from broker.replicas.raft.range_restore import RangeRestore
from raftish.core.messages import SnapshotRequest
from raftish.host.interfaces import Done
from raftish.net.rpc import RpcEndpoint
from raftish.tasks import TaskScope
from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.log.replicated.log_start import SegmentDeleter
from storage.log.replicated.replica import RangeReplica

log = logging.getLogger("sealog")

MAX_CONCURRENT: Final = 4
"""A node that was down for long may need a snapshot for most of its ranges."""


class Restorable(NamedTuple):
    """A replica that needs a snapshot."""

    number: int
    """The id of its Raft group."""
    range: RangeGroup
    deleter: SegmentDeleter
    reopen: Callable[[], RangeReplica]
    """Opens the replica again from its directory."""
    opened: Callable[[RangeReplica], None]
    """Called with the replica that replaces it."""
    failed: Callable[[OSError], None]
    """Called if the local disk fails."""


class Restores:
    """Runs at most `MAX_CONCURRENT` installations at a time, in the order of their requests."""

    def __init__(
        self,
        disk: Disk,
        scheduler: Scheduler,
        replica_of: Callable[[int], RangeReplica | None],
        rpc: RpcEndpoint,
    ) -> None:
        self._disk = disk
        self._scheduler = scheduler
        self._rpc = rpc
        self._source = SegmentSource(replica_of, rpc, scheduler.monotonic_ms)
        self._waiting: deque[tuple[Restorable, SnapshotRequest, Done]] = deque()
        self._running: dict[int, TaskScope] = {}

    def begin(self, target: Restorable, request: SnapshotRequest, done: Done) -> None:
        """Queue an installation. `request` and `done` are those of `Machine.restore`."""
        self._waiting.append((target, request, done))
        self._scheduler.call_soon(self._start_next)

    def is_replacing(self, group: int) -> bool:
        """Return whether an installation for this range is queued or running."""
        return group in self._running or any(target.number == group for target, _, _ in self._waiting)

    def is_served(self, group: int) -> bool:
        """Return whether another node is copying this range's segments from this node."""
        return self._source.is_serving(group)

    def forget(self, group: int) -> None:
        """Cancel the installation of a replica that was removed or whose storage failed."""
        self._waiting = deque(one for one in self._waiting if one[0].number != group)
        running = self._running.get(group)
        if running is not None:
            running.close()
            self._release(group)

    def close(self) -> None:
        self._waiting.clear()
        for running in self._running.values():
            running.close()
        self._running.clear()

    def _start_next(self) -> None:
        while self._waiting and len(self._running) < MAX_CONCURRENT:
            target, request, done = self._waiting.popleft()
            scope = self._running[target.number] = TaskScope()
            scope.spawn(self._install(target, request, done))

    def _release(self, group: int) -> None:
        self._running.pop(group, None)
        self._scheduler.call_soon(self._start_next)

    async def _install(self, target: Restorable, request: SnapshotRequest, done: Done) -> None:
        group = target.number
        log.warning(
            "range group %d is behind its leader's log start; fetching segments from node %d",
            group,
            request.source,
        )
        restore = RangeRestore(
            group,
            target.range.replica,
            target.deleter,
            self._disk,
            self._scheduler,
            self._rpc,
            reopen=target.reopen,
        )
        try:
            replica = await restore.run(request)
        except FetchFailed as error:
            self._release(group)
            done(error)
        except OSError as error:
            self._release(group)
            target.failed(error)
        else:
            target.range.replaced(replica)
            target.opened(replica)
            self._release(group)
            done(None)
